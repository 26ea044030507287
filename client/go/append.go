// Stores values under the next numbers of a counter.

package coracle

import (
	"context"
	"math"
	"slices"
	"strings"
	"sync/atomic"

	v1 "coracle/v1"
)

// Append is [Client.Append] as an operation, whose number is [OpResult.Counter]. All appends of a
// batch or transaction must lie in one entity.
func Append(prefix string, value []byte, counter string, options ...WriteOption) Op {
	return newOp(prefix, options, func(op *v1.Operation, w writing) bool {
		op.Kind = &v1.Operation_Append{Append: &v1.AppendOperation{
			Counter: []byte(counter), Value: value, TtlMs: w.ttlMs, ExpiresAtMs: w.expiresAtMs,
		}}
		return w.condition == nil && !w.isBounded() && !w.keepTTL && !w.clearTTL && !w.replaced
	})
}

// Append adds 1 to a counter, stores the value under the prefix followed by the sum in 20 digits, and
// returns that number. Numbers have no gaps, and rise in the order of the commits. The prefix must
// contain the counter's entity, as "general/msg/" does for "general/last" with the delimiter '/'.
//
// It takes [TTL] or [ExpiresAt] for the new key. It never overwrites one: if the counter is behind its
// keys, it fails with [ConditionFailed].
func (c *Client) Append(
	ctx context.Context, prefix string, value []byte, counter string, options ...WriteOption,
) (uint64, error) {
	result, err := c.Batch(ctx, Append(prefix, value, counter, options...))
	if err != nil {
		return 0, err
	}
	return uint64(result.Ops[0].Counter), nil
}

// AppendNumber is the number of an append in a transaction.
type AppendNumber struct{ drawn atomic.Uint64 }

// Get returns the number once the run that made the append has committed, and otherwise 0.
func (n *AppendNumber) Get() uint64 { return n.drawn.Load() }

// Append is [Client.Append] when the run commits. It reads nothing, so other appends cause no further
// run. Only the commit draws the number, so the run cannot read the counter or the numbered keys after
// this call.
func (tx *Tx) Append(prefix string, value []byte, counter string, options ...WriteOption) *AppendNumber {
	op := Append(prefix, slices.Clone(value), counter, options...)
	op.number = &AppendNumber{}
	tx.Apply(op)
	return op.number
}

func (op Op) isAppend() bool { return op.wire.GetAppend() != nil }

// counter returns the key of an append's counter.
func (op Op) counter() string { return string(op.wire.GetAppend().GetCounter()) }

// appendsTo reports whether the operation is an append that may write this key.
func (op Op) appendsTo(at place) bool {
	if !op.isAppend() || op.keyspace != at.keyspace {
		return false
	}
	number, hasPrefix := strings.CutPrefix(at.key, string(op.key()))
	return at.key == op.counter() || hasPrefix && isPadded(number)
}

// appendsWithin reports whether the operation is an append that may write a key of this range.
func (op Op) appendsWithin(keyspace string, keys Range) bool {
	if !op.isAppend() || op.keyspace != keyspace {
		return false
	}
	prefix := string(op.key())
	first := max(keys.Start, keys.Prefix, prefix+padded(0))
	return keys.contains(op.counter()) || keys.contains(first) && first <= prefix+padded(math.MaxUint64)
}

// Writes single keys and atomic batches.

package coracle

import (
	"bytes"
	"cmp"
	"context"
	"encoding/base64"
	"errors"
	"slices"
	"strconv"
	"time"

	v1 "coracle/v1"
)

// The range of an absolute expiry. A time outside it has mistaken the unit, and is refused.
const expiresAtMsMin, expiresAtMsMax = 1_000_000_000_000, 253_402_300_799_999

// WriteOption changes a write. One that does not fit the write is refused.
type WriteOption func(*writing)

type writing struct {
	condition   *v1.Condition
	ttlMs       uint64
	expiresAtMs uint64
	keepTTL     bool
	clearTTL    bool
	min, max    *int64
	replaced    bool
	err         error
}

func when(condition *v1.Condition) WriteOption {
	return func(w *writing) {
		if w.condition != nil {
			w.err = refusal(InvalidArgument, "a write takes one condition: add a Check to a batch")
		}
		w.condition = condition
	}
}

// IfAbsent writes only if the key does not exist.
func IfAbsent() WriteOption { return when(&v1.Condition{Kind: &v1.Condition_IfAbsent{IfAbsent: true}}) }

// IfPresent writes only if the key exists.
func IfPresent() WriteOption {
	return when(&v1.Condition{Kind: &v1.Condition_IfPresent{IfPresent: true}})
}

// IfVersion writes only if the key has this version. No key has version 0: use [IfAbsent].
func IfVersion(version Version) WriteOption {
	return when(&v1.Condition{Kind: &v1.Condition_IfVersion{IfVersion: uint64(version)}})
}

// IfValue writes only if the key has this value.
func IfValue(value []byte) WriteOption {
	return when(&v1.Condition{Kind: &v1.Condition_IfValue{IfValue: value}})
}

// TTL makes a put or an append expire. With [KeepTTL], and for an increment, it applies only to a new key.
func TTL(ttl time.Duration) WriteOption {
	return func(w *writing) { w.ttlMs, w.err = millis(ttl), cmp.Or(w.err, checkTTL(ttl)) }
}

// checkTTL refuses less than a millisecond, because Go takes a bare number as nanoseconds.
func checkTTL(ttl time.Duration) error {
	if ttl < time.Millisecond {
		return refusal(InvalidArgument, "the TTL is %v, must be at least 1ms, such as 60*time.Second", ttl)
	}
	return nil
}

// ExpiresAt is [TTL] with a time instead of a span, and also fits a touch with the TTL 0. The zero time
// sets none, so [Entry.ExpiresAt] can be passed on. A time that has passed makes the key absent.
func ExpiresAt(at time.Time) WriteOption {
	return func(w *writing) {
		if w.expiresAtMs = 0; at.IsZero() {
			return
		}
		if at.Before(time.UnixMilli(expiresAtMsMin)) || at.After(time.UnixMilli(expiresAtMsMax)) {
			w.err = refusal(InvalidArgument, "the expiry is %v, must be from September 2001 to the year 9999: "+
				"time.Unix takes seconds, and time.UnixMilli milliseconds", at)
		}
		w.expiresAtMs = uint64(at.UnixMilli())
	}
}

// KeepTTL makes a put keep the expiry of a key that exists, as an increment does.
func KeepTTL() WriteOption { return func(w *writing) { w.keepTTL = true } }

// ClearTTL makes an increment remove the key's expiry, as a put does.
func ClearTTL() WriteOption { return func(w *writing) { w.clearTTL = true } }

// AtLeast makes an increment fail with [ConditionFailed] if the sum is lower.
func AtLeast(bound int64) WriteOption { return func(w *writing) { w.min = &bound } }

// AtMost makes an increment fail with [ConditionFailed] if the sum is higher.
func AtMost(bound int64) WriteOption { return func(w *writing) { w.max = &bound } }

// Replaced makes [Client.Put] or [Client.Delete] return the entry that it replaced, in
// [Result.Current].
func Replaced() WriteOption { return func(w *writing) { w.replaced = true } }

// Op is one operation of a batch or transaction.
type Op struct {
	keyspace string // For a push, one of the queue's ring, until a batch replaces it.
	replaced bool
	number   *AppendNumber // For an append of a transaction, if its caller wants the number.
	err      error
	// One of these is set.
	wire *v1.Operation
	keys *v1.RangeCheck
	late func(order *pushOrder, nowMs uint64) *v1.Operation // For a push, whose key holds the time.
}

// In returns the operation for a key of another keyspace than the client's.
func (op Op) In(keyspace string) Op {
	op.keyspace = cmp.Or(keyspace, "default")
	return op
}

func (op Op) key() []byte {
	if op.keys != nil {
		return []byte(max(string(op.keys.Start), string(op.keys.Prefix)))
	}
	return op.wire.GetKey()
}

// newOp builds an operation. kind completes it, and returns whether the options fit it.
func newOp(key string, options []WriteOption, kind func(*v1.Operation, writing) bool) Op {
	var w writing
	for _, option := range options {
		option(&w)
	}
	op := Op{wire: &v1.Operation{Key: []byte(key), Condition: w.condition}, replaced: w.replaced, err: w.err}
	if !kind(op.wire, w) || w.clearTTL && (w.keepTTL || w.expires()) || w.ttlMs != 0 && w.expiresAtMs != 0 {
		op.err = refusal(InvalidArgument, "the options for %q do not fit the write, or each other", key)
	}
	return op
}

func (w writing) isBounded() bool { return w.min != nil || w.max != nil }

func (w writing) expires() bool { return w.ttlMs != 0 || w.expiresAtMs != 0 }

func (w writing) isPlain() bool { return !w.isBounded() && !w.expires() && !w.keepTTL && !w.clearTTL }

// expiresAtMs returns the operation's absolute expiry, or 0.
func (op Op) expiresAtMs() uint64 {
	w := op.wire
	return cmp.Or(putOf(w).GetExpiresAtMs(), w.GetTouch().GetExpiresAtMs(), w.GetAppend().GetExpiresAtMs(),
		w.GetIncrementKeepTtl().GetExpiresAtMs(), w.GetIncrementWithin().GetExpiresAtMs())
}

// needsOf returns the features without which a node must refuse a batch.
func needsOf(ops []Op) uint64 {
	if slices.ContainsFunc(ops, func(op Op) bool { return op.expiresAtMs() != 0 }) {
		return featureExpiresAt
	}
	return 0
}

// Put is [Client.Put] as an operation.
func Put(key string, value []byte, options ...WriteOption) Op {
	return newOp(key, options, func(op *v1.Operation, w writing) bool {
		put := &v1.PutOperation{Value: value, TtlMs: w.ttlMs, ExpiresAtMs: w.expiresAtMs}
		if op.Kind = (&v1.Operation_Put{Put: put}); w.keepTTL {
			op.Kind = &v1.Operation_PutKeepTtl{PutKeepTtl: put}
		}
		return !w.isBounded()
	})
}

// Delete is [Client.Delete] as an operation.
func Delete(key string, options ...WriteOption) Op {
	return newOp(key, options, func(op *v1.Operation, w writing) bool {
		op.Kind = &v1.Operation_Delete{Delete: &v1.DeleteOperation{}}
		return w.isPlain()
	})
}

// Increment is [Client.Increment] as an operation.
func Increment(key string, by int64, options ...WriteOption) Op {
	return newOp(key, options, func(op *v1.Operation, w writing) bool {
		switch {
		case w.clearTTL:
			op.Kind = &v1.Operation_IncrementClearTtl{IncrementClearTtl: &v1.IncrementOperation{By: by}}
		case w.isBounded():
			within := &v1.IncrementWithinOperation{By: by, TtlMs: w.ttlMs, ExpiresAtMs: w.expiresAtMs, Min: w.min, Max: w.max}
			op.Kind = &v1.Operation_IncrementWithin{IncrementWithin: within}
		default:
			keeping := &v1.IncrementKeepTtlOperation{By: by, TtlMs: w.ttlMs, ExpiresAtMs: w.expiresAtMs}
			op.Kind = &v1.Operation_IncrementKeepTtl{IncrementKeepTtl: keeping}
		}
		return !w.replaced && !(w.clearTTL && w.isBounded())
	})
}

// Touch is [Client.Touch] as an operation.
func Touch(key string, ttl time.Duration, options ...WriteOption) Op {
	touch := newOp(key, options, func(op *v1.Operation, w writing) bool {
		op.Kind = &v1.Operation_Touch{Touch: &v1.TouchOperation{TtlMs: millis(ttl), ExpiresAtMs: w.expiresAtMs}}
		if ttl == 0 {
			w.expiresAtMs = 0
		}
		return w.isPlain() && !w.replaced
	})
	if ttl != 0 {
		touch.err = cmp.Or(touch.err, checkTTL(ttl))
	}
	return touch
}

// Check is an operation that only has a condition.
func Check(key string, condition ...WriteOption) Op {
	return newOp(key, condition, func(op *v1.Operation, w writing) bool {
		op.Kind = &v1.Operation_Check{Check: &v1.CheckOperation{}}
		return w.isPlain() && !w.replaced
	})
}

// Result describes a write that succeeded, or failed with [ConditionFailed].
type Result struct {
	Version Version    // Of all its writes; 0 if a condition failed.
	Mark    string     // For [AfterWrite]. It is URL-safe, and empty for several entities.
	Current *Entry     // Of a single key, before the write: if its condition failed, or with [Replaced].
	Ops     []OpResult // One for each operation of a batch.

	failedAt Version
	expiries map[int]time.Time // By the index in Ops.
}

// ExpiresAt returns the expiry of the counter that the operation with this index has incremented.
// Zero means never, or that the batch has several entities.
func (r Result) ExpiresAt(op int) time.Time { return r.expiries[op] }

// OpResult is the result of one operation. A batch over several entities marks at least one failed
// condition, but perhaps not all.
type OpResult struct {
	ConditionFailed bool
	Current         *Entry // If the condition failed and the key exists.
	ValueLeftOut    bool   // Current lacks its value.
	Counter         int64  // The sum of an increment, or the number of an append.
}

// Counted is the result of [Client.TryIncrement].
type Counted struct {
	Applied   bool      // False if a bound or a condition has failed, and nothing was written.
	Value     int64     // The sum, if it was applied.
	ExpiresAt time.Time // Of the key, in either case. Zero means never.
}

// Put writes a value of at most 1 MiB under a key of at most 4 KiB.
func (c *Client) Put(ctx context.Context, key string, value []byte, options ...WriteOption) (Result, error) {
	return c.single(ctx, Put(key, value, options...))
}

// Delete deletes a key. It succeeds if the key is absent.
func (c *Client) Delete(ctx context.Context, key string, options ...WriteOption) (Result, error) {
	return c.single(ctx, Delete(key, options...))
}

// Touch gives a key a new TTL, and so a new version. With 0 the key gets none, or the time of
// [ExpiresAt]. It fails with [ConditionFailed] if the key is absent.
func (c *Client) Touch(ctx context.Context, key string, ttl time.Duration, options ...WriteOption) (Result, error) {
	return c.single(ctx, Touch(key, ttl, options...))
}

// Increment adds to a counter, which is decimal text, and returns the sum. An absent key counts as
// 0. The key keeps its expiry.
func (c *Client) Increment(ctx context.Context, key string, by int64, options ...WriteOption) (int64, error) {
	result, err := c.Batch(ctx, Increment(key, by, options...))
	if err != nil {
		return 0, err
	}
	return result.Ops[0].Counter, nil
}

// TryIncrement is [Client.Increment] that also returns the key's expiry, as a rate limiter needs. A
// sum that is out of bounds is no error. A key that exists without an expiry gets the [TTL] or
// [ExpiresAt] too, by a second write, so a limit ends even if something else has created its key.
func (c *Client) TryIncrement(ctx context.Context, key string, by int64, options ...WriteOption) (Counted, error) {
	var counted Counted
	increment := Increment(key, by, options...)
	result, err := c.Batch(ctx, increment)
	version := result.Version
	if errors.Is(err, ConditionFailed) {
		current := cmp.Or(result.Ops[0].Current, &Entry{})
		counted.ExpiresAt, version = current.ExpiresAt, current.Version
	} else if err != nil {
		return Counted{}, err
	} else {
		counted = Counted{true, result.Ops[0].Counter, result.ExpiresAt(0)}
	}
	ttlMs := cmp.Or(increment.wire.GetIncrementWithin().GetTtlMs(), increment.wire.GetIncrementKeepTtl().GetTtlMs())
	ttl, end := time.Duration(ttlMs)*time.Millisecond, expiryOf(increment.expiresAtMs())
	if counted.ExpiresAt.IsZero() && (ttl != 0 || !end.IsZero()) && version != 0 {
		// A failure is no error, because the increment has been decided, and the next one tries again.
		if touched, err := c.Touch(ctx, key, ttl, ExpiresAt(end), IfVersion(version)); err == nil {
			counted.ExpiresAt = cmp.Or(end, touched.Version.Time().Add(ttl))
		} else if touched.Current != nil {
			counted.ExpiresAt = touched.Current.ExpiresAt
		}
	}
	return counted, nil
}

func (c *Client) single(ctx context.Context, op Op) (Result, error) {
	ops := []Op{op}
	if op.replaced {
		get := &v1.Operation{Key: op.wire.Key, Kind: &v1.Operation_Get{Get: &v1.GetOperation{}}}
		op.replaced = false
		ops = []Op{{wire: get}, op}
	}
	result, err := c.Batch(ctx, ops...)
	if errors.Is(err, ConditionFailed) && result.Ops[len(ops)-1].ValueLeftOut {
		// A late retry has found the compared value gone. Nothing was written, so compare again.
		result, err = c.Batch(ctx, ops...)
	}
	if len(result.Ops) == 0 {
		return result, err
	}
	before, outcome := result.Ops[0], Applied
	if err != nil {
		before, outcome = result.Ops[len(ops)-1], NotApplied
	}
	if result.Ops = nil; !before.ValueLeftOut {
		result.Current = before.Current
	} else if len(ops) > 1 {
		message := "the replaced value is no longer kept"
		err = &Error{Kind: VersionGone, Outcome: outcome, Message: message, isWrite: true}
	}
	return result, err
}

// Batch applies up to 1,000 operations on any keys atomically, at one version. If a condition is
// false, it writes nothing and fails with [ConditionFailed]. It is cheapest within one entity.
// Otherwise all entities but one are locked meanwhile. The client learns which entities are busy, and
// spares one of those, or that of an [Append]. Keyspaces of several rings fail with [InvalidArgument]
// and the reason CROSS_RING.
func (c *Client) Batch(ctx context.Context, ops ...Op) (Result, error) {
	return c.batch(ctx, &call{}, ops)
}

// batch is Batch for a call that may have settings already.
func (c *Client) batch(ctx context.Context, call *call, ops []Op) (result Result, err error) {
	if len(ops) == 0 {
		return Result{}, refusal(InvalidArgument, "a batch needs at least one operation")
	}
	ops = slices.Clone(ops)
	routes, isLocal := c.cluster.routes.Load(), true
	var home []byte
	for i := range ops {
		op := &ops[i]
		if op.err != nil {
			return Result{}, op.err
		} else if op.replaced {
			return Result{}, refusal(InvalidArgument, "Replaced fits only Client.Put and Client.Delete")
		}
		if op.keyspace = cmp.Or(op.keyspace, c.keyspace); op.late != nil {
			nowMs, err := c.cluster.checkedNowMs(ctx)
			if err != nil {
				return Result{}, err
			}
			if op.keyspace, _, err = c.cluster.feedKeyspace(ctx, queuesKeyspace, op.keyspace); err != nil {
				return Result{}, err
			}
			op.wire = op.late(&c.cluster.pushes, nowMs)
		}
		entity, _, isKnown := routes.entity(op.keyspace, op.key())
		if i == 0 {
			home = entity
		}
		// If the map lacks the keyspace, a node decides.
		isLocal = isLocal && op.keys == nil && op.keyspace == ops[0].keyspace &&
			(!isKnown || bytes.Equal(entity, home))
	}
	if err := c.checkQueues(ctx, ops); err != nil {
		return Result{}, err
	}
	c.cluster.cache.forget(ops)
	defer func() {
		c.cluster.cache.forget(ops)
		c.cluster.cache.forgetAppended(ops, result, err)
	}()
	if isLocal {
		result, err = c.write(ctx, call, ops)
		if !errors.Is(err, CrossEntity) || err.(*Error).Outcome != NotApplied {
			return result, err
		}
	}
	return c.commit(ctx, call, ops)
}

func (c *Client) write(ctx context.Context, call *call, ops []Op) (Result, error) {
	write := &v1.WriteRequest{Keyspace: ops[0].keyspace}
	for _, op := range ops {
		write.Operations = append(write.Operations, op.wire)
	}
	call.keyspace, call.key, call.isWrite = write.Keyspace, ops[0].key(), true
	if call.span = (Span{"write", call.keyspace, len(ops)}); len(ops) == 1 && ops[0].wire.GetPut() != nil {
		call.span.Operation = "put"
	} else if len(ops) == 1 && ops[0].wire.GetDelete() != nil {
		call.span.Operation = "delete"
	}
	response, err := c.cluster.pipelined(ctx, call, func() *v1.PipelineRequest {
		write.RequestId = c.cluster.requestID(call)
		return &v1.PipelineRequest{Needs: needsOf(ops), Operation: &v1.PipelineRequest_Write{Write: write}}
	})
	if err != nil {
		return Result{}, err
	}
	served := response.GetWrite().GetServed()
	c.cluster.observeTime(served.GetServerTimeMs())
	result, err := c.resultOf(ops, response.GetWrite())
	if err == nil {
		result.Mark = base64.RawURLEncoding.EncodeToString(sessionToken(served.GetShard(), served.GetIndex()))
	}
	return result, err
}

func (c *Client) commit(ctx context.Context, call *call, ops []Op) (Result, error) {
	if err := c.cluster.checkOneRing(ctx, ops); err != nil {
		return Result{}, err
	}
	home := c.cluster.busy.home(c.cluster.routes.Load(), ops)
	commit := &v1.CommitRequest{}
	for _, op := range ops {
		item := &v1.CommitItem{Keyspace: op.keyspace, Kind: &v1.CommitItem_Operation{Operation: op.wire}}
		if op.keys != nil {
			item.Kind = &v1.CommitItem_RangeCheck{RangeCheck: op.keys}
		}
		commit.Items, call.others = append(commit.Items, item), append(call.others, op.keyspace)
	}
	move(commit.Items, home, 0)
	call.keyspace, call.key, call.isWrite = ops[home].keyspace, ops[home].key(), true
	call.span = Span{"commit", call.keyspace, len(ops)}
	response, err := c.cluster.pipelined(ctx, call, func() *v1.PipelineRequest {
		commit.RequestId = c.cluster.requestID(call)
		return &v1.PipelineRequest{Needs: needsOf(ops), Operation: &v1.PipelineRequest_Commit{Commit: commit}}
	})
	if e, ok := err.(*Error); ok {
		if item := int(e.number("item")); e.Metadata["item"] != "" && item <= home {
			e.Metadata["item"] = strconv.Itoa((item + home) % (home + 1))
		}
		return Result{}, err
	}
	c.cluster.busy.learn(c.cluster.routes.Load(), ops, home, response.GetCommit().GetBusyItems())
	if results := response.GetCommit().GetResults(); len(results) == len(ops) {
		move(results, 0, home)
	}
	result, err := c.resultOf(ops, response.GetCommit())
	result.failedAt = Version(response.GetCommit().GetFailedAt())
	return result, err
}

// move moves one item to another index, and keeps the order of the others.
func move[T any](items []T, from, to int) {
	item := items[from]
	_ = slices.Insert(slices.Delete(items, from, from+1), to, item)
}

type batchResponse interface {
	GetApplied() bool
	GetVersion() uint64
	GetResults() []*v1.OperationResult
}

func (c *Client) resultOf(ops []Op, response batchResponse) (result Result, err error) {
	if len(response.GetResults()) != len(ops) {
		message := "the response does not match the request"
		return result, &Error{Kind: Internal, Outcome: Unknown, Message: message, isWrite: true}
	}
	var failed Op
	for i, r := range response.GetResults() {
		current := entryOf(string(ops[i].key()), r.Current)
		result.Ops = append(result.Ops, OpResult{r.ConditionFailed, current, r.ValueLeftOut, r.Counter})
		if r.ExpiresAtMs != 0 {
			if result.expiries == nil {
				result.expiries = map[int]time.Time{}
			}
			result.expiries[i] = expiryOf(r.ExpiresAtMs)
		}
		// A false condition says more than an append that has failed beside it.
		if r.ConditionFailed && (failed.key() == nil || failed.isAppend() && !ops[i].isAppend()) {
			failed = ops[i]
		}
	}
	if !response.GetApplied() && failed.isAppend() {
		return result, refusal(ConditionFailed, "the counter %q is behind the keys under %q, so nothing was "+
			"written: set it to their highest number", failed.counter(), failed.key())
	} else if !response.GetApplied() {
		e := refusal(ConditionFailed, "the condition on %q is false, and nothing was written", failed.key())
		if kind, ok := failed.wire.GetCondition().GetKind().(*v1.Condition_IfVersion); ok && kind.IfVersion == 0 {
			e.Message += ": no key has version 0, so use IfAbsent"
		}
		return result, e
	}
	result.Version = Version(response.GetVersion())
	c.cluster.written.Store(response.GetVersion())
	return result, nil
}

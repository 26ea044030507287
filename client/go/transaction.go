// Runs optimistic transactions over any keys and keyspaces.
//
// A run reads at one version. Its first Get is linearizable instead, so a run that reads no more
// needs neither a version nor a validation. The second read chooses the version, and repeats the
// first at it. The commit has a condition for everything that was read.

package coracle

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"

	v1 "coracle/v1"
)

// rangeKeysMax is the most keys that a commit checks in one range.
const rangeKeysMax = 10_000

// Tx reads and writes the keys of one keyspace during one run of a transaction. It is not safe for
// concurrent use. A failed call spoils the run, even if the caller ignores its error.
type Tx struct {
	client *Client
	run    *run
}

type place struct{ keyspace, key string }

type run struct {
	ctx     context.Context
	floor   Version // An earlier run has seen a change at this version.
	version Version // Of all reads; 0 while there is at most one Get.
	reads   map[place]*Entry
	ranges  []Op
	writes  map[place]Op
	written []place // The keys of writes, in the caller's order.
	pushes  []Op
	checks  []Op // The caller's conditions.
	err     error
}

// Transact calls body, and commits its writes atomically if all that it read is unchanged.
// Otherwise it calls body again, until the timeout ends it with [TransactionConflict]. So body must
// have no other effects. If body returns an error, nothing is written, and Transact returns it.
//
// Transactions are strictly serializable. One may use 1,000 keys in 128 entities, and write 4 MiB.
func (c *Client) Transact(ctx context.Context, body func(*Tx) error) error {
	if _, ok := ctx.Deadline(); !ok {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, 2*c.cluster.timeout())
		defer cancel()
	}
	var floor Version
	var conflict *Error
	for runs := 1; ; runs++ {
		r := &run{ctx: ctx, floor: floor, reads: map[place]*Entry{}, writes: map[place]Op{}}
		tx := &Tx{c, r}
		own := body(tx)
		if r.err == nil && own == nil && len(r.writes)+len(r.pushes)+len(r.checks) > 0 {
			r.err = tx.commit()
		} else if r.err == nil {
			r.err = tx.validate() // An error of body may rest on old reads too.
		}
		e, _ := r.err.(*Error)
		r.err = refusal(InvalidArgument, "this run of the transaction has ended")
		switch {
		case e == nil:
			return own
		case e.Kind == TransactionConflict:
			floor = max(r.floor, Version(e.number("version")))
		case e.Kind == VersionGone && e.Outcome == NotApplied:
			// The history moves on meanwhile, so the next run reads 250 ms after its start.
			floor = max(r.floor, Version(e.number("oldest_version")+250<<logicalBits))
		case e.Kind == TimedOut && e.Outcome == NotApplied && conflict != nil:
			conflict.cause = e.cause
			return conflict
		default:
			return e
		}
		conflict = refusal(TransactionConflict, "the transaction did not commit in time: %s", e.Message)
		if conflict.Attempts = runs; !sleep(ctx, rand.N(min(backoffFirst<<min(runs-1, 8), backoffMax))) {
			conflict.cause = ctx.Err()
			return conflict
		}
	}
}

// Keyspace returns a handle of the same run for the keys of another keyspace.
func (tx *Tx) Keyspace(name string) *Tx { return &Tx{tx.client.Keyspace(name), tx.run} }

// Get returns a key's entry, or nil. It sees the run's own writes, with version 0.
func (tx *Tx) Get(key string) (*Entry, error) {
	r, at := tx.run, place{tx.client.keyspace, key}
	if op, ok := r.writes[at]; ok && r.err == nil {
		return op.entry(), nil
	}
	if _, ok := r.reads[at]; !ok && r.err == nil {
		var options []ReadOption
		if len(r.reads) > 0 || r.version != 0 || r.floor != 0 {
			options = append(options, At(tx.version()))
		}
		if r.err == nil {
			r.reads[at], r.err = tx.client.Get(r.ctx, key, options...)
		}
	}
	if r.err != nil || r.reads[at] == nil {
		return nil, r.err
	}
	entry := *r.reads[at]
	entry.Value = slices.Clone(entry.Value)
	return &entry, nil
}

// MultiGet is [Tx.Get] for many keys, which it reads together. It returns their entries in order.
func (tx *Tx) MultiGet(keys []string) ([]*Entry, error) {
	r := tx.run
	unread := slices.DeleteFunc(slices.Clone(keys), func(key string) bool {
		_, isRead := r.reads[place{tx.client.keyspace, key}]
		_, isWritten := r.writes[place{tx.client.keyspace, key}]
		return isRead || isWritten
	})
	if len(unread) > 1 && r.err == nil {
		var stored []*Entry
		if version := tx.version(); r.err == nil {
			stored, r.err = tx.client.MultiGet(r.ctx, unread, At(version))
		}
		for i, entry := range stored {
			r.reads[place{tx.client.keyspace, unread[i]}] = entry
		}
	}
	entries := make([]*Entry, len(keys))
	for i, key := range keys {
		entries[i], _ = tx.Get(key) // The run keeps the error.
	}
	if r.err != nil {
		return nil, r.err
	}
	return entries, nil
}

// version returns the version of the run's reads. Choosing it may spoil the run.
func (tx *Tx) version() Version {
	r, c := tx.run, tx.client.cluster
	if r.version != 0 {
		return r.version
	}
	r.version = max(Version(c.nowMs()<<logicalBits), Version(c.written.Load()), r.floor)
	for at, first := range r.reads {
		r.version = max(r.version, versionOf(first))
		again, err := tx.client.Keyspace(at.keyspace).Get(r.ctx, at.key, At(r.version))
		if r.err = err; err == nil && versionOf(again) != versionOf(first) {
			r.floor, r.err = r.version, refusal(TransactionConflict, "%q has changed", at.key)
		}
	}
	return r.version
}

func versionOf(entry *Entry) Version { return cmp.Or(entry, &Entry{}).Version }

// entry returns what a put or delete leaves.
func (op Op) entry() *Entry {
	if put := op.wire.GetPut(); put != nil {
		return &Entry{Key: string(op.wire.Key), Value: slices.Clone(put.Value)}
	}
	return nil
}

// Scan reads up to 10,000 keys within one entity, with the run's own writes. It honours [Limit] and
// [Reverse]. If a key comes, changes or goes in the part that was read, the transaction runs again.
func (tx *Tx) Scan(keys Range, options ...ReadOption) ([]*Entry, error) {
	r, how := tx.run, readingOf(options)
	if r.err == nil {
		tx.version()
	}
	if r.err != nil {
		return nil, r.err
	}
	// Each own write may hide a stored key. One key beyond the maximum shows that it is exceeded.
	limit := int(min(cmp.Or(how.limit, rangeKeysMax+1), rangeKeysMax+1))
	stored, _, err := tx.client.collect(r.ctx, keys, At(r.version), Limit(limit+len(r.writes)),
		func(r *reading) { r.reverse = how.reverse })
	merged := map[string]*Entry{}
	for _, entry := range stored {
		merged[entry.Key] = entry
	}
	for at, op := range r.writes {
		if at.keyspace == tx.client.keyspace && keys.contains(at.key) {
			merged[at.key] = op.entry()
		}
	}
	visible := slices.DeleteFunc(slices.Collect(maps.Values(merged)), func(e *Entry) bool { return e == nil })
	slices.SortFunc(visible, func(a, b *Entry) int { return strings.Compare(a.Key, b.Key) })
	if how.reverse {
		slices.Reverse(visible)
	}
	if len(visible) >= limit {
		if visible = visible[:limit]; how.reverse {
			keys.Start = visible[limit-1].Key
		} else {
			keys.End = visible[limit-1].Key + "\x00"
		}
	}
	stored = slices.DeleteFunc(stored, func(e *Entry) bool { return !keys.contains(e.Key) })
	if r.err = err; len(stored) > rangeKeysMax {
		r.err = refusal(TooLarge, "a scan in a transaction reads at most %d keys: set a limit", rangeKeysMax)
	}
	if r.err != nil {
		return nil, r.err
	}
	check := &v1.RangeCheck{Keys: uint32(len(stored)), Version: uint64(r.version)}
	check.Start, check.End, check.Prefix = keys.bounds()
	if keys.End == "" || max(keys.Start, keys.Prefix) < keys.End {
		r.ranges = append(r.ranges, Op{keyspace: tx.client.keyspace, keys: check})
	}
	return visible, nil
}

func (r Range) contains(key string) bool {
	return key >= r.Start && (r.End == "" || key < r.End) && strings.HasPrefix(key, r.Prefix)
}

// Put writes a key when the run commits.
func (tx *Tx) Put(key string, value []byte, options ...WriteOption) {
	tx.Apply(Put(key, slices.Clone(value), options...))
}

// Delete deletes a key when the run commits.
func (tx *Tx) Delete(key string, options ...WriteOption) { tx.Apply(Delete(key, options...)) }

// Apply adds a put, a delete, a [Push] or a check, such as [Lock.Guard], to the commit. A condition
// is judged against the state before the run's writes. If it is false, the transaction fails with
// [ConditionFailed].
func (tx *Tx) Apply(op Op) {
	r := tx.run
	op.keyspace = cmp.Or(op.keyspace, tx.client.keyspace)
	if r.err = cmp.Or(r.err, op.err); op.late != nil {
		r.pushes = append(r.pushes, op)
		return
	}
	at := place{op.keyspace, string(op.wire.GetKey())}
	if condition := op.wire.GetCondition(); condition != nil {
		check := Check(at.key).In(at.keyspace)
		check.wire.Condition, r.checks = condition, append(r.checks, check)
	}
	switch op.wire.GetKind().(type) {
	case *v1.Operation_Put, *v1.Operation_Delete:
		if _, ok := r.writes[at]; !ok {
			r.written = append(r.written, at)
		}
		r.writes[at] = op
	case *v1.Operation_Check:
	default:
		r.err = cmp.Or(r.err, error(refusal(InvalidArgument, "a transaction takes only plain puts "+
			"and deletes, pushes and checks: use Get and Put")))
	}
}

func (tx *Tx) commit() error {
	r := tx.run
	ops, places := slices.Clone(r.pushes), slices.Clone(r.written)
	for at := range r.reads {
		if _, ok := r.writes[at]; !ok {
			places = append(places, at)
		}
	}
	for _, at := range places {
		op := Check(at.key).In(at.keyspace)
		if entry, isRead := r.reads[at]; entry != nil {
			op = Check(at.key, IfVersion(entry.Version)).In(at.keyspace)
		} else if isRead {
			op = Check(at.key, IfAbsent()).In(at.keyspace)
		}
		if write, ok := r.writes[at]; ok {
			op.wire.Kind = write.wire.Kind
		}
		ops = append(ops, op)
	}
	ops = append(ops, r.ranges...)
	result, err := tx.client.Batch(r.ctx, append(ops, r.checks...)...)
	if !errors.Is(err, ConditionFailed) {
		return err
	}
	for i, op := range ops {
		if result.Ops[i].ConditionFailed {
			if r.version != 0 {
				r.floor = max(r.floor, result.failedAt, versionOf(result.Ops[i].Current))
			}
			return refusal(TransactionConflict, "%q has changed", op.key())
		}
	}
	// A refusal need not mark every failed condition, and a changed read may have set this one.
	return cmp.Or(tx.validate(), err)
}

// validate checks that nothing which the run has read has changed since its version.
func (tx *Tx) validate() error {
	r := tx.run
	if r.version == 0 {
		return nil
	}
	unchanged := func(how *reading) { how.wire.UnchangedSince = uint64(r.version) }
	keys := map[string][]string{}
	for at := range r.reads {
		keys[at.keyspace] = append(keys[at.keyspace], at.key)
	}
	for keyspace, keys := range keys {
		if _, err := tx.client.Keyspace(keyspace).MultiGet(r.ctx, keys, unchanged); err != nil {
			return err
		}
	}
	for _, op := range r.ranges {
		keys := Range{Start: string(op.keys.Start), End: string(op.keys.End), Prefix: string(op.keys.Prefix)}
		if _, _, err := tx.client.Keyspace(op.keyspace).collect(r.ctx, keys, unchanged, KeysOnly()); err != nil {
			return err
		}
	}
	return nil
}

// Runs optimistic transactions over any keys and keyspaces.
//
// A run reads at one version. Its first Get is linearizable instead, so a run that reads no more
// needs neither a version nor a validation. The second read chooses the version, and repeats the
// first at it. The commit has a condition for everything that was read.
//
// A first MultiGet of a few keys of one shard is linearizable too, because a read at a version waits
// for the shard's entries in flight. It shows one version, but perhaps not the newest, as when it has
// waited for a lock. So a run that commits nothing still validates it.
//
// A run that has lost gets in line at the keys that it read. While it has its turn, a younger run
// that has read and written one of them yields: it sends no commit, and gets in line too.

package coracle

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	v1 "coracle/v1"
)

const (
	// rangeKeysMax is the most keys that a commit checks in one range.
	rangeKeysMax = 10_000
	// growthsMax is how often the longest pause between runs grows fourfold, from a run's duration.
	// Runs that will fail take locks too, so of hundreds of rivals only a few may run at a time.
	growthsMax = 4
	// A pause is at most runPauseMax, or after a slow run slowPauseRuns times its duration.
	runPauseMax, slowPauseRuns = time.Second, 16
	// lossesInLineMax is the lost runs after which a transaction leaves its lines for each pause. Only
	// the commits that were in flight pass a turn, so its rivals are then elsewhere.
	lossesInLineMax = 3
	// turnMin is the least time until a turn lapses, unless a call's timeout is shorter. A function that
	// hangs, or waits for a nested transaction on its own keys, holds up its rivals this long.
	turnMin = time.Second
	// firstReadKeysMax is the most keys of a linearizable first read, which a second read would repeat.
	firstReadKeysMax = 16
	// spansVersion is the active version from which every node reports the versions of a read.
	spansVersion = 7
)

// Tx reads and writes the keys of one keyspace during one run of a transaction. Goroutines may
// share it, but their calls run one at a time, and the transaction's function must wait for them. A
// failed call spoils the run, even if the caller ignores its error.
//
// A transaction cannot query an index. Query before it, and get the keys that matter within it.
type Tx struct {
	client *Client
	run    *run
}

type place struct{ keyspace, key string }

type run struct {
	ctx  context.Context
	open atomic.Int32 // The calls that hold or await mu.

	mu      sync.Mutex
	floor   Version // An earlier run has seen a change at this version.
	version Version // Of all reads; 0 while they come from at most one linearizable request.
	reads   map[place]*Entry
	ranges  []Op
	writes  map[place]keyWrites
	written []place // The keys of writes, in the caller's order.
	appends []Op    // With the later writes to their keys, in the caller's order. They follow writes.
	pushes  []Op
	checks  []Op // The caller's conditions.
	err     error

	firstSpan *v1.VersionSpan // The versions at which a linearizable MultiGet holds.
}

// enter begins a call of the run's function, and returns what ends that call.
func (r *run) enter() (leave func()) {
	r.open.Add(1)
	r.mu.Lock()
	return func() {
		r.mu.Unlock()
		r.open.Add(-1)
	}
}

// knows reports whether the run can show a key without reading it.
func (r *run) knows(at place) bool {
	_, isRead := r.reads[at]
	return isRead || slices.ContainsFunc(r.writes[at], replaces)
}

// appendsTo reports whether one of the run's appends may write a key.
func (r *run) appendsTo(at place) bool {
	return slices.ContainsFunc(r.appends, func(op Op) bool { return op.appendsTo(at) })
}

// readAfterAppend returns the refusal of a read that depends on a number which only the commit draws.
func readAfterAppend(what string) error {
	return refusal(InvalidArgument, "an append of this transaction may write %s, and gets its number only "+
		"at the commit: read it before the append", what)
}

// noteWritten lists a key among those that the run writes.
func (r *run) noteWritten(at place) {
	if _, ok := r.writes[at]; !ok {
		r.writes[at], r.written = nil, append(r.written, at)
	}
}

// wanted returns the keys at which the next run takes turns: those that this one has read. A key
// that it has only written cannot make it lose.
func (r *run) wanted() wanted {
	keys := wanted{}
	for at := range r.reads {
		_, keys[at] = r.writes[at]
	}
	for _, op := range r.ranges {
		scanned, writes := op.scanned(), false
		for _, at := range r.written {
			if at.keyspace == op.keyspace && scanned.contains(at.key) {
				keys[at], writes = true, true
			}
		}
		// Rivals that add keys to a range meet at its bounds, of which a limit moves only one.
		for _, bound := range []string{scanned.Prefix, scanned.Start, scanned.End} {
			if at := (place{op.keyspace, bound}); bound != "" {
				keys[at] = keys[at] || writes
			}
		}
	}
	return keys
}

// scanned returns the keys of a range check.
func (op Op) scanned() Range {
	return Range{Start: string(op.keys.Start), End: string(op.keys.End), Prefix: string(op.keys.Prefix)}
}

// Transact calls body, and commits its writes atomically if all that it read is unchanged.
// Otherwise it calls body again, so body must have no other effects. If body returns an error,
// nothing is written, and Transact returns it.
//
// All runs together last until the context's deadline, or else six times [Config.Timeout]. When no
// time is left for another, the error is [TransactionConflict], or [Unavailable] if a shard did not
// answer the last one. Transactions of one client that conflict take turns, the oldest first.
//
// Transactions are strictly serializable. One may use 1,000 keys in 128 entities, and write 4 MiB.
func (c *Client) Transact(ctx context.Context, body func(*Tx) error) error {
	ctx, cancel := c.cluster.withLongTimeout(ctx)
	defer cancel()
	deadline, _ := ctx.Deadline()
	var floor Version
	var conflict *Error
	own := &rival{cluster: c.cluster, deadline: deadline}
	defer c.cluster.commitTurns.leave(&own.turn)
	for runs := 1; ; runs++ {
		own.began = time.Now()
		r := &run{ctx: ctx, floor: floor, reads: map[place]*Entry{}, writes: map[place]keyWrites{}}
		tx := &Tx{c, r}
		result := body(tx)
		e, kind := tx.finish(result, own), TransactionConflict
		switch {
		case e == nil:
			return result
		case e.Kind == TransactionConflict || e.Kind == Unavailable && e.isAbort():
			kind, floor = e.Kind, max(r.floor, Version(e.number("version")))
		case e.Kind == VersionGone && e.Outcome == NotApplied:
			// The history moves on meanwhile, so the next run reads 250 ms after its start.
			floor = max(r.floor, Version(e.number("oldest_version")+250<<logicalBits))
		case e.Kind == TimedOut && e.Outcome == NotApplied && conflict != nil:
			conflict.cause = e.cause
			return conflict
		default:
			return e
		}
		conflict = refusal(kind, "the transaction did not commit in time: %s", e.Message)
		conflict.Attempts, conflict.cause = runs, context.DeadlineExceeded
		if !own.awaitRun(ctx, r, kind == Unavailable) {
			conflict.cause = cmp.Or(ctx.Err(), conflict.cause)
			return conflict
		}
	}
}

// rival is what a transaction keeps across its runs to decide when the next begins.
type rival struct {
	cluster     *cluster
	deadline    time.Time
	began       time.Time // The start of the latest run.
	turn        turn
	losses      int  // The runs that have failed without yielding.
	hasYielded  bool // Whether the latest run has.
	isImpatient bool // Whether its last wait was in vain, so that the next run does not yield.
}

// spare returns the latest run's duration, and the time until which the next can wait. A commit that
// the deadline cuts short has an unknown outcome, so this leaves it room.
func (own *rival) spare() (took time.Duration, latest time.Time) {
	took = max(time.Since(own.began), time.Millisecond)
	return took, own.deadline.Add(-2 * took)
}

// yields reports whether a run must leave its keys to an older transaction, and has time for another.
func (own *rival) yields(r *run) bool {
	if !own.isImpatient && own.cluster.commitTurns.wouldPass(&own.turn, r.wanted) {
		_, latest := own.spare()
		own.hasYielded = time.Until(latest) > 0
	}
	return own.hasYielded
}

// awaitRun waits until a run may follow r, and returns false if none may. A wait for older
// transactions replaces the pause.
func (own *rival) awaitRun(ctx context.Context, r *run, isUnanswered bool) bool {
	lines, pause := &own.cluster.commitTurns, time.Duration(0)
	took, latest := own.spare()
	if !own.hasYielded {
		longest := min(took<<(2*min(own.losses, growthsMax)), max(runPauseMax, slowPauseRuns*took), time.Until(latest))
		if longest <= 0 {
			return false
		}
		pause, own.losses = rand.N(longest), own.losses+1
	}
	own.hasYielded = false
	// The rivals of an unanswered commit may not need the shard that is silent.
	if isUnanswered || pause > 0 && own.losses > lossesInLineMax {
		lines.leave(&own.turn)
		if isAwake := sleep(ctx, pause); !isAwake || isUnanswered {
			return isAwake
		}
		pause = 0
	}
	// A goroutine of the run may have outlived it.
	r.mu.Lock()
	keys := r.wanted()
	r.mu.Unlock()
	hold := min(max(pause+2*took, turnMin), own.cluster.timeout())
	hasWaited, isFirst := lines.wait(ctx, &own.turn, keys, time.Until(latest)/2, hold)
	if own.isImpatient = !isFirst; hasWaited || pause == 0 {
		return ctx.Err() == nil
	}
	return sleep(ctx, pause)
}

// finish ends a run whose function has returned own. It returns nil if that result stands.
func (tx *Tx) finish(own error, as *rival) *Error {
	r := tx.run
	isAbandoned := own == nil && r.open.Load() > 0
	defer r.enter()()
	switch {
	case isAbandoned:
		r.err = refusal(InvalidArgument, "the transaction's function returned during a call of its Tx, "+
			"so nothing was written: wait for its goroutines")
	case r.err != nil:
	case own != nil || len(r.writes)+len(r.pushes)+len(r.checks) == 0:
		r.err = tx.validate() // An error of the function may rest on old reads too.
	case as.yields(r):
		r.err = refusal(TransactionConflict, "an older transaction of this client needs its keys")
	default:
		r.err = tx.commit()
	}
	e, _ := r.err.(*Error)
	r.err = refusal(InvalidArgument, "this run of the transaction has ended")
	return e
}

// Keyspace returns a handle of the same run for the keys of another keyspace.
func (tx *Tx) Keyspace(name string) *Tx { return &Tx{tx.client.Keyspace(name), tx.run} }

// Get returns a key's entry, or nil. It sees the run's own writes, with version 0 and no expiry.
func (tx *Tx) Get(key string) (*Entry, error) {
	defer tx.run.enter()()
	return tx.get(key)
}

func (tx *Tx) get(key string) (*Entry, error) {
	r, at := tx.run, place{tx.client.keyspace, key}
	if r.err == nil && r.appendsTo(at) {
		r.err = readAfterAppend(strconv.Quote(key))
	}
	if !r.knows(at) && r.err == nil {
		var options []ReadOption
		if len(r.reads) > 0 || r.version != 0 || r.floor != 0 {
			options = append(options, At(tx.version()))
		}
		if r.err == nil {
			r.reads[at], r.err = tx.client.Get(r.ctx, key, options...)
		}
	}
	if r.err != nil {
		return nil, r.err
	}
	return r.writes[at].appliedTo(r.reads[at].clone()), nil
}

// MultiGet is [Tx.Get] for many keys, which it reads together. It returns their entries in order.
func (tx *Tx) MultiGet(keys []string) ([]*Entry, error) {
	r := tx.run
	defer r.enter()()
	unread := slices.DeleteFunc(slices.Clone(keys), func(key string) bool {
		return r.knows(place{tx.client.keyspace, key})
	})
	if len(unread) > 1 && r.err == nil {
		stored := tx.firstRead(unread)
		if stored == nil && r.err == nil {
			if version := tx.version(); r.err == nil {
				stored, r.err = tx.client.MultiGet(r.ctx, unread, At(version))
			}
		}
		for i, entry := range stored {
			r.reads[place{tx.client.keyspace, unread[i]}] = entry
		}
	}
	entries := make([]*Entry, len(keys))
	for i, key := range keys {
		entries[i], _ = tx.get(key) // The run keeps the error.
	}
	if r.err != nil {
		return nil, r.err
	}
	return entries, nil
}

// firstRead reads the current state of a few keys of one shard. It returns nil for other keys, after
// another read, and if it spoils the run.
func (tx *Tx) firstRead(keys []string) []*Entry {
	r, routes := tx.run, tx.client.cluster.routes.Load()
	if len(r.reads) > 0 || r.version != 0 || r.floor != 0 || len(keys) > firstReadKeysMax ||
		routes == nil || routes.GetActiveVersion() < spansVersion {
		return nil
	}
	shard := routes.shard(tx.client.keyspace, []byte(keys[0]))
	isElsewhere := func(key string) bool { return routes.shard(tx.client.keyspace, []byte(key)) != shard }
	if shard == nil || slices.ContainsFunc(keys[1:], isElsewhere) {
		return nil
	}
	part, err := tx.client.batchGet(r.ctx, keys, readingOf(nil))
	if !errors.Is(err, TooLarge) {
		r.err = err
	}
	// On the wire, 0 means no version.
	if max(part.versions.GetFirst(), 1) > part.versions.GetLast() {
		return nil
	}
	r.firstSpan = part.versions
	return part.entries
}

// version returns the version of the run's reads. Choosing it may spoil the run.
func (tx *Tx) version() Version {
	r, c := tx.run, tx.client.cluster
	if r.version != 0 {
		return r.version
	}
	var nowMs uint64
	if nowMs, r.err = c.checkedNowMs(r.ctx); r.err != nil {
		return 0
	}
	r.version = max(Version(nowMs<<logicalBits), Version(c.written.Load()), r.floor, Version(r.firstSpan.GetFirst()))
	for _, first := range r.reads {
		r.version = max(r.version, versionOf(first))
	}
	r.err = tx.compare(At(r.version))
	return r.version
}

// compare repeats the one read that was made without a version, and fails if it has changed.
func (tx *Tx) compare(options ...ReadOption) error {
	r := tx.run
	var keyspace string
	var keys []string
	for at := range r.reads {
		keyspace, keys = at.keyspace, append(keys, at.key)
	}
	var again []*Entry
	var err error
	if len(keys) == 1 {
		again = make([]*Entry, 1)
		again[0], err = tx.client.Keyspace(keyspace).Get(r.ctx, keys[0], options...)
	} else if len(keys) > 1 {
		again, err = tx.client.Keyspace(keyspace).MultiGet(r.ctx, keys, options...)
	}
	if err != nil {
		return err
	}
	for i, key := range keys {
		if versionOf(again[i]) != versionOf(r.reads[place{keyspace, key}]) {
			r.floor = r.version
			return refusal(TransactionConflict, "%q has changed", key)
		}
	}
	return nil
}

func versionOf(entry *Entry) Version { return cmp.Or(entry, &Entry{}).Version }

// Scan reads up to 10,000 keys within one entity, with the run's own writes. It honours [Limit] and
// [Reverse]. If a key comes, changes or goes in the part that was read, the transaction runs again.
func (tx *Tx) Scan(keys Range, options ...ReadOption) ([]*Entry, error) {
	r, how := tx.run, readingOf(options)
	defer r.enter()()
	isAppended := slices.ContainsFunc(r.appends, func(op Op) bool { return op.appendsWithin(tx.client.keyspace, keys) })
	if r.err == nil && isAppended {
		r.err = readAfterAppend("the scanned range")
	} else if r.err == nil {
		tx.version()
	}
	if r.err != nil {
		return nil, r.err
	}
	// Each own write may hide a stored key. One key beyond the maximum shows that it is exceeded.
	limit := int(min(cmp.Or(how.limit, rangeKeysMax+1), rangeKeysMax+1))
	stored, _, err := tx.client.collect(r.ctx, keys, At(r.version), Limit(limit+len(r.writes)),
		func(r *reading) { r.reverse, r.usesDeadline = how.reverse, true })
	merged := map[string]*Entry{}
	for _, entry := range stored {
		merged[entry.Key] = entry
	}
	for at, writes := range r.writes {
		if at.keyspace == tx.client.keyspace && keys.contains(at.key) {
			// A counter beyond the end of stored gets a wrong sum, but lies beyond the limit too.
			merged[at.key] = writes.appliedTo(merged[at.key])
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

// Increment adds to a counter when the run commits. It does not read the key, so other writers cause
// no further run. A later Get or Scan shows the sum, and does read it. If the sum at the commit is
// out of bounds, the transaction fails with [ConditionFailed].
func (tx *Tx) Increment(key string, by int64, options ...WriteOption) {
	tx.Apply(Increment(key, by, options...))
}

// Apply adds any operation of a batch, such as [Lock.Guard], to the commit. It refuses [Replaced].
// A condition is judged against the state before the run's writes. If it is false, or a touched key
// is absent, the transaction fails with [ConditionFailed].
func (tx *Tx) Apply(op Op) {
	r := tx.run
	defer r.enter()()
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
	case *v1.Operation_Put, *v1.Operation_PutKeepTtl, *v1.Operation_Delete, *v1.Operation_Touch,
		*v1.Operation_IncrementClearTtl, *v1.Operation_IncrementKeepTtl, *v1.Operation_IncrementWithin:
		if r.noteWritten(at); r.appendsTo(at) {
			r.appends = append(r.appends, Op{keyspace: at.keyspace, wire: &v1.Operation{Key: op.wire.Key, Kind: op.wire.Kind}})
		} else {
			r.writes[at] = r.writes[at].with(op.wire)
		}
	case *v1.Operation_Append:
		r.noteWritten(place{op.keyspace, op.counter()})
		r.appends = append(r.appends, op)
	}
	if op.replaced || op.wire == nil {
		r.err = cmp.Or(r.err, error(refusal(InvalidArgument, "the commit of a transaction returns no entries: use Get")))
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
		writes := r.writes[at]
		if entry, isRead := r.reads[at]; isRead {
			op := Check(at.key, IfAbsent()).In(at.keyspace)
			if entry != nil {
				op = Check(at.key, IfVersion(entry.Version)).In(at.keyspace)
			}
			// One result could not tell a failed bound or touch from a changed read.
			if len(writes) > 0 && !mayFail(writes[0]) {
				op.wire.Kind, writes = writes[0].Kind, writes[1:]
			}
			ops = append(ops, op)
		}
		for _, write := range writes {
			ops = append(ops, Op{keyspace: at.keyspace, wire: &v1.Operation{Key: write.Key, Kind: write.Kind}})
		}
	}
	ops = slices.Concat(ops, r.appends, r.ranges)
	result, err := tx.client.batch(r.ctx, &call{endsOnAbort: true}, append(ops, r.checks...))
	for i, op := range ops {
		if op.number != nil && err == nil {
			op.number.drawn.Store(uint64(result.Ops[i].Counter))
		}
	}
	// One shard may refuse an increment before another has checked the reads that led to it.
	var refused *Error
	isInvalid := errors.As(err, &refused) && refused.Kind == InvalidArgument && refused.Outcome == NotApplied &&
		refused.Reason != "CROSS_RING"
	if !isInvalid && !errors.Is(err, ConditionFailed) {
		return err
	}
	for i, op := range ops {
		if isInvalid || !result.Ops[i].ConditionFailed || mayFail(op.wire) {
			continue
		}
		var changed error = refusal(TransactionConflict, "%q has changed", op.key())
		if r.version != 0 {
			// A refusal within one entity does not tell when a key was deleted. The check does.
			if r.floor = max(r.floor, result.failedAt, versionOf(result.Ops[i].Current)); r.floor <= r.version {
				changed = cmp.Or(tx.validate(), changed)
			}
		}
		return changed
	}
	// A refusal need not mark every failed condition, and a changed read may have set this one.
	if r.version == 0 && r.firstSpan == nil {
		return cmp.Or(tx.compare(), err)
	}
	return cmp.Or(tx.validate(), err)
}

// validate checks that nothing which the run has read has changed since its version.
func (tx *Tx) validate() error {
	r := tx.run
	since := cmp.Or(uint64(r.version), r.firstSpan.GetLast())
	if since == 0 {
		return nil
	}
	unchanged := func(how *reading) { how.wire.UnchangedSince, how.usesDeadline = since, true }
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
		if _, _, err := tx.client.Keyspace(op.keyspace).collect(r.ctx, op.scanned(), unchanged, KeysOnly()); err != nil {
			return err
		}
	}
	return nil
}

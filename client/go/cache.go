// Serves reads from the client's memory within a bound of staleness.
//
// For each keyspace, a goroutine watches all keys and sends checks. The answer to a check shows
// that every change acknowledged before it has arrived. A read reserves its key's slot before it is
// sent, and only while the watch is open. Whatever shows that the key has changed removes the slot,
// so an old answer finds no place.

package coracle

import (
	"container/list"
	"context"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"time"

	v1 "coracle/v1"
)

const (
	// cacheBoundMin is the shortest bound, because a node answers only a few checks a second.
	cacheBoundMin = time.Second
	// checkTick is the interval at which a check is considered: twice per shortest bound.
	checkTick = cacheBoundMin / 2
	// checksMax is how many unanswered checks are remembered. The answer to an older one renews nothing.
	checksMax = 64
	// unusedMax is the time without a cached read after which a keyspace's watch ends.
	unusedMax = 10 * time.Minute
	// A failed watch opens again within the first time, or after a refusal within the second.
	rewatchPause, refusedPause = time.Second, 10 * time.Second
	// slotBytes is the memory of a slot besides its key and value.
	slotBytes = 384
)

// Cached lets [Client.Get] answer from the client's memory; see [Config.CacheBytes]. The answer
// lacks nothing that was acknowledged to anybody more than bound before the call, and nothing that
// this client has written or read of the key. The bound is at least 1 s. A miss is linearizable, and
// so are other reads with this option.
//
// The first cached read of a keyspace opens a watch of all its keys, which needs the role scan.
// While that is not open, every read misses.
func Cached(bound time.Duration) ReadOption {
	return func(r *reading) {
		if r.cacheBound = bound; bound < cacheBoundMin {
			r.err = refusal(InvalidArgument, "the bound of a cached read is %v, must be at least %v: "+
				"for less, use MaxStaleness", bound, cacheBoundMin)
		}
	}
}

// cache has the cached keys of all keyspaces. A nil one ignores what it is told.
//
// Invariants:
//   - bytes is the sum of the slots' bytes, and at most bytesMax;
//   - order lists exactly the slots;
//   - a keyspace has slots only while its watch is open.
type cache struct {
	bytesMax int

	mu        sync.Mutex
	bytes     int
	keyspaces map[string]*watched
	order     list.List // The slot that was used least recently comes first.
}

// watched is a keyspace that has a goroutine for its watch. The cache's mutex guards it.
type watched struct {
	slots      map[string]*slot
	isOpen     bool
	bound      time.Duration // The shortest that a read has named.
	lastRead   time.Time
	resolvedMs uint64 // The cluster's time has passed it.

	lastCheck  check
	unanswered []check          // The oldest comes first.
	checkedAt  time.Time        // When the last answered check was sent.
	unchecked  []*v1.ArcVersion // The arcs that it did not cover.
}

type check struct {
	number uint64
	sent   time.Time
}

type slot struct {
	in      *watched
	key     string
	element *list.Element
	bytes   int
	// seen is what all reads have returned since the reservation, with 0 for absence. Concurrent
	// reads have no order, so two that differ remove the slot.
	seen   *Version
	answer *answer // Nil until a read has filled the slot.
}

// answer is the result of a linearizable read. It does not change.
type answer struct {
	entry    *Entry
	position uint64
	sent     time.Time
	readMs   uint64 // The cluster's time when it arrived.
}

// getCached answers from memory, or reads the key and keeps the answer.
func (c *Client) getCached(ctx context.Context, key string, r *reading) (*Entry, error) {
	cache := c.cluster.cache
	switch {
	case cache == nil:
		return nil, refusal(InvalidArgument, "a cached read needs a cache: set Config.CacheBytes")
	case r.wire.AtVersion != 0 || r.mark != "":
		return nil, refusal(InvalidArgument, "a cached read takes neither At nor AfterWrite")
	case c.cluster.ctx.Err() != nil || strings.Contains(c.keyspace, "@"): // Only nodes check a fence.
		return c.Get(ctx, key)
	}
	sent := time.Now()
	hit, reserved, unwatched := cache.lookUp(place{c.keyspace, key}, r.cacheBound, c.cluster.nowMs())
	if hit != nil {
		return hit.entry.clone(), nil
	} else if unwatched != nil {
		go c.invalidate(unwatched)
	}
	entry, err := c.Get(ctx, key)
	routes := c.cluster.routes.Load()
	if entity, id, ok := routes.entity(c.keyspace, []byte(key)); ok && err == nil && reserved != nil {
		cache.fill(reserved, &answer{entry.clone(), position(routes.HashSeed, id, entity), sent, c.cluster.nowMs()})
	}
	return entry, err
}

// lookUp returns a fresh answer, or a slot to fill, or a keyspace whose watch the caller must start.
// It returns none of them while the watch is not open.
func (c *cache) lookUp(at place, bound time.Duration, nowMs uint64) (*answer, *slot, *watched) {
	c.mu.Lock()
	defer c.mu.Unlock()
	w := c.keyspaces[at.keyspace]
	if w == nil {
		w = &watched{slots: map[string]*slot{}, bound: bound, lastRead: time.Now()}
		c.keyspaces[at.keyspace] = w
		return nil, nil, w
	}
	if w.bound, w.lastRead = min(w.bound, bound), time.Now(); !w.isOpen {
		return nil, nil, nil
	}
	s := w.slots[at.key]
	if s == nil {
		s = &slot{in: w, key: strings.Clone(at.key)}
		w.slots[s.key], s.element = s, c.order.PushBack(s)
		c.resize(s, 0)
	} else if c.order.MoveToBack(s.element); s.answer != nil && w.isFresh(s.answer, bound, nowMs) {
		return s.answer, nil, nil
	}
	return nil, s, nil
}

func (w *watched) isFresh(a *answer, bound time.Duration, nowMs uint64) bool {
	if a.entry != nil && !a.entry.ExpiresAt.IsZero() {
		// No change reports an expiry, and the leader's clock may be ahead.
		nowMs = max(nowMs, w.resolvedMs, a.readMs+millis(age(a.sent)))
		if nowMs+millis(clockBound) >= uint64(a.entry.ExpiresAt.UnixMilli()) {
			return false
		}
	}
	// An end of 0 means 2^64.
	hasKey := func(arc *v1.ArcVersion) bool { return arc.Start <= a.position && a.position <= arc.End-1 }
	return age(w.checkedAt) < bound && !slices.ContainsFunc(w.unchecked, hasKey) || age(a.sent) < bound
}

// fill keeps an answer, unless its key has changed since the slot was reserved.
func (c *cache) fill(s *slot, a *answer) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if s.in.slots[s.key] != s {
		return
	}
	if s.answer = a; a.entry != nil {
		c.resize(s, len(a.entry.Value))
	}
}

// resize counts the memory of a slot, and evicts what no longer fits.
func (c *cache) resize(s *slot, valueBytes int) {
	bytes := slotBytes + len(s.key) + valueBytes
	if c.bytes, s.bytes = c.bytes-s.bytes+bytes, bytes; bytes > c.bytesMax {
		c.remove(s)
	}
	for c.bytes > c.bytesMax {
		c.remove(c.order.Front().Value.(*slot))
	}
}

func (c *cache) remove(s *slot) {
	delete(s.in.slots, s.key)
	c.order.Remove(s.element)
	c.bytes -= s.bytes
}

// with runs act on a keyspace under the mutex, if that keyspace is cached.
func (c *cache) with(keyspace string, act func(*watched)) {
	if c == nil {
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if name, _, _ := strings.Cut(keyspace, "@"); c.keyspaces[name] != nil {
		act(c.keyspaces[name])
	}
}

// observeRead removes a key if any read of this client has returned something else than before.
func (c *cache) observeRead(keyspace, key string, entry *Entry) {
	c.with(keyspace, func(w *watched) {
		if s := w.slots[key]; s != nil {
			if version := versionOf(entry); s.seen == nil {
				s.seen = &version
			} else if *s.seen != version {
				c.remove(s)
			}
		}
	})
}

// observeChanges removes changed keys, except those that were read after the change.
func (c *cache) observeChanges(keyspace string, changes []*v1.Change) {
	c.with(keyspace, func(w *watched) {
		for _, change := range changes {
			if s := w.slots[string(change.Key)]; s != nil && (s.seen == nil || *s.seen < Version(change.Version)) {
				c.remove(s)
			}
		}
	})
}

// forget removes the keys of a batch. Call it before and after the write, because a read in between
// may cache the old entry.
func (c *cache) forget(ops []Op) {
	for _, op := range ops {
		c.with(op.keyspace, func(w *watched) {
			key := string(op.wire.GetKey())
			if op.isAppend() {
				key = op.counter()
			}
			if s := w.slots[key]; s != nil {
				c.remove(s)
			}
		})
	}
}

// forgetAppended removes the keys that the appends of a batch have written, or may have.
func (c *cache) forgetAppended(ops []Op, result Result, err error) {
	for i, op := range ops {
		if c == nil || !op.isAppend() {
			continue
		}
		if prefix := string(op.key()); err == nil {
			c.forget([]Op{Check(prefix + padded(uint64(result.Ops[i].Counter))).In(op.keyspace)})
		} else if e, ok := err.(*Error); !ok || e.Outcome != NotApplied {
			c.forgetRange(op.keyspace, Prefix(prefix))
		}
	}
}

// forgetRange removes the keys of a range that is being deleted, or that a scan has shown.
func (c *cache) forgetRange(keyspace string, keys Range) {
	c.with(keyspace, func(w *watched) {
		for key, s := range w.slots {
			if keys.contains(key) {
				c.remove(s)
			}
		}
	})
}

// invalidate runs one watch of the client's keyspace after another, until nobody reads it.
func (c *Client) invalidate(w *watched) {
	cache := c.cluster.cache
	for isUsed := true; isUsed; {
		pause := refusedPause
		if err := c.followChanges(w); isPassing(err) || err.Kind == VersionGone {
			pause = rewatchPause
		}
		cache.with(c.keyspace, func(*watched) { w.isOpen, w.checkedAt, w.resolvedMs = false, time.Time{}, 0 })
		cache.forgetRange(c.keyspace, All())
		isRunning := sleep(c.cluster.ctx, pause/2+rand.N(pause/2))
		cache.with(c.keyspace, func(*watched) {
			if isUsed = isRunning && w.isUsed(); !isUsed {
				delete(cache.keyspaces, c.keyspace)
			}
		})
	}
}

func (w *watched) isUsed() bool { return age(w.lastRead) < max(unusedMax, w.bound) }

// followChanges applies the responses of one watch, and returns why it has ended.
func (c *Client) followChanges(w *watched) *Error {
	ctx, cancel := context.WithCancel(c.cluster.ctx)
	defer cancel()
	changes := c.newFeed(All(), &v1.WatchRequest{Keyspace: c.keyspace, KeysOnly: true})
	changes.onOpen = func(ctx context.Context, stream v1.FeedService_WatchClient) {
		for isUsed := true; isUsed; isUsed = sleep(ctx, checkTick) {
			var number uint64
			if c.cluster.cache.with(c.keyspace, func(*watched) { number, isUsed = w.dueCheck(), w.isUsed() }); !isUsed {
				cancel()
			} else if number != 0 {
				_ = stream.Send(&v1.WatchRequest{Check: number}) // Recv reports a failure.
			}
		}
	}
	defer changes.close()
	for began := c.cluster.routes.Load(); ; {
		part, err := changes.next(ctx) // It removes the changed keys.
		if err != nil {
			return err.(*Error)
		} else if hasSwitched(began, c.cluster.routes.Load()) {
			return refusal(VersionGone, "another cluster has replaced the watched one")
		}
		c.cluster.cache.with(c.keyspace, func(*watched) {
			w.isOpen, w.resolvedMs = true, part.ResolvedVersion>>logicalBits
			for ; len(w.unanswered) > 0 && w.unanswered[0].number <= part.Checked; w.unanswered = w.unanswered[1:] {
				w.checkedAt, w.unchecked = w.unanswered[0].sent, part.Unchecked
			}
		})
	}
}

// dueCheck returns the number of a new check, or 0 if the next tick is within half the bound too.
func (w *watched) dueCheck() uint64 {
	if age(w.lastCheck.sent) < w.bound/2-checkTick {
		return 0
	}
	w.lastCheck = check{w.lastCheck.number + 1, time.Now()}
	w.unanswered = append(slices.Delete(w.unanswered, 0, len(w.unanswered)/checksMax), w.lastCheck)
	return w.lastCheck.number
}

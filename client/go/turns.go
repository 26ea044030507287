// Lets the callers of one client take turns at keys.
//
// A caller draws a ticket at its first wait, and keeps it when its keys change. It stands in the
// lines of all its keys at once, and waits only for lower tickets. So no waits form a cycle, and the
// oldest caller waits for nobody. Callers that only read a key do not wait for each other.
//
// A turn lapses after a time, because its holder may hang, or may itself wait for a later caller.
//
// Turns only save requests that would fail. Conditions keep transactions and locks correct, so
// rivals in other processes need none.

package coracle

import (
	"cmp"
	"context"
	"math"
	"slices"
	"sync"
	"time"
)

// unlimited stands for the limits of a waiter for a lock, which has only its context.
const unlimited = 365 * 24 * time.Hour

// wanted is a caller's keys, each with whether it writes that key.
type wanted map[place]bool

// turns has a line for each key whose turn a caller holds or awaits, in the order of the tickets.
type turns struct {
	mu         sync.Mutex
	lines      map[place][]*stay
	lastTicket uint64
}

// stay is one caller's wait, or its turn. It never changes.
type stay struct {
	ticket  uint64
	keys    wanted
	hasTurn bool
	until   time.Time // From then on, the others ignore it.
	ended   chan struct{}
}

// turn is a caller's position in the lines. Its zero value is that of a newcomer.
type turn struct {
	ticket uint64
	keys   wanted
	stay   *stay // Nil while it is in no line.
}

// take waits for the turn to write a key, and returns false if the context ends first.
func (t *turns) take(ctx context.Context, at place) bool {
	var own turn
	if _, isFirst := t.wait(ctx, &own, wanted{at: true}, unlimited, unlimited); !isFirst {
		t.leave(&own)
		return false
	}
	return true
}

// pass hands a turn that take has granted to the next caller.
func (t *turns) pass(at place) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.remove(t.lines[at][0])
}

// wouldPass reports whether a caller would write a key during the turn of an older one. A caller
// that merely waits does not count, or a long line would hold up the other keys of its members.
func (t *turns) wouldPass(own *turn, keysOf func() wanted) bool {
	t.mu.Lock()
	isIdle := len(t.lines) == 0
	t.mu.Unlock()
	if isIdle {
		return false
	}
	keys, ticket, now := keysOf(), cmp.Or(own.ticket, math.MaxUint64), time.Now()
	isPassed := func(s *stay) bool { return s.ticket < ticket && s.hasTurn && now.Before(s.until) }
	t.mu.Lock()
	defer t.mu.Unlock()
	for at, writes := range keys {
		if writes && slices.ContainsFunc(t.lines[at], isPassed) {
			return true
		}
	}
	return false
}

// wait waits for the older callers, until its patience or the context ends, and then has the turn
// for up to hold. Without keys, it keeps those of its last wait.
func (t *turns) wait(ctx context.Context, own *turn, keys wanted, patience, hold time.Duration) (hasWaited, isFirst bool) {
	if len(keys) > 0 {
		own.keys = keys
	}
	deadline := time.Now().Add(patience)
	t.stand(own, false, deadline.Add(hold))
	ahead := t.ahead(own)
	for ; ahead != nil && ctx.Err() == nil && time.Now().Before(deadline); ahead = t.ahead(own) {
		select {
		case <-ahead.ended:
		case <-time.After(min(time.Until(ahead.until), time.Until(deadline))):
		case <-ctx.Done():
		}
		hasWaited = true
	}
	t.stand(own, true, time.Now().Add(hold))
	return hasWaited, ahead == nil
}

// leave takes a caller out of the lines. It keeps its ticket.
func (t *turns) leave(own *turn) {
	if own.stay != nil {
		t.mu.Lock()
		defer t.mu.Unlock()
		t.remove(own.stay)
		own.stay = nil
	}
}

// ahead returns the nearest older rival in any line, so that each end of a stay wakes few callers.
func (t *turns) ahead(own *turn) (nearest *stay) {
	t.mu.Lock()
	defer t.mu.Unlock()
	now := time.Now()
	for at, writes := range own.keys {
		for _, s := range slices.Backward(t.lines[at][:t.index(at, own.ticket)]) {
			if (writes || s.keys[at]) && now.Before(s.until) {
				if nearest == nil || s.ticket > nearest.ticket {
					nearest = s
				}
				break
			}
		}
	}
	return nearest
}

// stand ends a caller's stay, and begins the next in the same step.
func (t *turns) stand(own *turn, hasTurn bool, until time.Time) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if own.stay != nil {
		t.remove(own.stay)
	}
	if own.ticket == 0 {
		t.lastTicket++
		own.ticket = t.lastTicket
	}
	if t.lines == nil {
		t.lines = map[place][]*stay{}
	}
	own.stay = &stay{own.ticket, own.keys, hasTurn, until, make(chan struct{})}
	for at := range own.keys {
		t.lines[at] = slices.Insert(t.lines[at], t.index(at, own.ticket), own.stay)
	}
}

// remove ends a stay. The caller holds mu.
func (t *turns) remove(s *stay) {
	for at := range s.keys {
		i := t.index(at, s.ticket)
		if t.lines[at] = slices.Delete(t.lines[at], i, i+1); len(t.lines[at]) == 0 {
			delete(t.lines, at)
		}
	}
	close(s.ended)
}

// index returns where a ticket stands in a line, or would. The caller holds mu.
func (t *turns) index(at place, ticket uint64) int {
	i, _ := slices.BinarySearchFunc(t.lines[at], ticket, func(s *stay, ticket uint64) int {
		return cmp.Compare(s.ticket, ticket)
	})
	return i
}

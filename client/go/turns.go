// Lets the callers of one client take turns at a key, in the order of their arrival.
//
// Turns only save requests that would fail. Conditions keep transactions and locks correct, so
// rivals in other processes need none.

package coracle

import (
	"context"
	"sync"
)

// turns has a line for each key whose turn a caller holds or awaits.
type turns struct {
	mu    sync.Mutex
	lines map[place]*line
}

type line struct {
	front  chan struct{} // Full while a caller has the turn.
	length int
}

// take waits for the turn of each key, and returns true. If the context ends first, it holds none.
// The keys must ascend, so that no waits form a cycle.
func (t *turns) take(ctx context.Context, places ...place) bool {
	for i, at := range places {
		select {
		case t.resize(at, 1).front <- struct{}{}:
		case <-ctx.Done():
			t.resize(at, -1)
			t.pass(places[:i]...)
			return false
		}
	}
	return true
}

// pass hands turns that were taken to the next callers.
func (t *turns) pass(places ...place) {
	for _, at := range places {
		<-t.resize(at, -1).front
	}
}

// resize counts a caller that joins or leaves a line, and returns the line.
func (t *turns) resize(at place, by int) *line {
	t.mu.Lock()
	defer t.mu.Unlock()
	l := t.lines[at]
	if l == nil {
		if l = (&line{front: make(chan struct{}, 1)}); t.lines == nil {
			t.lines = map[place]*line{}
		}
		t.lines[at] = l
	}
	if l.length += by; l.length == 0 {
		delete(t.lines, at)
	}
	return l
}

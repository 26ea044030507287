// Keeps the operations in flight to a node within its window, so that excess load waits here.
//
// Calls to a shard without a quorum would soon hold every slot. So such a shard counts as stalled: two
// calls at a time probe it, and the others wait without a slot. Two probes go beside the window, unless
// the node answers nothing promptly: its shards then look stalled only because it is overloaded.

package coracle

import (
	"container/list"
	"context"
	"sync"
	"time"
)

const (
	// probesMax limits the calls to a stalled shard, and those of all shards beside a node's window.
	probesMax = 2
	// lateAfter is the time from which a failure says something about its shard.
	lateAfter = 250 * time.Millisecond
	// promptFor is how long a prompt answer vouches for its node: two attempts, of which one finds the stall.
	promptFor = 2 * time.Second
)

// window has the slots of one node.
type window struct {
	mu     sync.Mutex
	size   int // 0 means no limit.
	used   int
	beside int       // The probes that do not count as used.
	line   list.List // The slots that wait for room.
	shards map[uint64]*shardLoad

	promptUntil time.Duration // An instant: promptFor after the last answer within lateAfter.
}

// shardLoad is what a window knows of a shard.
type shardLoad struct {
	servedAt, stalledUntil time.Duration // Instants.
	probes                 int
	line                   list.List // The slots that wait to be a probe.
}

// windowSlot is the place of one operation in a window, or in one of its lines.
type windowSlot struct {
	shard   *shardLoad // Nil unless the operation needs its quorum.
	isProbe bool
	counter *int // Counts the slot once it is granted.
	line    *list.List
	element *list.Element
	granted chan struct{} // Nil unless it had to wait.
}

func (s *shardLoad) isStalled() bool {
	return s != nil && s.stalledUntil != 0 && instant() < s.stalledUntil
}

// enter waits for a slot at a node. After an error, it holds none.
func (c *cluster) enter(ctx context.Context, call *call, n *node, s *windowSlot) *Error {
	shard := c.routes.Load().shard(call.keyspace, call.key)
	if n.window.join(s, shard.GetId(), shard != nil && !call.anyReplica) {
		return nil
	}
	// Leave time for the response. A write in doubt uses all that it has, to learn its outcome.
	wait, wasUsable := time.Until(call.deadline), n.isUsable()
	if call.outcome == "" {
		wait -= min(wait/4, c.attemptTimeout())
	}
	timer := time.NewTimer(wait)
	defer timer.Stop()
	select {
	case <-s.granted:
		leader := c.routes.Load().shard(call.keyspace, call.key).GetLeaderNode()
		if (leader == shard.GetLeaderNode() || call.anyReplica) && (n.isUsable() || !wasUsable) {
			return nil
		}
		n.window.leave(s)
		return refusal(Unavailable, "%s has stopped serving the shard while the call waited for its turn", n.address)
	case <-timer.C:
	case <-ctx.Done():
	}
	n.window.leave(s)
	call.last.isCut = true
	return refusal(TimedOut, "no turn at %s in time: it is overloaded, or the shard is stalled; see `coracle status`", n.address)
}

// join returns whether s is granted at once. Otherwise it waits in a line. It must leave either way.
func (w *window) join(s *windowSlot, shard uint64, needsQuorum bool) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	if needsQuorum {
		if w.shards[shard] == nil {
			if w.shards == nil || len(w.shards) >= shardsMax {
				w.shards = map[uint64]*shardLoad{}
			}
			w.shards[shard] = &shardLoad{}
		}
		s.shard = w.shards[shard]
	}
	w.admit(s.shard)
	if w.place(s); s.counter == nil {
		s.granted = make(chan struct{})
	}
	return s.counter != nil
}

// place grants a slot, or puts it at the end of the line in which it must wait.
func (w *window) place(s *windowSlot) {
	if s.shard.isStalled() {
		if s.shard.probes == probesMax {
			s.moveTo(&s.shard.line)
			return
		}
		s.shard.probes++
		if s.isProbe = true; w.beside < probesMax && instant() < w.promptUntil {
			s.grant(&w.beside)
			return
		}
	}
	if w.line.Len() == 0 && w.hasRoom() {
		s.grant(&w.used)
	} else {
		s.moveTo(&w.line)
	}
}

func (w *window) hasRoom() bool { return w.size == 0 || w.used < w.size }

// admit moves on the slots that wait for a shard, which may be nil, and those that wait for room.
func (w *window) admit(shard *shardLoad) {
	for shard != nil && shard.line.Len() > 0 && (shard.probes < probesMax || !shard.isStalled()) {
		w.place(shard.line.Front().Value.(*windowSlot))
	}
	for w.line.Len() > 0 && w.hasRoom() {
		if s := w.line.Front().Value.(*windowSlot); s.shard.isStalled() && !s.isProbe {
			w.place(s)
		} else {
			s.grant(&w.used)
		}
	}
}

// moveTo takes s out of its line, and appends it to another unless that is nil.
func (s *windowSlot) moveTo(line *list.List) {
	if s.line != nil {
		s.line.Remove(s.element)
	}
	if s.line = line; line != nil {
		s.element = line.PushBack(s)
	}
}

func (s *windowSlot) grant(counter *int) {
	s.moveTo(nil)
	*counter++
	if s.counter = counter; s.granted != nil {
		close(s.granted)
	}
}

// leave gives up a slot, whether it is granted or waits.
func (w *window) leave(s *windowSlot) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if s.moveTo(nil); s.counter != nil {
		*s.counter--
	}
	if s.isProbe {
		s.shard.probes--
	}
	w.admit(s.shard)
}

func (w *window) resize(size int) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.size = size
	w.admit(nil)
}

// isInForce returns whether the node's latest message has named a window, so that it is overloaded.
func (w *window) isInForce() bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.size != 0
}

// record notes the end of an operation, before its slot leaves. It returns whether that has failed
// late while its shard still served others. A refusal for overload counts as no answer.
func (w *window) record(shard *shardLoad, sentAt, now time.Duration, isServed, isAnswered bool) (isBusy bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	took := now - sentAt
	if isAnswered && took < lateAfter {
		w.promptUntil = now + promptFor
	}
	switch {
	case shard == nil:
	case isServed:
		shard.servedAt, shard.stalledUntil = now, 0
	case took < lateAfter:
	case shard.servedAt > sentAt:
		// A leader that is cut off serves reads for the rest of its lease.
		return shard.servedAt > sentAt+took/2
	default:
		shard.stalledUntil = max(shard.stalledUntil, now+4*took)
	}
	return false
}

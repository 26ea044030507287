// Judges a node from what happens to the attempts on it. All calls share the verdict, so they only
// report events. The judge is pure, and testdata/node_health.txt has its cases.

package coracle

import "time"

const (
	// silentAfter is the silence from which a timeout counts against a stream and its node. A short
	// deadline does not.
	silentAfter = 500 * time.Millisecond
	// The first probe of a node that is down comes soon, because it may only have restarted.
	probeDelayMin, probeDelayMax = 100 * time.Millisecond, 2 * time.Second
)

// verdict is what calls make of a node.
type verdict string

const (
	serving verdict = "serving"
	silent  verdict = "silent" // It still gets calls, but their retries are part of a failover.
	down    verdict = "down"   // Calls also prefer other nodes.
)

// healthEvent is something that has happened on a connection to a node.
type healthEvent int

const (
	answered healthEvent = iota // If only by refusing this caller.
	broke                       // While it owed an answer. Or it leads to another cluster.
	probeAnswered
	probeFailed
)

// timedOut is the event of an attempt that has ended without an answer.
type timedOut struct {
	waited    time.Duration // Since it was sent.
	still     time.Duration // Since its stream last moved.
	limit     time.Duration // That of a first attempt.
	hasWindow bool          // The node's latest message has one, so it was overloaded.
	isInMap   bool          // The shard map has the address.
}

// nodeHealth is the state of one node's judge.
type nodeHealth struct {
	isDown, isSilent bool
	failures         int           // Of calls and probes, since the last answer.
	answeredAt       time.Duration // An instant, or 0 before the first answer.
}

func (h *nodeHealth) observe(event healthEvent, now time.Duration) {
	switch {
	case event == answered:
		*h = nodeHealth{answeredAt: now}
	case event == probeAnswered: // The failures stay: a node that answers probes may still fail calls.
		h.isDown = false
	case event == broke && !h.isDown, event == probeFailed && h.isDown: // Many calls notice one break.
		h.isDown = true
		h.failures++
	}
}

func (h *nodeHealth) observeTimeout(t timedOut, now time.Duration) {
	if min(t.waited, t.still) < min(silentAfter, t.limit) {
		return
	}
	isSilentFor := func(span time.Duration) bool { return h.answeredAt == 0 || now-h.answeredAt > span }
	h.isSilent = h.isSilent || isSilentFor(t.limit/2)
	// A node that has answered during the attempt may only have a stalled shard. The answer that made
	// room for the attempt does not count.
	proof := t.waited - time.Millisecond
	// If all clients avoided an overloaded node, their forwarded calls would have no window at all. But
	// a node that hangs never lifts its window, so that excuses only one attempt.
	if t.hasWindow {
		proof += t.limit
	}
	// At any other address there may be a proxy, whose next stream reaches another node.
	if t.isInMap && isSilentFor(proof) {
		h.observe(broke, now)
	}
}

func (h *nodeHealth) verdict() verdict {
	switch {
	case h.isDown:
		return down
	case h.isSilent:
		return silent
	}
	return serving
}

// probeDelay returns the wait before the next probe, which is 0 unless the node is down.
func (h *nodeHealth) probeDelay() time.Duration {
	if !h.isDown {
		return 0
	}
	return min(probeDelayMin<<min(h.failures-1, 7), probeDelayMax)
}

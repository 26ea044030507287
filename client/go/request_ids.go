// Gives each write the id under which the cluster applies it at most once.

package coracle

import (
	"slices"
	"sync"
	"time"

	v1 "coracle/v1"
)

// sequenceMax is the sequence number from which a shard gets a new client id, after 2³² writes.
const sequenceMax = 1 << 63

// requestID returns the id of a write, and draws one if it has none.
func (c *cluster) requestID(call *call) *v1.RequestId {
	if call.id == nil {
		c.ids.open(call, c.routes.Load().shard(call.keyspace, call.key).GetId(), c.nowMs(), c.jump())
	}
	return call.id
}

// requestIDs has a client id for each shard, so that a write which is stuck on one shard does not
// make the others retain results.
type requestIDs struct {
	mu      sync.Mutex
	byShard map[uint64]*sequences
	jump    time.Duration // That of the wall clock when byShard began.
}

// sequences rise in random steps, so that processes which resume from one memory snapshot send
// different ids before they notice it.
type sequences struct {
	client, last uint64
	open         []uint64 // Sorted.
}

// renew gives later writes new client ids. Processes that resume from one memory snapshot have the
// same ones, and notice it by a refused id, a lost map watch, or a jump of the clock. Open writes
// keep their ids.
func (ids *requestIDs) renew() {
	ids.mu.Lock()
	defer ids.mu.Unlock()
	ids.byShard = nil
}

func (ids *requestIDs) open(call *call, shard, birth uint64, jump time.Duration) {
	gap := randomBits() >> 32
	ids.mu.Lock()
	defer ids.mu.Unlock()
	if (jump - ids.jump).Abs() > clockBound {
		ids.byShard, ids.jump = nil, jump
	}
	s := ids.byShard[shard]
	if s == nil || s.last >= sequenceMax {
		if ids.byShard == nil || len(ids.byShard) >= shardsMax {
			ids.byShard = map[uint64]*sequences{}
		}
		s = &sequences{client: max(randomBits(), 1)}
		ids.byShard[shard] = s
	}
	s.last += gap + 1
	call.sequences, s.open = s, append(s.open, s.last)
	call.id = &v1.RequestId{Client: s.client, Sequence: s.last, Birth: birth, LowestUnanswered: s.open[0]}
}

// close gives up a call's id, which will not be sent again.
func (ids *requestIDs) close(call *call) {
	if call.id == nil {
		return
	}
	ids.mu.Lock()
	defer ids.mu.Unlock()
	s := call.sequences
	// Writes mostly end in order, so moving the older ones is cheapest.
	at, _ := slices.BinarySearch(s.open, call.id.Sequence)
	copy(s.open[1:], s.open[:at])
	s.open = s.open[1:]
	call.id = nil
}

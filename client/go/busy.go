// Remembers the entities that nodes have called busy, and chooses a batch's home among them.
//
// An append draws its number at the home, so its entity has to be that. Otherwise the choice affects
// only speed. All clients make it alike (queue-is-home in proto/README.md), so that the batches which
// want an entity meet at one leader.

package coracle

import (
	"cmp"
	"slices"
	"strings"
	"sync"
)

// busyEntitiesMax is how many entities a client remembers: those of two full batches, and few enough
// to search one by one. Beyond it, the one that was named longest ago is forgotten.
const busyEntitiesMax = 256

type busyEntities struct {
	mu    sync.RWMutex
	named []place // In the order in which they were last named.
}

// entitiesOf returns the entity of each operation.
func entitiesOf(r *routes, ops []Op) []place {
	entities := make([]place, len(ops))
	for i, op := range ops {
		name, _, _ := strings.Cut(op.keyspace, "@")
		entity, _, _ := r.entity(name, op.key())
		entities[i] = place{name, string(entity)}
	}
	return entities
}

// home returns the operation to send first. No earlier one has its key, so moving it keeps the order
// of the operations on each key.
func (b *busyEntities) home(r *routes, ops []Op) int {
	if first := slices.IndexFunc(ops, Op.isAppend); first >= 0 {
		entities := entitiesOf(r, ops)
		for i, op := range ops {
			// A map that lacks the keyspace gives wrong entities, which must not reorder the append's keys.
			if entities[i] == entities[first] || ops[first].appendsTo(place{op.keyspace, string(op.key())}) {
				return i
			}
		}
	}
	b.mu.RLock()
	defer b.mu.RUnlock()
	if len(b.named) > 0 {
		var written []place
		entities := entitiesOf(r, ops)
		for i, op := range ops {
			if op.keys == nil && op.wire.GetCheck() == nil && slices.Contains(b.named, entities[i]) {
				written = append(written, entities[i])
			}
		}
		if len(written) > 0 {
			return slices.Index(entities, slices.MinFunc(written, r.queuesFirst))
		}
	}
	// All producers share a queue, so it is likely to be busy.
	return max(slices.IndexFunc(ops, func(op Op) bool { return op.late != nil }), 0)
}

func (r *routes) queuesFirst(a, b place) int {
	rank := func(at place) string {
		if r.isQueues(at.keyspace) {
			return ""
		}
		return at.keyspace
	}
	return cmp.Or(cmp.Compare(rank(a), rank(b)), cmp.Compare(a.key, b.key))
}

// learn remembers the entities that a response names, and forgets the batch's others. A response
// without any changes nothing, because a batch with the right home meets no rival.
func (b *busyEntities) learn(r *routes, ops []Op, home int, busyItems []uint32) {
	if len(busyItems) == 0 {
		return
	}
	sent := entitiesOf(r, ops)
	move(sent, home, 0)
	b.mu.Lock()
	defer b.mu.Unlock()
	b.named = slices.DeleteFunc(b.named, func(at place) bool { return slices.Contains(sent, at) })
	for _, item := range busyItems {
		if item < uint32(len(sent)) {
			b.named = append(b.named, sent[item])
		}
	}
	b.named = slices.Delete(b.named, 0, max(len(b.named)-busyEntitiesMax, 0))
}

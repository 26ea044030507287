// Keeps the keys of a keyspace on the nodes of its ring, and finds the ring's queues.

package coracle

import (
	"cmp"
	"context"
	"slices"
	"strings"

	v1 "coracle/v1"
)

const (
	defaultRing = "default"
	// ringsMax is the most rings of a cluster.
	ringsMax = 16
	// mapSources is how many nodes must lack a keyspace or a ring before it counts as missing. A node
	// that is cut off from its peers keeps serving its old map.
	mapSources = 2
)

// ring is a set of shards that covers all positions.
type ring struct {
	name   string
	place  int                 // Among the map's rings; 0 for the default one.
	shards []*v1.Shard         // By their start.
	nodes  map[uint64]*v1.Node // Those that may see its keys.
}

// indexRings needs the index of the nodes. With one ring, all of them may see its keys. Otherwise
// those may that are in a region of its layout, or still hold one of its replicas.
func (r *routes) indexRings() {
	r.rings = map[uint64]*ring{0: {name: defaultRing, nodes: r.nodes}}
	for _, wire := range r.Rings {
		if wire.Id != 0 {
			r.rings[wire.Id] = &ring{name: wire.Name, place: len(r.rings) % ringsMax}
		}
	}
	for _, shard := range r.Shards[min(1, len(r.Shards)):] { // The first is the meta group.
		if own := r.rings[shard.Ring]; own != nil {
			own.shards = append(own.shards, shard)
		}
	}
	if !r.hasRings() {
		return
	}
	for _, own := range r.rings {
		own.nodes = map[uint64]*v1.Node{}
		for _, shard := range own.shards {
			for _, replica := range shard.Replicas {
				if n := r.nodes[replica.Node]; n != nil {
					own.nodes[n.Id] = n
				}
			}
		}
	}
	for _, wire := range r.Rings {
		for _, n := range r.nodes {
			if slices.ContainsFunc(wire.Regions, func(it *v1.RegionReplicas) bool { return it.Region == n.Region }) {
				r.rings[wire.Id].nodes[n.Id] = n
			}
		}
	}
}

// hasRings reports whether there is another ring than the default one.
func (r *routes) hasRings() bool { return len(r.rings) > 1 }

// ringOf returns a keyspace's ring, or nil if the map lacks the keyspace.
func (r *routes) ringOf(keyspace string) *ring {
	name, _, _ := strings.Cut(keyspace, "@")
	if info := r.keyspaces[name]; info != nil {
		return r.rings[info.Ring]
	}
	return nil
}

// isQueues reports whether a keyspace holds the queues of its ring.
func (r *routes) isQueues(keyspace string) bool {
	own := r.ringOf(keyspace)
	return keyspace == queuesKeyspace || own != nil && keyspace == nameIn(queuesKeyspace, own.name)
}

// nameIn returns the name that the keyspace of queues or subscriptions has in a ring.
func nameIn(base, ring string) string {
	if ring == defaultRing {
		return base
	}
	return base + "-" + ring
}

// find fetches maps until one has what the caller needs, and returns false if several lack it.
func (c *cluster) find(ctx context.Context, has func(*routes) bool) (bool, error) {
	if has(c.routes.Load()) {
		return true, nil
	}
	maps := 0
	err := c.retry(ctx, &call{}, func(ctx context.Context, n *node) error {
		if err := c.fetchMap(ctx, n); err != nil {
			return err
		} else if maps++; maps < mapSources && !has(c.routes.Load()) {
			// This kind is retried on another node, without a token.
			return refusal(RateLimited, "the map of %s may be old", n.address)
		}
		return nil
	})
	if has(c.routes.Load()) {
		return true, nil
	}
	return false, err
}

// findRing returns a keyspace's ring, and first fetches maps if the client's lacks the keyspace.
func (c *cluster) findRing(ctx context.Context, keyspace string) (own *ring, err error) {
	isFound, err := c.find(ctx, func(r *routes) bool {
		own = r.ringOf(keyspace)
		return own != nil
	})
	if err == nil && !isFound {
		e := refusal(NotFound, "no keyspace %q: see `coracle keyspace ls`, or call CreateKeyspace", keyspace)
		e.Reason = "UNKNOWN_KEYSPACE"
		return nil, e
	}
	return own, err
}

// ringName returns the name of a keyspace's ring. While there is only one, the keyspace need not exist.
func (c *cluster) ringName(ctx context.Context, keyspace string) (string, error) {
	if keyspace == "default" {
		return defaultRing, nil
	}
	own, err := c.findRing(ctx, keyspace)
	if own != nil {
		return own.name, nil
	} else if e, ok := err.(*Error); ok && e.Kind == NotFound && !c.routes.Load().hasRings() {
		return defaultRing, nil
	}
	return "", err
}

// feedKeyspace returns the keyspace of the queues or subscriptions (base) in the ring of the keyspace
// owner, and that ring. The keyspace may not exist yet.
func (c *cluster) feedKeyspace(ctx context.Context, base, owner string) (keyspace, ring string, err error) {
	if ring, err = c.ringName(ctx, owner); err != nil {
		return "", "", err
	}
	keyspace = nameIn(base, ring)
	if other := c.routes.Load().ringOf(keyspace); other != nil && other.name != ring {
		return "", "", refusal(Conflict, "keyspace %q is in the ring %q, but the ring %q needs that name for "+
			"its %s: move its keys elsewhere and delete it", keyspace, other.name, ring, base)
	}
	return keyspace, ring, nil
}

// checkOneRing refuses operations of several rings, whose keys would reach the nodes of the first one's.
// A keyspace that the map lacks may be in a ring which the map lacks too.
func (c *cluster) checkOneRing(ctx context.Context, ops []Op) error {
	r := c.routes.Load()
	isUnknown := func(op Op) bool { return r.ringOf(op.keyspace) == nil }
	if !r.hasRings() && (len(r.rings) == 0 || !slices.ContainsFunc(ops, isUnknown)) {
		return nil
	}
	var first *ring
	for _, op := range ops {
		own, err := c.findRing(ctx, op.keyspace)
		if err != nil && !c.routes.Load().hasRings() {
			return nil // The server names what is wrong.
		} else if err != nil {
			return err
		} else if first = cmp.Or(first, own); own.name != first.name {
			e := refusal(InvalidArgument, "keyspace %q is in the ring %q and %q in %q, but a batch or writing "+
				"transaction stays within one ring: write each ring on its own, or push a task through a view "+
				"of the same ring and let a worker apply it", ops[0].keyspace, first.name, op.keyspace, own.name)
			e.Reason, e.isWrite = "CROSS_RING", true
			return e
		}
	}
	return nil
}

// nodeFor returns the node for the next attempt. It first looks for a keyspace that the map lacks, since
// that may be in a ring which the map lacks too.
func (c *cluster) nodeFor(ctx context.Context, call *call) (*node, error) {
	if r := c.routes.Load(); len(r.rings) > 0 && call.keyspace != "" && r.ringOf(call.keyspace) == nil {
		ctx, cancel := context.WithDeadline(ctx, call.deadline)
		defer cancel()
		if _, err := c.findRing(ctx, call.keyspace); err != nil && c.routes.Load().hasRings() {
			return nil, err
		}
	}
	return c.choose(call), nil
}

// budgetOf returns the retry budget of a call's ring, so that an outage of one ring leaves the others
// their retries.
func (c *cluster) budgetOf(call *call) *budget {
	if r := c.routes.Load(); r.hasRings() {
		if own := r.ringOf(call.keyspace); own != nil {
			return &c.budgets[own.place]
		}
	}
	return &c.budgets[0]
}

// snapshotRings returns the names of all rings or of a keyspace's, unless there is only one.
func (r *routes) snapshotRings(keyspace string, all bool) (names []string) {
	for _, other := range r.rings {
		if r.hasRings() && (all || other == r.ringOf(keyspace)) {
			names = append(names, other.name)
		}
	}
	slices.Sort(names)
	return names
}

// recordService notes the ring that has served a call, if there are several.
func (c *cluster) recordService(call *call) {
	if r := c.routes.Load(); r.hasRings() {
		if own := r.ringOf(call.keyspace); own != nil && c.servedBy.Load() != own {
			c.servedBy.Store(own)
		}
	}
}

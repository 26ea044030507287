// Finds a key's shard in the map, and chooses the node of an attempt. Every node forwards, so a
// wrong choice within the ring costs only a hop.

package coracle

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"math/rand/v2"
	"slices"
	"sort"
	"strings"

	"github.com/zeebo/xxh3"

	v1 "coracle/v1"
)

// routes is an indexed shard map. It does not change once it is installed.
type routes struct {
	*v1.ShardMap
	switches  int // How often the client has switched to another cluster.
	losses    int // The switches to a cluster that may lack writes.
	nodes     map[uint64]*v1.Node
	keyspaces map[string]*v1.Keyspace
	rings     map[uint64]*ring
	addresses []string
	replaced  chan struct{} // Closed once another map is installed.
}

// merge returns the newer of two maps of one cluster, with the newer leader of each shard.
func (r *routes) merge(m *v1.ShardMap) *routes {
	newer, older := m, r.ShardMap
	if older.GetEpoch() > m.Epoch {
		return &routes{ShardMap: older, switches: r.switches, losses: r.losses}
	}
	known := map[uint64]*v1.Shard{}
	for _, shard := range older.GetShards() {
		known[shard.Id] = shard
	}
	for _, shard := range newer.Shards {
		if was := known[shard.Id]; was.GetLeaderTerm() > shard.LeaderTerm {
			shard.LeaderNode, shard.LeaderTerm = was.LeaderNode, was.LeaderTerm
		}
	}
	return &routes{ShardMap: newer, switches: r.switches, losses: r.losses}
}

func (r *routes) index() {
	r.nodes, r.keyspaces = map[uint64]*v1.Node{}, map[string]*v1.Keyspace{}
	for _, n := range r.Nodes {
		if r.isMember(n) {
			r.nodes[n.Id], r.addresses = n, append(r.addresses, n.Address)
		}
	}
	for _, keyspace := range r.Keyspaces {
		r.keyspaces[keyspace.Name] = keyspace
	}
	r.indexRings()
}

// isMember reports whether a node may serve requests. One that was declared gone can return, and
// then lead a shard until its voter is replaced.
func (r *routes) isMember(n *v1.Node) bool {
	if n.State != v1.NodeState_NODE_STATE_GONE {
		return n.State != v1.NodeState_NODE_STATE_DECOMMISSIONED
	}
	isVoter := func(replica *v1.Replica) bool {
		return replica.Node == n.Id && replica.Role == v1.ReplicaRole_REPLICA_ROLE_VOTER
	}
	hasVoter := func(shard *v1.Shard) bool { return slices.ContainsFunc(shard.Replicas, isVoter) }
	return !slices.Contains(r.GetLosses().GetNodes(), n.Id) && slices.ContainsFunc(r.Shards, hasVoter)
}

// hasKeyspaces reports whether the map has every keyspace of a call.
func (r *routes) hasKeyspaces(call *call) bool {
	isMissing := func(keyspace string) bool {
		_, _, ok := r.entity(keyspace, nil)
		return !ok
	}
	return !isMissing(call.keyspace) && !slices.ContainsFunc(call.others, isMissing)
}

// entity returns the part of a key that is hashed, and the id of its keyspace if the map has it.
func (r *routes) entity(keyspace string, key []byte) (entity []byte, id uint32, ok bool) {
	name, _, _ := strings.Cut(keyspace, "@")
	info := r.keyspaces[name]
	switch rule := info.GetEntityRule().GetKind().(type) {
	case *v1.EntityRule_Delimiter:
		if at := bytes.IndexByte(key, byte(rule.Delimiter)); at >= 0 {
			key = key[:at+1]
		}
	case *v1.EntityRule_Prefix:
		key = key[:min(len(key), int(rule.Prefix))]
	}
	return key, info.GetId(), info != nil
}

// position returns an entity's place on the ring.
func position(seed uint64, keyspace uint32, entity []byte) uint64 {
	var buffer [64]byte
	return xxh3.HashSeed(append(binary.BigEndian.AppendUint32(buffer[:0], keyspace), entity...), seed)
}

// shard returns the shard of a key, or nil.
func (r *routes) shard(keyspace string, key []byte) *v1.Shard {
	own := r.ringOf(keyspace)
	if own == nil || len(key) == 0 || len(own.shards) == 0 {
		return nil
	}
	entity, id, _ := r.entity(keyspace, key)
	at, arcs := position(r.HashSeed, id, entity), own.shards
	return arcs[max(sort.Search(len(arcs), func(i int) bool { return arcs[i].Start > at })-1, 0)]
}

// choose returns the node for the next attempt: the leader or the nearest replica, then any node,
// then a seed, which may be a load balancer. Nodes that are down or have failed the call come last.
// With several rings, a call on a keyspace goes only to the nodes of its ring.
func (c *cluster) choose(call *call) *node {
	r := c.routes.Load()
	shard := r.shard(call.keyspace, call.key)
	if leader := r.nodes[shard.GetLeaderNode()]; leader != nil && !call.anyReplica {
		if n := c.node(leader.Address); n.isUsable() && !slices.Contains(call.failed, n.address) {
			return n
		}
	}
	var best string
	bestCost := 1e9
	consider := func(address string, cost float64) {
		c.mu.RLock()
		n := c.nodes[address]
		c.mu.RUnlock()
		if n != nil && !n.isUsable() {
			cost += 35
		}
		cost += rand.Float64()
		for _, failed := range call.failed {
			if failed == address {
				cost += 10
			}
		}
		if cost < bestCost {
			best, bestCost = address, cost
		}
	}
	for _, replica := range shard.GetReplicas() {
		if n := r.nodes[replica.Node]; n != nil && !replica.Joining {
			consider(n.Address, c.distance(n))
		}
	}
	if r.hasRings() && call.keyspace != "" {
		// A keyspace that has just been deleted leaves no node.
		for _, n := range cmp.Or(r.ringOf(call.keyspace), &ring{}).nodes {
			consider(n.Address, 3+c.distance(n))
		}
		return c.node(best)
	}
	// Without a region, the client still avoids the nodes behind a cut link while its ring serves it.
	served := c.servedBy.Load()
	for _, n := range r.nodes {
		cost := 3 + c.distance(n)
		if c.config.Region == "" && served != nil && served.nodes[n.Id] == nil {
			cost += 2
		}
		consider(n.Address, cost)
	}
	for _, seed := range c.seeds {
		consider(seed, 9)
	}
	return c.node(best)
}

// distance is 0 within the client's zone, 1 within its region, and otherwise 2. A node that the
// cluster finds down is further than any seed.
func (c *cluster) distance(n *v1.Node) float64 {
	switch {
	case n.State == v1.NodeState_NODE_STATE_DOWN:
		return 10
	case c.config.Region != "" && n.Region != c.config.Region:
		return 2
	case c.config.Zone != "" && n.Zone != c.config.Zone:
		return 1
	}
	return 0
}

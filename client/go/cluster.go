// Keeps the shard map, the cluster's time and the connections current, and follows a promoted
// standby.

package coracle

import (
	"cmp"
	"context"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/credentials"

	v1 "coracle/v1"
)

// watchPause is the least time between watches of the map, so that a refused client does not spin.
const watchPause = 200 * time.Millisecond

// cluster is the state that a client shares with its views.
type cluster struct {
	config    Config
	seeds     []string
	transport credentials.TransportCredentials
	ctx       context.Context // Ends on close.
	cancel    context.CancelFunc
	routes    atomic.Pointer[routes]
	doubt     chan struct{} // Asks for a survey.
	ids       requestIDs

	began   time.Time
	beganMs atomic.Int64  // The cluster's time at began.
	written atomic.Uint64 // The version of a recent write of this client.

	mu    sync.RWMutex // Guards the fields below, and stores to routes.
	nodes map[string]*node
	left  []string // The ids of earlier clusters, to which the client never returns.
}

func connect(ctx context.Context, config Config, seeds []string) (*cluster, error) {
	c := &cluster{config: config, seeds: seeds, began: time.Now(), nodes: map[string]*node{}}
	var err error
	if c.transport, err = c.config.transport(); err != nil {
		return nil, refusal(InvalidArgument, "cannot use the credentials: %v", err)
	}
	c.ctx, c.cancel = context.WithCancel(context.Background())
	c.doubt = make(chan struct{}, 1)
	c.routes.Store(&routes{})
	if err := c.retry(ctx, &call{}, c.fetchMap); err != nil {
		c.close()
		return nil, err
	}
	go c.watchMap()
	go c.survey()
	return c, nil
}

func (c *cluster) close() {
	c.cancel()
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, n := range c.nodes {
		n.close()
	}
}

// nowMs estimates the cluster's time, in milliseconds since 1970.
func (c *cluster) nowMs() uint64 {
	return uint64(c.beganMs.Load() + time.Since(c.began).Milliseconds())
}

func (c *cluster) observeTime(ms uint64) {
	if ms != 0 {
		c.beganMs.Store(int64(ms) - time.Since(c.began).Milliseconds())
	}
}

// node returns the connection to an address.
func (c *cluster) node(address string) *node {
	c.mu.RLock()
	n := c.nodes[address]
	c.mu.RUnlock()
	if n != nil {
		return n
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.nodes[address] == nil {
		c.nodes[address] = newNode(c, address)
	}
	return c.nodes[address]
}

func (c *cluster) fetchMap(ctx context.Context, n *node) error {
	ctx = context.WithValue(ctx, anyCluster{}, true)
	response, err := v1.NewClusterServiceClient(n).GetMap(ctx, &v1.GetMapRequest{})
	if err != nil {
		return err
	}
	return c.install(response.Map)
}

// watchMap follows the maps of one node after another.
func (c *cluster) watchMap() {
	for sleep(c.ctx, watchPause+rand.N(watchPause)) {
		ctx, cancel := context.WithCancel(c.ctx)
		n := c.choose(&call{})
		maps, err := v1.NewClusterServiceClient(n).WatchMap(ctx, &v1.WatchMapRequest{})
		for err == nil {
			var response *v1.WatchMapResponse
			if response, err = maps.Recv(); err == nil {
				err = c.install(response.Map)
			}
		}
		cancel()
		c.suspect()
	}
}

func (c *cluster) suspect() {
	select {
	case c.doubt <- struct{}{}:
	default:
	}
}

// survey asks the seeds and one more node for their maps after a failure. The watched node may be
// cut off, or be all that is left of a cluster that another one continues.
func (c *cluster) survey() {
	for {
		select {
		case <-c.doubt:
		case <-c.ctx.Done():
			return
		}
		ctx, cancel := context.WithTimeout(c.ctx, c.attemptTimeout())
		for _, address := range append([]string{c.choose(&call{}).address}, c.seeds...) {
			go c.fetchMap(ctx, c.node(address))
		}
		<-ctx.Done()
		cancel()
	}
}

// install adopts a map of the client's cluster, or of a primary that continues it.
func (c *cluster) install(m *v1.ShardMap) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	old := c.routes.Load()
	id := cmp.Or(old.GetClusterId(), m.GetClusterId())
	next := &routes{ShardMap: m, switches: old.switches, losses: old.losses}
	switch {
	case m.GetClusterId() == "":
		return refusal(NotInitialized, "the cluster is not initialized: run `coracle init`")
	case m.ClusterId == id:
		next = old.merge(m)
	case m.Continues == id && m.Role == v1.ClusterRole_CLUSTER_ROLE_PRIMARY &&
		!slices.Contains(c.left, m.ClusterId):
		c.left = append(c.left, id)
		if next.switches++; m.StandbyOf != id {
			next.losses++
		}
	default:
		return refusal(Unavailable, "the node belongs to cluster %s, not %s", m.ClusterId, id)
	}
	next.index()
	c.observeTime(m.ServerTimeMs)
	c.routes.Store(next)
	for address, n := range c.nodes {
		isKnown := slices.Contains(next.addresses, address) || slices.Contains(c.seeds, address)
		if !isKnown || next.switches != old.switches {
			n.close()
			delete(c.nodes, address)
		}
	}
	return nil
}

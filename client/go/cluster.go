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

	v1 "coracle/v1"
)

const (
	// watchPause is the least time between watches of the map, so that a refused client does not spin.
	watchPause = 200 * time.Millisecond
	// idleAfter is the time without an attempt after which a client without watches is idle.
	idleAfter = 2 * time.Second
	// idleWaitMax spreads the reconnects of idle clients, so that they do not slow down a failover.
	idleWaitMax = 20 * time.Second
)

// cluster is the state that a client shares with its views.
type cluster struct {
	clock
	config   Config
	seeds    []string
	ctx      context.Context // Ends on close.
	cancel   context.CancelFunc
	routes   atomic.Pointer[routes]
	doubt    chan struct{}        // Asks for a survey.
	written  atomic.Uint64        // The version of a recent write of this client.
	budgets  [ringsMax]budget     // By the place of a ring.
	servedBy atomic.Pointer[ring] // The ring of the last successful call, if there are several.
	cache    *cache               // Nil unless the settings ask for one.
	stallMax time.Duration        // See watchStallMax.

	secrets  atomic.Pointer[secrets] // Of new connections.
	renewal  *renewal
	ids      requestIDs
	idSecret string // Keeps the ids this client's own, whatever its credentials.

	commitTurns, lockTurns turns
	busy                   busyEntities
	pushes                 pushOrder
	queues                 knownQueues

	prefersDirect atomic.Bool // The last connection that had a choice went around the web proxy.

	calledAt atomic.Int64  // The time from began to the last attempt.
	called   chan struct{} // Tells of an attempt.
	watches  atomic.Int64  // Those in progress, and the waits for tasks.

	mu    sync.RWMutex // Guards the fields below, and stores to routes and secrets.
	nodes map[string]*node
	left  []string // The ids of earlier clusters, to which the client never returns.
}

func connect(ctx context.Context, config Config, seeds []string) (*cluster, error) {
	first, err := config.loadSecrets()
	if err != nil {
		return nil, refusal(InvalidArgument, "cannot use the credentials: %v", err)
	}
	c := &cluster{config: config, seeds: seeds, nodes: map[string]*node{}, stallMax: watchStallMax}
	c.began, c.renewal, c.idSecret = time.Now(), newRenewal(&config), randomID()
	c.ctx, c.cancel = context.WithCancel(context.Background())
	c.doubt, c.called = make(chan struct{}, 1), make(chan struct{}, 1)
	c.secrets.Store(first)
	c.routes.Store(&routes{replaced: make(chan struct{})})
	if config.CacheBytes > 0 {
		c.cache = &cache{bytesMax: config.CacheBytes, keyspaces: map[string]*watched{}}
	}
	go c.followFiles()
	if err := c.retry(ctx, &call{}, c.fetchFirstMap); err != nil {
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

// replace gives later attempts a new connection instead of this one, unless it has a successor.
func (c *cluster) replace(old *node) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.nodes[old.address] == old {
		n := newNode(c, old.address)
		n.window, n.prober = old.window, old.prober
		n.Connect() // Calls avoid the node for as long as this fails.
		old.retire(c.attemptTimeoutMax())
		c.nodes[old.address] = n
	}
}

func (c *cluster) fetchMap(ctx context.Context, n *node) error {
	m, err := getMap(ctx, n)
	if err != nil {
		return err
	}
	return c.install(m)
}

// getMap returns a node's map, whatever its cluster.
func getMap(ctx context.Context, n *node) (*v1.ShardMap, error) {
	ctx = context.WithValue(ctx, anyCluster{}, true)
	response, err := v1.NewClusterServiceClient(n).GetMap(ctx, &v1.GetMapRequest{})
	return response.GetMap(), err
}

func notInitialized() error {
	return refusal(NotInitialized, "the cluster is not initialized: run `coracle init`")
}

// watchMap follows the maps of one node after another.
func (c *cluster) watchMap() {
	for sleep(c.ctx, watchPause+rand.N(watchPause)) {
		ctx, cancel := context.WithCancel(c.ctx)
		n := c.choose(&call{})
		maps, err := v1.NewClusterServiceClient(n).WatchMap(ctx, &v1.WatchMapRequest{})
		hadMap := false
		for err == nil {
			var response *v1.WatchMapResponse
			if response, err = maps.Recv(); err == nil {
				err = c.install(response.Map)
			}
			if err == nil {
				hadMap = true
				n.prober.report(answered)
			}
		}
		if cancel(); hadMap {
			c.ids.renew()
		}
		c.waitIfIdle()
		notify(c.doubt)
	}
}

// recordAttempt keeps the client from being idle, and ends its wait.
func (c *cluster) recordAttempt(now time.Time) {
	c.calledAt.Store(int64(now.Sub(c.began)))
	notify(c.called)
}

// waitIfIdle lets an idle client wait for a random time, or until its next attempt.
func (c *cluster) waitIfIdle() {
	select {
	case <-c.called:
	default:
	}
	if time.Since(c.began)-time.Duration(c.calledAt.Load()) < idleAfter || c.watches.Load() > 0 {
		return
	}
	select {
	case <-c.called:
	case <-time.After(rand.N(idleWaitMax)):
	case <-c.ctx.Done():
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
		notify(c.renewal.wanted) // The files may have the nodes' new CA.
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
		return notInitialized()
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
	next.replaced = make(chan struct{})
	c.routes.Store(next)
	close(old.replaced)
	for address, n := range c.nodes {
		isKnown := slices.Contains(next.addresses, address) || slices.Contains(c.seeds, address)
		if !isKnown || next.switches != old.switches {
			n.close()
			delete(c.nodes, address)
		}
	}
	return nil
}

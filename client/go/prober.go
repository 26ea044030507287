// Passes the events of an address to its judge, and sends all its probes.

package coracle

import (
	"context"
	"math"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/status"

	v1 "coracle/v1"
)

// prober owns the judge of one address. It outlives the connections that it replaces.
type prober struct {
	cluster *cluster
	address string

	mu        sync.Mutex
	health    nodeHealth
	isProbing bool
}

// reportFailure tells the judge of n what a failed attempt shows, and returns the verdict on its retry.
func (c *cluster) reportFailure(ctx context.Context, n *node, e *Error, last findings) verdict {
	switch {
	case n.ctx.Err() != nil || ctx.Err() == context.Canceled:
		return silent // The client has ended the attempt itself, so a retry adds no load.
	case e.isBreak:
		n.prober.report(broke)
	case e.refusesCaller():
		n.prober.report(answered)
	case e.Kind == TimedOut && e.Reason == "" && last.waited > 0:
		t := timedOut{waited: last.waited, still: last.still, limit: c.attemptTimeout()}
		t.hasWindow, t.isInMap = n.window.isInForce(), slices.Contains(c.routes.Load().addresses, n.address)
		n.prober.update(func(h *nodeHealth) { h.observeTimeout(t, instant()) })
	}
	return n.prober.verdict()
}

func (p *prober) report(event healthEvent) {
	p.update(func(h *nodeHealth) { h.observe(event, instant()) })
}

// update changes the judge, and starts probing unless the node is serving.
func (p *prober) update(change func(*nodeHealth)) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if change(&p.health); p.health.verdict() != serving && !p.isProbing {
		p.isProbing = true
		go p.run(p.health.probeDelay())
	}
}

func (p *prober) verdict() verdict {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.health.verdict()
}

// run probes once, and then for as long as the node is down and the client uses its address.
func (p *prober) run(delay time.Duration) {
	for c, isDown := p.cluster, true; isDown && sleep(c.ctx, delay); {
		c.mu.RLock()
		n := c.nodes[p.address]
		c.mu.RUnlock()
		if n == nil || n.prober != p {
			return
		}
		event := p.probe(n)
		p.mu.Lock()
		p.health.observe(event, instant())
		isDown, delay = p.health.isDown, p.health.probeDelay()
		p.isProbing = isDown
		p.mu.Unlock()
	}
}

// probe sends a request that needs no work, and replaces a connection that stays silent. A firewall
// may have forgotten it, and gRPC's pings would take 15 s to tell.
func (p *prober) probe(n *node) healthEvent {
	ctx, cancel := context.WithTimeout(n.ctx, p.cluster.attemptTimeout())
	defer cancel()
	wasReady := n.GetState() == connectivity.Ready
	maps, err := v1.NewClusterServiceClient(n).WatchMap(ctx, &v1.WatchMapRequest{FromEpoch: math.MaxUint64})
	if err == nil {
		if headers, _ := maps.Header(); headers == nil {
			_, err = maps.Recv()
		}
	}
	if err == nil {
		return probeAnswered
	}
	if status.Code(err) == codes.DeadlineExceeded && wasReady && p.verdict() != serving {
		p.cluster.replace(n)
	}
	if e := statusError(err, n.address); e.Kind == TimedOut || e.isBreak {
		return probeFailed
	}
	return probeAnswered
}

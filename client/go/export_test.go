// Gives the tests what they cannot cause, see or wait for from outside.

package coracle

import (
	"context"
	"sync"
	"time"

	v1 "coracle/v1"
)

// Hosts has the addresses of made-up names, as a []string or as a func() ([]string, error).
var Hosts sync.Map

func init() {
	system := lookupHost
	lookupHost = func(ctx context.Context, name string) ([]string, error) {
		if hosts, ok := Hosts.Load(name); ok {
			if answer, ok := hosts.(func() ([]string, error)); ok {
				return answer()
			}
			return hosts.([]string), nil
		}
		return system(ctx, name)
	}
}

// Resolve returns the addresses that a dial would try.
var Resolve = resolve

// Spent returns how many tokens the retry budget lacked after its last charged retry.
func (c *Client) Spent() float64 {
	c.cluster.budgets[0].mu.Lock()
	defer c.cluster.budgets[0].mu.Unlock()
	return c.cluster.budgets[0].spent
}

// Exhaust empties the retry budget for longer than any test runs.
func (c *Client) Exhaust() {
	c.cluster.budgets[0].mu.Lock()
	defer c.cluster.budgets[0].mu.Unlock()
	c.cluster.budgets[0].spent, c.cluster.budgets[0].refilled = 1e9, time.Now()
}

// Suspend makes the client's monotonic clock stand still for a time, as on a suspended machine.
func (c *Client) Suspend(span time.Duration) {
	c.cluster.beganMs.Add(-span.Milliseconds())
	c.cluster.knownJump.Add(-int64(span))
	c.cluster.ids.mu.Lock()
	defer c.cluster.ids.mu.Unlock()
	c.cluster.ids.jump -= span
}

// NowMs returns the client's estimate of the cluster's time.
func (c *Client) NowMs() uint64 { return c.cluster.nowMs() }

// Calls returns how many calls the client has made since its last charged retry.
func (c *Client) Calls() int { return int(c.cluster.budgets[0].calls.Load()) }

// Avoids returns whether calls prefer other nodes to the one at this address.
func (c *Client) Avoids(address string) bool { return !c.cluster.node(address).isUsable() }

// SetWatchStall replaces watchStallMax.
func (c *Client) SetWatchStall(span time.Duration) { c.cluster.stallMax = span }

// Lines returns at how many keys callers hold or await a turn.
func (c *Client) Lines() (count int) {
	for _, t := range []*turns{&c.cluster.commitTurns, &c.cluster.lockTurns} {
		t.mu.Lock()
		count += len(t.lines)
		t.mu.Unlock()
	}
	return count
}

// CacheWithoutWatch opens the cache of a keyspace that has had no cached read, and starts no watch.
func (c *Client) CacheWithoutWatch() {
	c.cluster.cache.keyspaces[c.keyspace] = &watched{slots: map[string]*slot{}, isOpen: true}
}

// KnowQueue spares the next pushes the read that finds their queue.
func (c *Client) KnowQueue(keyspace, name string) {
	if queue := (place{keyspace, name}); !c.cluster.queues.has(queue) {
		c.cluster.queues.add(queue)
	}
}

// StepBack lowers the client's estimate of the cluster's time, as a slow answer does.
func (c *Client) StepBack(span time.Duration) { c.cluster.beganMs.Add(-span.Milliseconds()) }

// Install adopts a map, as if a node had sent it.
func (c *Client) Install(m *v1.ShardMap) error { return c.cluster.install(m) }

// Shard returns the id of a key's shard.
func (c *Client) Shard(key string) uint64 {
	return c.cluster.routes.Load().shard(c.keyspace, []byte(key)).GetId()
}

// Chooses a new client's cluster, and refuses to guess between two unrelated ones. An empty node, a
// standby and a retired cluster give no map, and so do not count.

package coracle

import (
	"context"
	"slices"
	"time"

	v1 "coracle/v1"
)

// After the first map, the other seeds get memberWait if it names them all: they are probably down.
// Otherwise they get strangerWait, which suffices for a handshake across a continent.
const memberWait, strangerWait = 50 * time.Millisecond, 250 * time.Millisecond

// seedAnswer is a seed's map, or why it has none.
type seedAnswer struct {
	*v1.ShardMap
	seed string
	err  error
}

// fetchFirstMap asks all seeds at once, and installs the map of the one cluster that no other
// continues. If n fails before any seed has given a map, its error ends the attempt.
func (c *cluster) fetchFirstMap(ctx context.Context, n *node) error {
	answers, silent := make(chan seedAnswer, len(c.seeds)), slices.Clone(c.seeds)
	for _, seed := range c.seeds {
		n := c.node(seed)
		go func() {
			m, err := getMap(ctx, n)
			if err == nil && m.GetClusterId() == "" {
				err = notInitialized()
			}
			answers <- seedAnswer{m, seed, err}
		}()
	}
	var maps []seedAnswer
	var firstAt time.Time
	for len(silent) > 0 {
		var late <-chan time.Time
		if len(maps) > 0 {
			late = time.After(time.Until(firstAt.Add(waitFor(silent, maps[0].ShardMap))))
		}
		select {
		case answer := <-answers:
			silent = slices.DeleteFunc(silent, func(seed string) bool { return seed == answer.seed })
			if answer.err == nil {
				if maps = append(maps, answer); len(maps) == 1 {
					firstAt = time.Now()
				}
			} else if answer.seed == n.address && len(maps) == 0 {
				return answer.err
			}
		case <-late:
			silent = nil
		}
	}
	chosen, err := chooseCluster(maps)
	if err != nil {
		return err
	}
	return c.install(chosen)
}

// waitFor returns the time that the silent seeds get after the first map.
func waitFor(silent []string, first *v1.ShardMap) time.Duration {
	for _, seed := range silent {
		if !slices.ContainsFunc(first.Nodes, func(n *v1.Node) bool { return n.Address == seed }) {
			return strangerWait
		}
	}
	return memberWait
}

// chooseCluster returns the newest map of the one cluster that no other continues.
func chooseCluster(maps []seedAnswer) (*v1.ShardMap, error) {
	left := slices.DeleteFunc(slices.Clone(maps), func(a seedAnswer) bool {
		return slices.ContainsFunc(maps, func(b seedAnswer) bool { return b.Continues == a.ClusterId })
	})
	if len(left) == 0 {
		left = maps
	}
	chosen := left[0]
	for _, other := range left {
		if other.ClusterId != chosen.ClusterId {
			return nil, refusal(InvalidArgument, "the seeds belong to different clusters: %s to %s, %s to %s; "+
				"name only the nodes of the one that you mean", chosen.seed, chosen.ClusterId, other.seed, other.ClusterId)
		} else if other.Epoch > chosen.Epoch {
			chosen = other
		}
	}
	return chosen.ShardMap, nil
}

// Estimates the cluster's time from the latest answer and the monotonic clock.

package coracle

import (
	"context"
	"sync/atomic"
	"time"
)

// clockBound is how far the clocks of nodes may be off. A smaller jump of the client's is harmless.
const clockBound = 500 * time.Millisecond

// clock follows the cluster's time. The latest answer wins, not the highest, so that one fast node
// cannot spoil the request ids for the others.
type clock struct {
	began   time.Time
	beganMs atomic.Int64 // The cluster's time at began.
	// knownJump is how far the wall clock had jumped since began when a node was last asked. Other
	// answers do not count, because they may have been sent before a suspension.
	knownJump atomic.Int64
}

// nowMs returns the estimate in milliseconds since 1970. It is too low after a suspension, so use
// it only where a node corrects that.
func (c *clock) nowMs() uint64 {
	return uint64(c.beganMs.Load() + time.Since(c.began).Milliseconds())
}

func (c *clock) observeTime(ms uint64) {
	if ms != 0 {
		c.beganMs.Store(int64(ms) - time.Since(c.began).Milliseconds())
	}
}

// jump returns how far the wall clock has moved against the monotonic one since began.
func (c *clock) jump() time.Duration {
	now := time.Now()
	return now.Round(0).Sub(c.began) - now.Sub(c.began)
}

// checkedNowMs is nowMs, but first asks a node if the wall clock has jumped. The monotonic clock
// stands still while a machine is suspended.
func (c *cluster) checkedNowMs(ctx context.Context) (uint64, error) {
	jump := c.jump()
	if (jump - time.Duration(c.knownJump.Load())).Abs() > clockBound {
		if err := c.retry(ctx, &call{}, c.fetchMap); err != nil {
			return 0, err
		}
		c.knownJump.Store(int64(jump))
	}
	return c.nowMs(), nil
}

var started = time.Now()

// instant reads the monotonic clock as a positive number, which fits an atomic.
func instant() time.Duration { return time.Since(started) + 1 }

// age returns the time since then by the clock that has moved further, so a suspension counts.
func age(then time.Time) time.Duration { return max(time.Since(then), time.Since(then.Round(0))) }

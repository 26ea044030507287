// Retries calls. All attempts of a write carry one request id, and once an attempt's outcome is
// unknown, only the stored result of that id ends the doubt.

package coracle

import (
	"cmp"
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"time"

	v1 "coracle/v1"
)

const (
	// A backoff begins at about one commit, and ends at a fraction of an election.
	backoffFirst, backoffMax = 10 * time.Millisecond, 500 * time.Millisecond
	// refusalsMax is how often a call meets a refused credential: one node may have an old policy,
	// and a new stream reads the token's file again.
	refusalsMax = 3
	// shardsMax is the most shards of a cluster. Beyond it, idle client ids are dropped.
	shardsMax = 4096
	// roundTripMax limits how far a map lengthens the timeouts, as in the Rust client.
	roundTripMax = 400 * time.Millisecond
)

// call is the state of a call between its attempts.
type call struct {
	keyspace   string
	key        []byte // Routes the call. Empty means any node.
	anyReplica bool
	isWrite    bool
	outcome    Outcome  // Of all attempts so far; empty means NotApplied.
	failed     []string // The address of each failed attempt.
	id         *v1.RequestId
	sequences  *sequences
}

func (c *cluster) roundTrip() time.Duration {
	return min(time.Duration(c.routes.Load().GetRoundTripMs())*time.Millisecond, roundTripMax)
}

func (c *cluster) attemptTimeout() time.Duration { return time.Second + 6*c.roundTrip() }

func (c *cluster) timeout() time.Duration {
	return cmp.Or(c.config.Timeout, 5*time.Second+60*c.roundTrip())
}

// retry is retryWithin for attempts that take their time limit from a context.
func (c *cluster) retry(ctx context.Context, call *call, attempt func(context.Context, *node) error) error {
	return c.retryWithin(ctx, call, func(limit time.Duration, n *node) error {
		limited, cancel := context.WithTimeout(ctx, limit)
		defer cancel()
		return attempt(limited, n)
	})
}

// retryWithin makes attempts until one succeeds, fails for good, or the time is over. Each attempt
// must end within its limit, or with the context.
func (c *cluster) retryWithin(ctx context.Context, call *call, attempt func(time.Duration, *node) error) error {
	deadline, ok := ctx.Deadline()
	if !ok {
		deadline = time.Now().Add(c.timeout())
	}
	defer c.ids.close(call)
	var e *Error
	for refusals, timeouts := 0, 0; ctx.Err() == nil && c.ctx.Err() == nil; {
		n := c.choose(call)
		// Later attempts wait longer, because a healthy node can be slow.
		limit := min(c.attemptTimeout()<<min(timeouts/2, 3), time.Until(deadline))
		err := attempt(limit, n)
		if err == nil {
			return nil
		}
		e = statusError(err, n.address)
		call.failed = append(call.failed, n.address)
		c.observeTime(e.number("server_time_ms"))
		switch e.Kind {
		case Unauthenticated:
			refusals++
		case TimedOut:
			timeouts++
			c.suspect()
		case Unavailable:
			c.suspect()
		}
		if !c.goesOn(call, e) || refusals == refusalsMax {
			break
		}
		longest := min(backoffFirst<<min(len(call.failed)-1, 8), backoffMax)
		wait := max(min(rand.N(longest), time.Until(deadline)/2), e.RetryAfter)
		if wait+time.Millisecond > time.Until(deadline) {
			if ok {
				e.cause = context.DeadlineExceeded
			}
			break
		}
		sleep(ctx, wait)
	}
	if e == nil {
		e = ended(ctx, "the first attempt")
	}
	// A batch may also fail for another keyspace than that of the call, which the map then has.
	if e.Reason == "UNKNOWN_KEYSPACE" && call.keyspace != "" && c.routes.Load().keyspaces[call.keyspace] == nil {
		e.Message = fmt.Sprintf("no keyspace %q: see `coracle keyspace ls`, or call CreateKeyspace", call.keyspace)
	}
	if c.ctx.Err() != nil {
		e.Kind, e.Message = Closed, "the client has been closed"
	} else if e.cause = cmp.Or(ctx.Err(), e.cause); errors.Is(e.cause, context.Canceled) {
		e.Kind, e.Message = Canceled, "the call was canceled"
	}
	e.Outcome, e.Attempts, e.isWrite = cmp.Or(call.outcome, NotApplied), len(call.failed), call.isWrite
	return e
}

// goesOn records the outcome of a failed attempt, and returns whether another may succeed.
func (c *cluster) goesOn(call *call, e *Error) bool {
	if call.id != nil {
		isRejected := (e.Kind == TooLarge || e.Kind == InvalidArgument) && e.number("index") != 0
		switch {
		case isRejected:
			// This is the stored result of all attempts.
			call.outcome = ""
			return false
		case e.Kind == TransactionConflict:
			// So is an abort.
			call.outcome = ""
			c.ids.close(call)
			return true
		case e.Kind == RetryWindowPassed && call.outcome != "":
			return false
		case (e.Kind == RetryWindowPassed || e.Reason == "CLOCK_OUT_OF_BOUND") && call.outcome == "":
			c.ids.close(call)
			return true
		}
	}
	if call.isWrite && e.Outcome != NotApplied && call.outcome != Applied {
		call.outcome = e.Outcome
	}
	return isPassing(e) || e.Kind == NotInitialized || e.Kind == Unauthenticated
}

// requestID returns the id of a write, and draws one if it has none.
func (c *cluster) requestID(call *call) *v1.RequestId {
	if call.id == nil {
		c.ids.open(call, c.routes.Load().shard(call.keyspace, call.key).GetId(), c.nowMs())
	}
	return call.id
}

// requestIDs has a client id for each shard, so that a write which is stuck on one shard does not
// make the others retain results.
type requestIDs struct {
	mu      sync.Mutex
	byShard map[uint64]*sequences
}

type sequences struct {
	client, next, lowest uint64
	open                 map[uint64]bool
}

func (ids *requestIDs) open(call *call, shard, birth uint64) {
	ids.mu.Lock()
	defer ids.mu.Unlock()
	s := ids.byShard[shard]
	if s == nil {
		if ids.byShard == nil || len(ids.byShard) >= shardsMax {
			ids.byShard = map[uint64]*sequences{}
		}
		s = &sequences{client: max(rand.Uint64(), 1), next: 1, lowest: 1, open: map[uint64]bool{}}
		ids.byShard[shard] = s
	}
	call.id = &v1.RequestId{Client: s.client, Sequence: s.next, Birth: birth, LowestUnanswered: s.lowest}
	call.sequences, s.open[s.next] = s, true
	s.next++
}

// close gives up a call's id, which will not be sent again.
func (ids *requestIDs) close(call *call) {
	if call.id == nil {
		return
	}
	ids.mu.Lock()
	defer ids.mu.Unlock()
	s := call.sequences
	delete(s.open, call.id.Sequence)
	for s.lowest < s.next && !s.open[s.lowest] {
		s.lowest++
	}
	call.id = nil
}

// pipelined retries the operation that build returns for each attempt.
func (c *cluster) pipelined(
	ctx context.Context, call *call, build func() *v1.PipelineRequest,
) (response *v1.PipelineResponse, err error) {
	err = c.retryWithin(ctx, call, func(limit time.Duration, n *node) (err error) {
		response, err = n.exchange(ctx, limit, c.traced(ctx, build()))
		return err
	})
	return response, err
}

// traced adds the caller's span. A traceparent is VERSION-TRACE-SPAN-FLAGS, in hexadecimal.
func (c *cluster) traced(ctx context.Context, request *v1.PipelineRequest) *v1.PipelineRequest {
	if parent := c.traceparent(ctx); len(parent) >= 55 {
		request.TraceContext, _ = hex.DecodeString(parent[3:35] + parent[36:52] + parent[53:55])
	}
	return request
}

type receiver[T any] interface{ Recv() (T, error) }

// resumable reads a stream, and opens it again on any node after a failure.
type resumable[T any] struct {
	cluster *cluster
	call    call
	// open starts a stream that continues after the last part.
	open func(context.Context, *node) (receiver[T], error)
	// patience is how long an open stream may stay silent.
	patience time.Duration
	// isReplaced reports whether the parts so far mean nothing in the current cluster.
	isReplaced func(began, now *routes) bool

	began  *routes
	stream receiver[T]
	cancel context.CancelFunc
}

func (r *resumable[T]) close() {
	if r.stream = nil; r.cancel != nil {
		r.cancel()
	}
}

// next returns the next part. Every call must pass the same context.
func (r *resumable[T]) next(ctx context.Context) (part T, err error) {
	c := r.cluster
	if r.stream != nil {
		timer := time.AfterFunc(r.patience, r.cancel)
		part, err = r.stream.Recv()
		if timer.Stop(); err == nil {
			return part, nil
		}
	}
	// The context's deadline is that of the whole stream, so each part gets its own.
	limited, cancel := context.WithTimeout(ctx, c.timeout())
	defer cancel()
	r.call.failed = nil
	err = c.retry(limited, &r.call, func(attempt context.Context, n *node) (err error) {
		r.close()
		now := c.routes.Load()
		if r.began != nil && r.isReplaced(r.began, now) {
			return refusal(VersionGone, "another cluster has replaced the one where this began: start again")
		}
		streaming, cancel := context.WithCancel(ctx)
		r.cancel = cancel
		defer context.AfterFunc(attempt, cancel)()
		stream, err := r.open(streaming, n)
		if err == nil {
			part, err = stream.Recv()
		}
		if err == nil {
			r.stream, r.began = stream, now
		}
		return err
	})
	return part, err
}

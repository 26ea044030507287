// Retries calls. All attempts of a write carry one request id, and once an attempt's outcome is
// unknown, only the stored result of that id ends the doubt.

package coracle

import (
	"cmp"
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	v1 "coracle/v1"
)

const (
	// A backoff begins at about one commit, and ends at a fraction of an election.
	backoffFirst, backoffMax = 10 * time.Millisecond, 500 * time.Millisecond
	// doublingsMax is how often the limit of a call's attempts doubles.
	doublingsMax = 3
	// detourBytesMax is the largest late write that another node gets: half a second at 1 Mbit/s.
	detourBytesMax = 64 << 10
	// unpaidPauseMax is the longest pause of a call that goes on without a token.
	unpaidPauseMax = time.Second
	// refusalsMax is how often a call meets a refusal of the same credentials. One node may be wrong
	// alone: its clock is off, or it lacks the newest policy.
	refusalsMax = 3
	// The retry budget outlasts one stalled node. It then allows one retry for five calls, and ten
	// a second for a client with little traffic.
	tokensMax, tokensPerCall, tokensPerSecond = 500, 0.2, 10
	// tokensReserved are kept for the calls that an empty budget ends. The others retry for as long as
	// a node refuses them, so a few watches would keep it empty.
	tokensReserved = tokensMax / 2
	// shardsMax is the most shards of a cluster. Beyond it, idle client ids are dropped.
	shardsMax = 4096
	// roundTripMax limits how far a map lengthens the timeouts, as in the Rust client.
	roundTripMax = 400 * time.Millisecond
	// timeoutCalls is the long timeout in those of calls: several in a row, each with a failover.
	timeoutCalls = 6
)

// call is the state of a call between its attempts.
type call struct {
	keyspace    string
	span        Span
	others      []string // The further keyspaces of a batch.
	key         []byte   // Routes the call. Empty means any node.
	anyReplica  bool
	isWrite     bool
	isPipelined bool
	endsOnAbort bool     // An aborted commit is not repeated.
	outcome     Outcome  // Of all attempts so far; empty means NotApplied.
	failed      []string // The address of each attempt that another node may do better.
	id          *v1.RequestId
	sequences   *sequences
	began       time.Duration // An instant.
	deadline    time.Time
	last        findings

	// outlastsCancel lets a write that has been sent learn its outcome after its context is canceled.
	outlastsCancel bool
	caller         context.Context // The context of such a call.
}

// findings are what a failed attempt shows beside its error.
type findings struct {
	waited, still time.Duration // See timedOut. Both are 0 if the attempt was not made.

	// Only attempts on a pipeline have these.
	isSlow  bool // The node lives, and needs a longer limit.
	isHeavy bool // The request is large, the node overloaded, or the shard busy with others.
	isCut   bool // The call has no time for more.
}

// tally counts the failed attempts of a call.
type tally struct{ attempts, timeouts, slowdowns, refusals, unknownKeyspaces int }

func (c *cluster) roundTrip() time.Duration {
	return min(time.Duration(c.routes.Load().GetRoundTripMs())*time.Millisecond, roundTripMax)
}

func (c *cluster) attemptTimeout() time.Duration { return time.Second + 6*c.roundTrip() }

func (c *cluster) attemptTimeoutMax() time.Duration { return c.attemptTimeout() << doublingsMax }

func (c *cluster) timeout() time.Duration {
	return cmp.Or(c.config.Timeout, 5*time.Second+60*c.roundTrip())
}

// withLongTimeout gives a context without a deadline the time of several calls.
func (c *cluster) withLongTimeout(ctx context.Context) (context.Context, context.CancelFunc) {
	if _, ok := ctx.Deadline(); ok {
		return ctx, func() {}
	}
	return context.WithTimeout(ctx, min(c.timeout(), math.MaxInt64/timeoutCalls)*timeoutCalls)
}

// retry is retryWithin for attempts that take their time limit from a context.
func (c *cluster) retry(ctx context.Context, call *call, attempt func(context.Context, *node) error) error {
	return c.retryWithin(ctx, call, func(limit time.Duration, n *node) error {
		limited, cancel := context.WithTimeout(ctx, limit)
		defer cancel()
		sentAt := instant()
		err := attempt(limited, n)
		if err == nil {
			n.prober.report(answered)
		} else {
			call.last = n.progress.findingsSince(sentAt)
		}
		return err
	})
}

// retryWithin makes attempts until one succeeds, fails for good, or the time is over. Each attempt
// gets its limit, and must end by the call's deadline, or with the context.
func (c *cluster) retryWithin(ctx context.Context, call *call, attempt func(time.Duration, *node) error) error {
	began := time.Now() // Of the first attempt since the last abort.
	deadline, hasDeadline := ctx.Deadline()
	expiry := context.DeadlineExceeded // The context itself may notice it only later.
	if !hasDeadline {
		deadline, expiry = began.Add(c.timeout()), nil
	}
	call.began, call.deadline = instant(), deadline
	c.budgetOf(call).calls.Add(1)
	defer c.ids.close(call)
	var e *Error
	var count tally
	for now := began; ctx.Err() == nil && c.ctx.Err() == nil; now = time.Now() {
		if e != nil && now.After(deadline) {
			e.cause = expiry
			break
		} else if e != nil && e.isAbort() {
			began = now
		}
		c.recordAttempt(now)
		n, err := c.nodeFor(ctx, call)
		if err != nil {
			e = statusError(err, "")
			break
		}
		// Later attempts wait longer, because a healthy node can be slow.
		doublings := count.timeouts / 2
		if call.last = (findings{}); call.isPipelined {
			doublings = count.slowdowns
		}
		limit := min(c.attemptTimeout()<<min(doublings, doublingsMax), deadline.Sub(now))
		if err = attempt(limit, n); err == nil {
			c.recordService(call)
			return nil
		}
		previous := e
		e = statusError(err, n.address)
		verdict := c.reportFailure(ctx, n, e, call.last)
		// Another node would only forward such a write to the leader again, outside this client's window.
		stays := call.isWrite && call.last.isHeavy && e.Kind == TimedOut && verdict == serving && c.leads(n, call)
		c.learn(call, &count, n, e, stays)
		if e.Kind == Unauthenticated && c.renew(ctx, deadline, n, e) {
			count.refusals = 0
		}
		if !c.goesOn(call, count, e) {
			break
		}
		spare := time.Until(deadline) - time.Millisecond
		if e.isAbort() {
			// A commit that the deadline cuts short has an unknown outcome, so leave it room.
			spare -= 2 * time.Since(began)
		}
		if spare < e.RetryAfter || call.last.isCut {
			// An attempt that the deadline cut short says less than the one before it.
			isCut := call.last.isCut || limit < c.attemptTimeout()
			if e.Kind == TimedOut && previous != nil && !previous.isAbort() && isCut {
				e = previous
			}
			e.cause = expiry
			break
		}
		pause, isPaid := c.pay(ctx, call, count.attempts, stays || e.addsLoad(verdict))
		// An empty budget only slows down other calls, and a write in doubt, which must learn its outcome.
		if !isPaid && call.isPipelined && call.outcome == "" {
			break
		}
		sleep(ctx, max(min(pause, spare/2), e.RetryAfter))
	}
	return c.failure(ctx, call, count, e)
}

// pay takes a token for a retry that is charged, and returns the pause after this many failures, with
// full jitter. A call that goes on although it has not paid gets the longest.
func (c *cluster) pay(ctx context.Context, call *call, failures int, isCharged bool) (pause time.Duration, isPaid bool) {
	reserve := 0.0
	if !call.isPipelined {
		reserve = tokensReserved
	}
	if isCharged && ctx.Err() == nil && !c.budgetOf(call).spend(time.Now(), reserve) {
		return rand.N(unpaidPauseMax), false
	}
	return rand.N(min(backoffFirst<<min(failures-1, 8), backoffMax)), true
}

// leads reports whether the call needs its shard's leader, and that is n.
func (c *cluster) leads(n *node, call *call) bool {
	r := c.routes.Load()
	return !call.anyReplica && r.nodes[r.shard(call.keyspace, call.key).GetLeaderNode()].GetAddress() == n.address
}

// learn counts a failed attempt on a node, and notes what it says about the cluster.
func (c *cluster) learn(call *call, count *tally, n *node, e *Error, stays bool) {
	if count.attempts++; call.last.isSlow {
		count.slowdowns++
	}
	c.observeTime(e.number("server_time_ms"))
	// Another node would only forward the call to the leader that has asked it to wait.
	isPaced := e.Kind == Overloaded || e.Kind == RateLimited || e.isAbort()
	if !stays && !(isPaced && call.isPipelined && c.leads(n, call)) {
		call.failed = append(call.failed, n.address)
	}
	switch {
	case e.Kind == Unauthenticated:
		count.refusals++
	case e.Kind == TimedOut:
		count.timeouts++
		notify(c.doubt)
	case e.Reason == "UNKNOWN_KEYSPACE":
		count.unknownKeyspaces++
		if c.routes.Load().hasKeyspaces(call) {
			notify(c.doubt)
		}
	case e.Kind == Unavailable:
		notify(c.doubt)
	}
}

// failure completes the error of a call. e is that of its last attempt, or nil if it made none.
func (c *cluster) failure(ctx context.Context, call *call, count tally, e *Error) *Error {
	if e == nil {
		e = ended(ctx, "the first attempt")
	}
	// A batch may also fail for another keyspace than that of the call, which the map then has.
	if e.Reason == "UNKNOWN_KEYSPACE" && call.keyspace != "" && c.routes.Load().keyspaces[call.keyspace] == nil {
		e.Message = fmt.Sprintf("no keyspace %q: see `coracle keyspace ls`, or call CreateKeyspace", call.keyspace)
	}
	if e.isAbort() {
		e.Message = strings.TrimSuffix(e.Message, ": send the batch again under a new request id")
		if e.Metadata["cause"] == "unavailable" {
			e.Kind, e.Message = Unavailable, e.Message+": see `coracle status`"
		} else if key := e.Metadata["key"]; key != "" && !strings.Contains(e.Message, `"`+key) {
			e.Message += `, at the key "` + key + `"` // A check of reads names it only in the metadata.
		}
	}
	if call.outlastsCancel {
		e.cause = cmp.Or(call.caller.Err(), e.cause)
	}
	if c.ctx.Err() != nil {
		e.Kind, e.Message = Closed, "the client has been closed"
	} else if e.cause = cmp.Or(ctx.Err(), e.cause); errors.Is(e.cause, context.Canceled) {
		e.Kind, e.Message = Canceled, "the call was canceled"
	}
	e.Outcome, e.Attempts, e.isWrite = cmp.Or(call.outcome, NotApplied), count.attempts, call.isWrite
	return e
}

// goesOn records the outcome of a failed attempt, and returns whether another may succeed.
func (c *cluster) goesOn(call *call, count tally, e *Error) bool {
	if call.id != nil {
		if e.Kind == RetryWindowPassed {
			c.ids.renew()
		}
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
			return !call.endsOnAbort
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
	if call.outlastsCancel && call.caller.Err() != nil && call.outcome == "" {
		return false
	}
	if e.Reason == "UNKNOWN_KEYSPACE" {
		// One of the two maps is old, or both are: a node that is cut off keeps its own.
		return c.routes.Load().hasKeyspaces(call) || count.unknownKeyspaces == 1
	}
	return isPassing(e) || e.Kind == NotInitialized || e.Kind == Unauthenticated && count.refusals < refusalsMax
}

// budget is a token bucket that limits the retries which worsen an overload. It begins full.
type budget struct {
	calls atomic.Int64 // Since the last refill.

	mu       sync.Mutex
	spent    float64 // From 0 to tokensMax.
	refilled time.Time
}

// spend takes a token, and returns false if there is none beyond the reserve.
func (b *budget) spend(now time.Time, reserve float64) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	earned := max(now.Sub(b.refilled), 0).Seconds()*tokensPerSecond + float64(b.calls.Swap(0))*tokensPerCall
	if b.spent, b.refilled = max(b.spent-earned, 0), now; b.spent+1 > tokensMax-reserve {
		return false
	}
	b.spent++
	return true
}

// pipelined retries the operation that build returns for each attempt.
func (c *cluster) pipelined(
	ctx context.Context, call *call, build func() *v1.PipelineRequest,
) (response *v1.PipelineResponse, err error) {
	ctx, end := c.startSpan(ctx, call.span)
	if call.isPipelined = true; call.outlastsCancel {
		var release func()
		call.caller = ctx
		ctx, release = withLateCancel(ctx, c.timeout())
		defer release()
	}
	err = c.retryWithin(ctx, call, func(limit time.Duration, n *node) (err error) {
		response, err = c.exchange(ctx, call, n, limit, c.traced(ctx, build()))
		return err
	})
	end(err)
	return response, err
}

// withLateCancel returns a context with the same deadline, whose cancellation comes later by grace.
func withLateCancel(ctx context.Context, grace time.Duration) (context.Context, func()) {
	late, cancel := context.WithCancel(context.WithoutCancel(ctx))
	stop := context.AfterFunc(ctx, func() { time.AfterFunc(grace, cancel) })
	limited, expire := late, func() {}
	if deadline, ok := ctx.Deadline(); ok {
		limited, expire = context.WithDeadline(late, deadline)
	}
	return limited, func() {
		stop()
		expire()
		cancel()
	}
}

// traced adds the caller's span. A traceparent is VERSION-TRACE-SPAN-FLAGS, in hexadecimal.
func (c *cluster) traced(ctx context.Context, request *v1.PipelineRequest) *v1.PipelineRequest {
	if parent := c.traceparent(ctx); len(parent) >= 55 {
		request.TraceContext, _ = hex.DecodeString(parent[3:35] + parent[36:52] + parent[53:55])
	}
	return request
}

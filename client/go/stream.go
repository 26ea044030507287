// Reads a streaming call, and opens it again on any node after a failure.

package coracle

import (
	"context"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/connectivity"
)

// roomWaitMin is the shortest wait for a stream that shows a connection to be full.
const roomWaitMin = 500 * time.Millisecond

type receiver[T any] interface{ Recv() (T, error) }

// resumable is a streaming call across any number of streams.
type resumable[T any] struct {
	cluster *cluster
	call    call
	// open starts a stream that continues after the last part.
	open func(context.Context, grpc.ClientConnInterface) (receiver[T], error)
	// patience is how long an open stream may stay silent.
	patience time.Duration
	// hasPages lets a part take its time while it keeps arriving.
	hasPages bool
	// isReplaced reports whether the parts so far mean nothing in the current cluster.
	isReplaced func(began, now *routes) bool
	// usesDeadline lets one part take all the time of the context, not only the client's timeout.
	usesDeadline bool

	began    *routes
	stream   receiver[T]
	node     *node     // Of the stream.
	progress *progress // Of the stream's connection.
	cancel   context.CancelFunc
	isFirst  bool // The last part was the first of its stream.
	breaks   int  // Streams in a row that broke after their first part.
}

func (r *resumable[T]) close() {
	if r.stream = nil; r.cancel != nil {
		r.cancel()
	}
}

// abandon closes the stream, and prefers another node for the next one.
func (r *resumable[T]) abandon() {
	r.close()
	r.call.failed = []string{r.node.address}
}

// next returns the next part. Every call must pass a context with the same end.
func (r *resumable[T]) next(ctx context.Context) (part T, err error) {
	ctx, end := r.cluster.startSpan(ctx, r.call.span)
	defer func() { end(err) }()
	if r.stream != nil {
		began := instant()
		if part, err = r.receive(ctx); err == nil {
			r.recordPart()
			return part, nil
		}
		r.pauseAfterBreak(ctx, statusError(err, r.node.address), r.progress.findingsSince(began))
	}
	limited := ctx
	if !r.usesDeadline {
		var cancel context.CancelFunc
		limited, cancel = context.WithTimeout(ctx, r.cluster.timeout())
		defer cancel()
	}
	err = r.cluster.retry(limited, &r.call, func(attempt context.Context, n *node) (err error) {
		part, err = r.reopen(ctx, limited, attempt, n)
		return err
	})
	r.call.failed = nil
	return part, err
}

// recordPart notes a further part of the open stream.
func (r *resumable[T]) recordPart() {
	if r.isFirst, r.breaks = false, 0; r.hasPages {
		r.cluster.budgetOf(&r.call).calls.Add(1)
	}
	// Parts on a further connection must not hide that the node's own is silent.
	if r.progress == r.node.progress {
		r.node.prober.report(answered)
	}
}

// pauseAfterBreak abandons a stream that has failed midway, and pays for the next. Thousands of
// watches may break together, and a node may accept each and then fail it.
func (r *resumable[T]) pauseAfterBreak(ctx context.Context, e *Error, last findings) {
	r.abandon()
	r.breaks++
	e.isBreak = false // It may have happened long ago, while the reader was idle.
	pause, _ := r.cluster.pay(ctx, &r.call, r.breaks, e.addsLoad(r.cluster.reportFailure(ctx, r.node, e, last)))
	sleep(ctx, max(pause, e.RetryAfter))
}

// receive waits for the next part of the open stream.
func (r *resumable[T]) receive(ctx context.Context) (T, error) {
	if !r.hasPages {
		defer time.AfterFunc(r.patience, r.cancel).Stop()
		return r.stream.Recv()
	}
	if !r.usesDeadline {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, max(r.cluster.timeout(), r.patience))
		defer cancel()
	}
	defer r.progress.guardPage(ctx, r.patience, r.cancel)()
	return r.stream.Recv()
}

// reopen opens a stream that ends with ctx, and returns its first part unless attempt ends before.
// A page that keeps arriving may take until limited ends.
func (r *resumable[T]) reopen(ctx, limited, attempt context.Context, n *node) (part T, err error) {
	r.close()
	now := r.cluster.routes.Load()
	if r.began != nil && r.isReplaced(r.began, now) {
		return part, refusal(VersionGone, "another cluster has replaced the one where this began: start again")
	}
	streaming, cancel := context.WithCancel(ctx)
	r.cancel = cancel
	conn := n.connectionFor(streaming)
	if r.progress = conn.progress; r.hasPages {
		end, _ := attempt.Deadline()
		defer r.progress.guardPage(limited, time.Until(end), cancel)()
	} else {
		defer context.AfterFunc(attempt, cancel)()
	}
	began, wasReady := time.Now(), conn.GetState() == connectivity.Ready
	stream, err := r.open(streaming, conn)
	if err == nil {
		part, err = stream.Recv()
	} else if wasReady && conn.GetState() == connectivity.Ready && time.Since(began) > roomWaitMin {
		n.markFull(conn) // Opening needs no answer, so nothing else delays it.
		return part, refusal(Overloaded, "the connection to %s has no room for another stream", n.address)
	}
	if err == nil {
		r.stream, r.node, r.began, r.isFirst = stream, n, now, true
	} else if streaming.Err() != nil {
		return part, &Error{Kind: TimedOut, Outcome: Unknown, Message: "no answer from " + n.address + " in time"}
	}
	return part, err
}

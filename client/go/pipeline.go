// Multiplexes operations over a node's Pipeline stream.
//
// A node answers within an attempt's limit, counted from its arrival. The client does not time that.
// It waits while the stream moves, because a retry would only queue behind the same bytes.

package coracle

import (
	"cmp"
	"context"
	"runtime"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	v1 "coracle/v1"
)

const (
	// A message takes no more operations beyond these limits, which kv.proto sets.
	frameOperationsMax, frameBytes = 1024, 256 << 10
	// operationBytesMax fits the largest batch. A larger message would end the whole stream.
	operationBytesMax = 4<<20 + 192<<10
	// idleBytesMax is the largest buffer that an idle exchange keeps.
	idleBytesMax = 4 << 10
	// silentStreamsMax limits the silent streams that stay open: one for each first attempt that fits
	// into the longest. Beyond it, the oldest closes.
	silentStreamsMax = 1 << doublingsMax
	// checksPerLimit is how often a waiting attempt looks at its stream within its limit.
	checksPerLimit = 4
)

// The features that a request can require. A node that lacks one refuses it, instead of ignoring a field.
const (
	featureUnchangedSince = 1 << iota
	featureIndexQuery
	featureExpiresAt
)

// pipeline is one stream. The node's mutex guards its fields.
type pipeline struct {
	cancel    context.CancelFunc
	wake      chan struct{} // Tells of a queued operation.
	queue     []*exchange
	pending   map[uint64]*exchange // Whoever removes one, other than its caller, completes it.
	newest    uint64               // The order of the newest operation.
	answered  uint64               // The highest order that the node has answered.
	owedSince time.Duration        // The instant since which the node owes a message, or 0.
}

// exchange is one attempt on a pipeline.
type exchange struct {
	id       uint64
	order    uint64 // Its place on its pipeline, from 1.
	slot     windowSlot
	message  []byte        // A PipelineRequests of its own, so that the caller may reuse its buffers.
	isSent   bool          // Guarded by the node's mutex.
	done     chan struct{} // Has room for the one completion.
	timer    *time.Timer
	response *v1.PipelineResponse
	err      error
}

// idleExchanges saves most attempts the allocation of a channel, a timer and a buffer.
var idleExchanges = sync.Pool{New: func() any {
	x := &exchange{done: make(chan struct{}, 1), timer: time.NewTimer(time.Hour)}
	x.timer.Stop()
	return x
}}

// release lets another attempt use an answered exchange, unless the queue may still hold it, or its
// timer has fired: before Go 1.23, and in programs that ask for it, Reset leaves that in the channel.
func (x *exchange) release() {
	if x.timer.Stop() && x.isSent && cap(x.message) <= idleBytesMax {
		*x = exchange{message: x.message[:0], done: x.done, timer: x.timer}
		idleExchanges.Put(x)
	}
}

// appendRequest appends a PipelineRequests with one request, without allocating that message.
func appendRequest(message []byte, request *v1.PipelineRequest) ([]byte, error) {
	const requestsField = 1
	size := proto.Size(request)
	message = slices.Grow(message, protowire.SizeTag(requestsField)+protowire.SizeBytes(size))
	message = protowire.AppendTag(message, requestsField, protowire.BytesType)
	message = protowire.AppendVarint(message, uint64(size))
	return proto.MarshalOptions{UseCachedSize: true}.MarshalAppend(message, request)
}

// exchange makes an attempt of a call once the node's window has room, and waits for the response.
// An error has the outcome NotApplied only if the node says so, or the operation was never sent.
func (c *cluster) exchange(
	ctx context.Context, call *call, n *node, limit time.Duration, request *v1.PipelineRequest,
) (*v1.PipelineResponse, error) {
	x := idleExchanges.Get().(*exchange)
	if e := c.enter(ctx, call, n, &x.slot); e != nil {
		return nil, e
	}
	sentAt := instant()
	request.Id, request.TimeoutMs = n.lastID.Add(1), max(millis(min(limit, time.Until(call.deadline))), 1)
	message, err := appendRequest(x.message, request)
	var e *Error
	if err != nil {
		e = refusal(InvalidArgument, "%v", err)
	} else if len(message) > operationBytesMax {
		e = refusal(TooLarge, "the request is %d bytes, must be at most 4 MiB", len(message))
	}
	if e != nil {
		n.window.leave(&x.slot)
		return nil, e
	}
	x.id, x.message = request.Id, message
	p := n.submit(x, sentAt)
	if e = n.await(ctx, call, p, x, limit); e != nil {
		isLate := e.Kind == TimedOut && ctx.Err() != context.Canceled
		if isLate {
			call.last.waited, call.last.still = instant()-sentAt, n.leaveIfSilent(p)
		}
		call.last.isSlow = isLate && time.Duration(n.lateAt.Load()) > call.began
		e.Outcome = n.withdraw(p, x)
	} else if failed := x.response.GetError(); failed != nil {
		e = nodeError(codes.Code(failed.Code), failed.Message, failed.Reason, failed.Metadata)
		e.RetryAfter = time.Duration(failed.RetryAfterMs) * time.Millisecond
		call.last.isSlow = instant()-sentAt >= limit*3/4
	}
	// These two refusals come late on purpose, and say nothing about the shard.
	if e == nil || e.Kind != RateLimited && e.Reason != "KEY_LOCKED" && ctx.Err() != context.Canceled {
		isAnswered := e == nil || e.Reason != "" && e.Reason != "OVERLOADED"
		isBusy := n.window.record(x.slot.shard, sentAt, instant(), e == nil, isAnswered)
		call.last.isHeavy = isBusy || len(message) > detourBytesMax || e != nil && n.window.isInForce()
	}
	n.window.leave(&x.slot)
	response := x.response
	if response != nil {
		x.release()
	}
	if e != nil {
		return nil, e
	}
	return response, nil
}

// await returns nil once x has its response. On a narrow link that may take any time, so before the
// deadline it gives up only on one of two proofs:
//
//   - The stream has been silent for the limit.
//   - The response was skipped. The node has answered a later operation, so this one had arrived; the
//     limit has passed since; and it has answered an operation that was sent even after that.
func (n *node) await(ctx context.Context, call *call, p *pipeline, x *exchange, limit time.Duration) *Error {
	now := instant()
	end, movedAt, passed := now+time.Until(call.deadline), now, x.order
	var arrivedBy time.Duration
	for isDue := false; now < end && now < movedAt+limit && ctx.Err() == nil; {
		x.timer.Reset(min(limit/checksPerLimit, movedAt+limit-now, end-now))
		select {
		case <-x.done:
			if x.err != nil {
				return statusError(x.err, n.address)
			}
			return nil
		case <-x.timer.C:
		case <-ctx.Done():
		}
		n.mu.Lock()
		owedSince, isPassed, newest := p.owedSince, p.answered > passed, p.newest
		n.mu.Unlock()
		now, movedAt = instant(), max(movedAt, owedSince, time.Duration(n.progress.ofPipeline.Load()))
		if len(x.done) > 0 { // A process that was paused finds its timer and its response together.
			movedAt = now
		} else if isPassed && isDue {
			break
		} else if isPassed {
			if arrivedBy = cmp.Or(arrivedBy, now); now >= arrivedBy+limit {
				isDue, passed = true, newest
			}
		}
	}
	call.last.isCut = now >= end
	return refusal(TimedOut, "no answer from %s in time", n.address)
}

// submit queues x on the current pipeline, which it opens if necessary.
func (n *node) submit(x *exchange, now time.Duration) *pipeline {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.current == nil {
		ctx, cancel := context.WithCancel(n.ctx)
		n.current = &pipeline{cancel: cancel, wake: make(chan struct{}, 1), pending: map[uint64]*exchange{}}
		go n.run(ctx, n.current)
	}
	p := n.current
	p.newest++
	x.order, p.pending[x.id], p.queue, p.owedSince = p.newest, x, append(p.queue, x), cmp.Or(p.owedSince, now)
	notify(p.wake)
	return p
}

// withdraw abandons x, and returns its outcome. If it has not been sent, it never will be.
func (n *node) withdraw(p *pipeline, x *exchange) Outcome {
	x.timer.Stop()
	n.mu.Lock()
	defer n.mu.Unlock()
	delete(p.pending, x.id)
	n.closeIfUnused(p)
	if x.message, x.response = nil, nil; x.isSent {
		return Unknown
	}
	return NotApplied
}

// leaveIfSilent returns how long p has owed a message without moving. If that makes it silent, later
// operations get a new stream. A proxy keeps the connection alive while the node behind one hangs.
func (n *node) leaveIfSilent(p *pipeline) (still time.Duration) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if p.owedSince != 0 {
		still = instant() - max(p.owedSince, time.Duration(n.progress.ofPipeline.Load()))
	}
	if still >= silentAfter && n.current == p {
		n.current, n.silent = nil, append(n.silent, p)
		if oldest := n.silent[0]; len(n.silent) > silentStreamsMax {
			n.silent = slices.Delete(n.silent, 0, 1)
			n.closeIfUnused(oldest)
		}
	}
	return still
}

// closeIfUnused needs the node's mutex.
func (n *node) closeIfUnused(p *pipeline) {
	if p != n.current && !slices.Contains(n.silent, p) && len(p.pending) == 0 {
		p.cancel()
	}
}

// run serves a pipeline until it breaks, and then fails its operations.
func (n *node) run(ctx context.Context, p *pipeline) {
	err := n.stream(ctx, p)
	if p.cancel(); n.ctx.Err() != nil {
		err = nil
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	if p.queue, p.owedSince = nil, 0; n.current == p {
		n.current = nil
	}
	for id, x := range p.pending {
		delete(p.pending, id)
		if x.err = err; err == nil {
			x.err = refusal(Unavailable, "the connection to %s was closed", n.address)
		}
		x.done <- struct{}{}
	}
}

// stream sends operations until the stream breaks, and returns why.
func (n *node) stream(ctx context.Context, p *pipeline) error {
	stream, err := v1.NewKvServiceClient(n).Pipeline(metadata.AppendToOutgoingContext(ctx, "coracle-window", "1"))
	if err != nil {
		return err
	}
	// Nothing is sent before the node accepts the stream, so a refusal leaves no doubt.
	if headers, _ := stream.Header(); headers == nil {
		_, err := stream.Recv()
		return cmp.Or(err, context.Canceled)
	}
	broken := make(chan error, 1)
	go func() { broken <- n.receive(stream, p) }()
	var frame []byte // Send copies it.
	for {
		select {
		case <-p.wake:
		case err := <-broken:
			return err
		}
		runtime.Gosched() // Callers that are about to send join this message.
		if frame = n.frame(frame, p); len(frame) > 0 {
			// Encoded messages merge by concatenation, and unknown fields are sent as they are.
			requests := &v1.PipelineRequests{}
			requests.ProtoReflect().SetUnknown(frame)
			if stream.Send(requests) != nil {
				return <-broken
			}
		}
	}
}

// frame joins the first queued operations, except those whose callers have gone. It reuses the
// previous frame, unless that was large.
func (n *node) frame(previous []byte, p *pipeline) (frame []byte) {
	if cap(previous) <= frameBytes {
		frame = previous[:0]
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	count := 0
	for ; count < min(len(p.queue), frameOperationsMax) && len(frame) < frameBytes; count++ {
		if x := p.queue[count]; p.pending[x.id] != nil {
			x.isSent, frame = true, append(frame, x.message...)
		}
	}
	if p.queue = slices.Delete(p.queue, 0, count); len(p.queue) > 0 {
		notify(p.wake)
	}
	return frame
}

func (n *node) receive(stream v1.KvService_PipelineClient, p *pipeline) error {
	for {
		message, err := stream.Recv()
		if err != nil {
			return err
		}
		now := instant()
		n.prober.report(answered)
		n.window.resize(int(message.Window))
		n.mu.Lock()
		for _, response := range message.Responses {
			if x := p.pending[response.Id]; x != nil {
				delete(p.pending, x.id)
				x.response, p.answered = response, max(p.answered, x.order)
				x.done <- struct{}{}
			} else {
				n.lateAt.Store(int64(now))
			}
		}
		if p.owedSince = now; len(p.pending) == 0 {
			p.owedSince = 0
		}
		n.closeIfUnused(p)
		n.mu.Unlock()
	}
}

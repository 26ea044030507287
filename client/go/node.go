// Connects to one node, and multiplexes operations over its Pipeline stream.

package coracle

import (
	"cmp"
	"context"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	v1 "coracle/v1"
)

const (
	// A message takes no more operations beyond these limits, which kv.proto sets.
	frameOperationsMax, frameBytes = 1024, 256 << 10
	// operationBytesMax fits the largest batch. A larger message would end the whole stream.
	operationBytesMax = 4<<20 + 192<<10
	// responseBytesMax fits the largest shard map and the largest response to a batch get.
	responseBytesMax = 16 << 20
	// avoidFor is how long calls prefer others to a node that stayed silent for an attempt.
	avoidFor = 3 * time.Second
	// idleBytesMax is the largest buffer that an idle exchange keeps.
	idleBytesMax = 4 << 10
	// streamsMax limits the watches, scans and deletions on one connection; more get another. A node
	// accepts 1,024 streams there. The rest are for other calls, and for streams that are closing.
	streamsMax = 896
	// userAgent names the client to nodes and proxies.
	userAgent = "coracle-go"
)

// node is a connection. It serves as the grpc.ClientConnInterface of calls outside the pipeline.
type node struct {
	*grpc.ClientConn
	address    string
	secrets    *secrets
	began      time.Time
	dial       func() *grpc.ClientConn
	ctx        context.Context
	cancel     context.CancelFunc
	queue      chan *exchange // Callers wait while it is full.
	lastID     atomic.Uint64
	heardAt    atomic.Int64 // The time from began to the pipeline's last message.
	isProbed   atomic.Bool
	avoidUntil atomic.Pointer[time.Time]

	mu      sync.Mutex
	pending map[uint64]*exchange // Whoever removes one, other than its caller, completes it.
	shared  []*shared            // The first is the node's own connection.
}

// shared is a connection with the number of its long streams.
type shared struct {
	*grpc.ClientConn
	streams int
	room    int // At most streamsMax, and less behind a gateway that has a lower limit.
}

// exchange is one attempt on a pipeline.
type exchange struct {
	id       uint64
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

func newNode(c *cluster, address string) *node {
	n := &node{address: address, secrets: c.secrets.Load(), began: time.Now(), pending: map[uint64]*exchange{}}
	n.queue = make(chan *exchange, frameOperationsMax)
	n.ctx, n.cancel = context.WithCancel(c.ctx)
	redial := backoff.Config{BaseDelay: 50 * time.Millisecond, Multiplier: 2, Jitter: 0.2, MaxDelay: time.Second}
	options := []grpc.DialOption{
		grpc.WithTransportCredentials(n.secrets.transport()),
		grpc.WithUserAgent(userAgent),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(responseBytesMax)),
		grpc.WithConnectParams(grpc.ConnectParams{Backoff: redial, MinConnectTimeout: 3 * c.attemptTimeout()}),
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: 10 * time.Second, Timeout: 5 * time.Second}),
	}
	target := cmp.Or(c.config.AddressMap[address], address)
	n.dial = func() *grpc.ClientConn {
		d := &dialer{prefersDirect: &c.prefersDirect}
		options := append(slices.Clip(options), grpc.WithPerRPCCredentials(callHeaders{c, n.secrets, d}))
		if !strings.HasPrefix(target, "unix:") { // gRPC opens the socket of a tunnel by itself.
			options = append(options, grpc.WithContextDialer(d.dial))
		}
		conn, err := grpc.NewClient("passthrough:///"+target, options...)
		if err != nil { // The address is malformed. A closed node fails every call.
			conn, _ = grpc.NewClient("passthrough:///invalid", options...)
			n.cancel()
		}
		context.AfterFunc(n.ctx, func() { conn.Close() })
		return conn
	}
	n.ClientConn = n.dial()
	n.shared = []*shared{{ClientConn: n.ClientConn, room: streamsMax}}
	go n.send()
	return n
}

func (n *node) close() {
	n.cancel()
	n.Close()
}

// retire closes the node once its attempts have had time to end. Its streams then resume elsewhere.
func (n *node) retire(grace time.Duration) { time.AfterFunc(grace, n.close) }

// connectionFor returns a connection with room for one more stream, which must end with the context.
func (n *node) connectionFor(ctx context.Context) *shared {
	n.mu.Lock()
	defer n.mu.Unlock()
	at := slices.IndexFunc(n.shared, func(s *shared) bool { return s.streams < s.room })
	if at < 0 {
		at, n.shared = len(n.shared), append(n.shared, &shared{ClientConn: n.dial(), room: streamsMax})
	}
	s := n.shared[at]
	s.streams++
	context.AfterFunc(ctx, func() {
		n.mu.Lock()
		defer n.mu.Unlock()
		s.streams--
	})
	return s
}

// markFull sends further streams elsewhere, after one has waited in vain for room on a connection.
func (n *node) markFull(s *shared) {
	n.mu.Lock()
	defer n.mu.Unlock()
	s.room = max(min(s.room, s.streams-1), 1)
}

// silence returns the time since the pipeline's last message.
func (n *node) silence() time.Duration { return time.Since(n.began) - time.Duration(n.heardAt.Load()) }

func (n *node) isUsable() bool {
	until := n.avoidUntil.Load()
	return (until == nil || time.Now().After(*until)) && n.GetState() != connectivity.TransientFailure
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

// exchange sends one operation and waits for its response, at most for the limit. An error has the
// outcome NotApplied only if the node says so, or the operation was never sent.
func (n *node) exchange(
	ctx context.Context, limit time.Duration, request *v1.PipelineRequest,
) (*v1.PipelineResponse, error) {
	x := idleExchanges.Get().(*exchange)
	request.Id, request.TimeoutMs = n.lastID.Add(1), max(millis(limit), 1)
	message, err := appendRequest(x.message, request)
	if err != nil {
		return nil, refusal(InvalidArgument, "%v", err)
	}
	if len(message) > operationBytesMax {
		return nil, refusal(TooLarge, "the request is %d bytes, must be at most 4 MiB", len(message))
	}
	x.id, x.message = request.Id, message
	x.timer.Reset(limit)
	n.mu.Lock()
	n.pending[x.id] = x
	n.mu.Unlock()
	queue := n.queue
	select {
	case queue <- x: // The usual case, which is much cheaper than a round of the select below.
		queue = nil
	default:
	}
	var e *Error
	isLate := false
	for e == nil {
		select {
		case queue <- x:
			queue = nil
		case <-x.done:
			if x.err != nil {
				e = statusError(x.err, n.address)
				break
			}
			response := x.response
			x.release()
			if failed := response.GetError(); failed != nil {
				e = nodeError(codes.Code(failed.Code), failed.Message, failed.Reason, failed.Metadata)
				e.RetryAfter = time.Duration(failed.RetryAfterMs) * time.Millisecond
				return nil, e
			}
			return response, nil
		case <-n.ctx.Done():
			e = refusal(Unavailable, "the connection to %s was closed", n.address)
		case <-x.timer.C:
			e, isLate = refusal(TimedOut, "no answer from %s in time", n.address), true
		case <-ctx.Done():
			e = refusal(TimedOut, "no answer from %s in time", n.address)
			isLate = ctx.Err() == context.DeadlineExceeded
		}
	}
	x.timer.Stop()
	// A short deadline of the caller is no evidence against the node.
	if isLate && limit > time.Second/2 && n.silence() >= limit {
		until := time.Now().Add(avoidFor)
		n.avoidUntil.Store(&until)
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	delete(n.pending, x.id)
	if e.Outcome = NotApplied; x.isSent {
		e.Outcome = Unknown
	}
	return nil, e
}

// send runs one stream after another, each from the first operation that needs it.
func (n *node) send() {
	for {
		select {
		case first := <-n.queue:
			err := n.stream(first)
			n.mu.Lock()
			for id, x := range n.pending {
				delete(n.pending, id)
				x.err = err
				x.done <- struct{}{}
			}
			n.mu.Unlock()
		case <-n.ctx.Done():
			return
		}
	}
}

// stream sends operations until the stream breaks, and returns why.
func (n *node) stream(next *exchange) error {
	ctx, cancel := context.WithCancel(n.ctx)
	defer cancel()
	stream, err := v1.NewKvServiceClient(n).Pipeline(ctx)
	if err != nil {
		return err
	}
	// Nothing is sent before the node accepts the stream, so a refusal leaves no doubt.
	if headers, _ := stream.Header(); headers == nil {
		_, err := stream.Recv()
		return cmp.Or(err, context.Canceled)
	}
	broken := make(chan error, 1)
	go func() { broken <- n.receive(stream) }()
	var frame []byte // Send copies it.
	for {
		if len(n.queue) == 0 {
			runtime.Gosched() // Callers that are about to send join this message.
		}
		if frame = n.frame(frame, next); len(frame) > 0 {
			// Encoded messages merge by concatenation, and unknown fields are sent as they are.
			requests := &v1.PipelineRequests{}
			requests.ProtoReflect().SetUnknown(frame)
			if stream.Send(requests) != nil {
				return <-broken
			}
		}
		select {
		case next = <-n.queue:
		case err := <-broken:
			return err
		}
	}
}

// frame joins x and the operations queued behind it, except those whose callers have gone. It
// reuses the previous frame, unless that was large.
func (n *node) frame(previous []byte, x *exchange) (frame []byte) {
	if cap(previous) <= frameBytes {
		frame = previous[:0]
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	for count := 1; ; count++ {
		if n.pending[x.id] != nil {
			x.isSent, frame = true, append(frame, x.message...)
		}
		if len(n.queue) == 0 || count == frameOperationsMax || len(frame) >= frameBytes {
			return frame
		}
		x = <-n.queue
	}
}

func (n *node) receive(stream v1.KvService_PipelineClient) error {
	for {
		message, err := stream.Recv()
		if err != nil {
			return err
		}
		n.heardAt.Store(int64(time.Since(n.began)))
		n.mu.Lock()
		for _, response := range message.Responses {
			if x := n.pending[response.Id]; x != nil {
				delete(n.pending, x.id)
				x.response = response
				x.done <- struct{}{}
			}
		}
		n.mu.Unlock()
	}
}

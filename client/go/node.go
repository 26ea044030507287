// Connects to one node.

package coracle

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/keepalive"
)

const (
	// responseBytesMax fits the largest shard map and the largest response to a batch get.
	responseBytesMax = 16 << 20
	// streamsMax limits the watches, scans and deletions on one connection; more get another. A node
	// accepts 1,024 streams there. The rest are for other calls, and for streams that are closing.
	streamsMax = 896
	// userAgent names the client to nodes and proxies.
	userAgent = "coracle-go"
)

// node is a connection. It serves as the grpc.ClientConnInterface of calls outside the pipeline.
type node struct {
	*grpc.ClientConn
	address  string
	secrets  *secrets
	began    time.Time
	dial     func() *shared
	ctx      context.Context
	cancel   context.CancelFunc
	window   *window
	prober   *prober
	progress *progress // Of the node's own connection.
	lastID   atomic.Uint64
	lateAt   atomic.Int64 // The instant of the last response whose caller had given up.

	mu      sync.Mutex
	current *pipeline   // For new operations. Nil until one needs it.
	silent  []*pipeline // The last that fell silent. A late response on one shows that the node is only slow.
	shared  []*shared   // The first is the node's own connection.
}

// shared is a connection with the number of its long streams.
type shared struct {
	*grpc.ClientConn
	progress *progress
	streams  int
	room     int // At most streamsMax, and less behind a gateway that has a lower limit.
}

func newNode(c *cluster, address string) *node {
	n := &node{address: address, secrets: c.secrets.Load(), began: time.Now(), window: &window{}}
	n.prober = &prober{cluster: c, address: address}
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
	n.dial = func() *shared {
		d := &dialer{prefersDirect: &c.prefersDirect}
		options := append(slices.Clip(options), grpc.WithPerRPCCredentials(callHeaders{c, n.secrets, d}))
		p := &progress{}
		options = append(options, grpc.WithContextDialer(p.track(d.dial)), grpc.WithStatsHandler(p))
		conn, err := grpc.NewClient("passthrough:///"+target, options...)
		if err != nil { // The address is malformed. A closed node fails every call.
			conn, _ = grpc.NewClient("passthrough:///invalid", options...)
			n.cancel()
		}
		context.AfterFunc(n.ctx, func() { conn.Close() })
		return &shared{ClientConn: conn, progress: p, room: streamsMax}
	}
	own := n.dial()
	n.ClientConn, n.progress, n.shared = own.ClientConn, own.progress, []*shared{own}
	return n
}

func (n *node) close() {
	n.cancel()
	n.Close()
}

// retire closes the node once its attempts have had time to end. Its streams then resume elsewhere.
func (n *node) retire(grace time.Duration) {
	time.AfterFunc(grace, func() {
		n.mu.Lock()
		isBusy := n.current != nil && len(n.current.pending) > 0
		if n.mu.Unlock(); isBusy {
			n.retire(grace)
		} else {
			n.close()
		}
	})
}

// connectionFor returns a connection with room for one more stream, which must end with the context.
func (n *node) connectionFor(ctx context.Context) *shared {
	n.mu.Lock()
	defer n.mu.Unlock()
	at := slices.IndexFunc(n.shared, func(s *shared) bool { return s.streams < s.room })
	if at < 0 {
		at, n.shared = len(n.shared), append(n.shared, n.dial())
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

// isUsable reports whether the node is not down. gRPC learns of a failed dial before any call does.
func (n *node) isUsable() bool {
	return n.prober.verdict() != down && n.GetState() != connectivity.TransientFailure
}

// Tells when a socket last brought part of a large response, which gRPC shows only once it is whole.

package coracle

import (
	"context"
	"net"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/stats"

	v1 "coracle/v1"
)

// progressBytes is the least read that counts. It fits one packet, and exceeds pings and probes.
const progressBytes = 1 << 10

// progress has the instant of a connection's last large read, or 0 once another kind of call has got
// data: behind a proxy, those bytes say nothing about the node of this one.
type progress struct{ ofPipeline, ofScans atomic.Int64 }

type trackedConn struct {
	net.Conn
	progress *progress
}

func (c trackedConn) Read(data []byte) (int, error) {
	count, err := c.Conn.Read(data)
	if count >= progressBytes {
		now := int64(instant())
		c.progress.ofPipeline.Store(now)
		c.progress.ofScans.Store(now)
	}
	return count, err
}

type dialFunc = func(context.Context, string) (net.Conn, error)

// track makes the sockets of a dialer report their reads.
func (p *progress) track(dial dialFunc) dialFunc {
	return func(ctx context.Context, address string) (net.Conn, error) {
		conn, err := dial(ctx, address)
		if err != nil {
			return nil, err
		}
		return trackedConn{conn, p}, nil
	}
}

// methodKey finds the name of a call's method in its context.
type methodKey struct{}

// TagRPC and the next three methods implement [stats.Handler].
func (*progress) TagRPC(ctx context.Context, info *stats.RPCTagInfo) context.Context {
	return context.WithValue(ctx, methodKey{}, info.FullMethodName)
}

func (p *progress) HandleRPC(ctx context.Context, event stats.RPCStats) {
	if _, isData := event.(*stats.InPayload); isData {
		method := ctx.Value(methodKey{})
		if method != v1.KvService_Pipeline_FullMethodName {
			p.ofPipeline.Store(0)
		}
		if method != v1.KvService_Scan_FullMethodName {
			p.ofScans.Store(0)
		}
	}
}

func (*progress) TagConn(ctx context.Context, _ *stats.ConnTagInfo) context.Context { return ctx }

func (*progress) HandleConn(context.Context, stats.ConnStats) {}

// findingsSince returns those of an attempt outside a pipeline, which was sent at this instant.
func (p *progress) findingsSince(sentAt time.Duration) findings {
	now := instant()
	return findings{waited: now - sentAt, still: now - max(sentAt, time.Duration(p.ofScans.Load()))}
}

// guardPage calls cancel once no part of a page has arrived for the patience, or the context ends.
func (p *progress) guardPage(ctx context.Context, patience time.Duration, cancel func()) (stop func()) {
	stopped := make(chan struct{})
	go func() {
		for movedAt := instant(); instant() < movedAt+patience && ctx.Err() == nil; {
			select {
			case <-stopped:
				return
			case <-ctx.Done():
			case <-time.After(patience / checksPerLimit):
			}
			movedAt = max(movedAt, time.Duration(p.ofScans.Load()))
		}
		select {
		case <-stopped:
		default:
			cancel()
		}
	}()
	return func() { close(stopped) }
}

// Checks when an attempt ends, and that calls keep to a node's window.

package coracle_test

import (
	"context"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"coracle"
	v1 "coracle/v1"
)

// arrival is an operation that a paced node has got.
type arrival struct {
	*v1.PipelineRequest
	number, stream int64 // Both count from 1.
	send           func(*v1.PipelineResponses)
}

// paced is a node that serves each operation in a goroutine of its own.
type paced struct {
	*scripted
	serve             func(arrival)
	arrivals, streams atomic.Int64
	isNarrow          atomic.Bool // It sends 100 kB a second.
	isHung            atomic.Bool // It answers no scan, and no watch of the map.
}

type pacedListener struct {
	net.Listener
	node *paced
}

type pacedConn struct {
	net.Conn
	node *paced
}

func (l pacedListener) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	return pacedConn{conn, l.node}, err
}

func (c pacedConn) Write(data []byte) (sent int, err error) {
	for ; c.node.isNarrow.Load() && len(data)-sent > 5000; sent += 5000 {
		_, _ = c.Conn.Write(data[sent : sent+5000]) // The last write reports a failure.
		time.Sleep(50 * time.Millisecond)
	}
	rest, err := c.Conn.Write(data[sent:])
	return sent + rest, err
}

// startPaced starts the leader of two shards, with the shortest timeouts.
func startPaced(t *testing.T, serve func(arrival)) (*paced, *coracle.Client) {
	t.Parallel()
	listener, server := must(net.Listen("tcp", "127.0.0.1:0")), grpc.NewServer()
	address := listener.Addr().String()
	shardMap := &v1.ShardMap{ClusterId: "a", Keyspaces: []*v1.Keyspace{{Name: "default"}}}
	shardMap.Nodes = []*v1.Node{{Id: 1, Address: address}}
	shardMap.Shards = []*v1.Shard{{}, {Id: 1, LeaderNode: 1}, {Id: 2, LeaderNode: 1, Start: 1 << 63}}
	node := &paced{scripted: &scripted{address: address, shardMap: shardMap}, serve: serve}
	v1.RegisterKvServiceServer(server, node)
	v1.RegisterClusterServiceServer(server, node)
	go server.Serve(pacedListener{listener, node})
	t.Cleanup(server.Stop)
	return node, node.connect(t, patient)
}

func (p *paced) Pipeline(stream v1.KvService_PipelineServer) error {
	if len(metadata.ValueFromIncomingContext(stream.Context(), "coracle-window")) == 0 {
		panic("the pipeline lacks its header")
	}
	var sending sync.Mutex
	send := func(message *v1.PipelineResponses) {
		sending.Lock()
		defer sending.Unlock()
		_ = stream.Send(message)
	}
	for number, err := p.streams.Add(1), stream.SendHeader(nil); err == nil; {
		var message *v1.PipelineRequests
		message, err = stream.Recv()
		for _, request := range message.GetRequests() {
			go p.serve(arrival{request, p.arrivals.Add(1), number, send})
		}
	}
	return nil
}

func (p *paced) Scan(_ *v1.ScanRequest, stream v1.KvService_ScanServer) error {
	p.arrivals.Add(1)
	if err := p.hang(stream.Context()); err != nil {
		return err
	}
	entries := []*v1.KeyValue{{Key: []byte("k"), Entry: &v1.Entry{Value: make([]byte, 300_000)}}}
	_ = stream.Send(&v1.ScanResponse{Entries: entries, ResumeToken: []byte("k")})
	return stream.Send(&v1.ScanResponse{Entries: entries, Done: true})
}

func (p *paced) WatchMap(_ *v1.WatchMapRequest, stream v1.ClusterService_WatchMapServer) error {
	if err := p.hang(stream.Context()); err != nil {
		return err
	}
	return p.scripted.WatchMap(nil, stream)
}

// hang returns an error after a call that must get no answer. One sent at its deadline could arrive.
func (p *paced) hang(ctx context.Context) error {
	if p.isHung.Load() {
		<-ctx.Done()
	}
	return status.FromContextError(ctx.Err()).Err()
}

// answer serves a get with a value of this size.
func (a arrival) answer(bytes int, window uint32) {
	get := &v1.PipelineResponse_Get{Get: &v1.GetResponse{Entry: &v1.Entry{Value: make([]byte, bytes)}}}
	a.send(&v1.PipelineResponses{Responses: []*v1.PipelineResponse{{Id: a.Id, Result: get}}, Window: window})
}

// fail answers with an error.
func (a arrival) fail(failure *v1.PipelineError) {
	result := &v1.PipelineResponse_Error{Error: failure}
	a.send(&v1.PipelineResponses{Responses: []*v1.PipelineResponse{{Id: a.Id, Result: result}}})
}

func TestMovingWorkIsSentOnce(t *testing.T) {
	node, kv := startPaced(t, func(a arrival) {
		for range 8 {
			time.Sleep(250 * time.Millisecond)
			a.send(&v1.PipelineResponses{})
		}
		a.answer(200_000, 0)
	})
	node.isNarrow.Store(true)
	equal(t, []any{len(must(kv.Get(ctx, "k")).Value), node.arrivals.Load()}, []any{200_000, 1})
}

func TestMovingPagesAreSentOnce(t *testing.T) {
	node, kv := startPaced(t, nil)
	node.isNarrow.Store(true)
	for _, err := range kv.Scan(ctx, coracle.All()) {
		check(err)
		equal(t, node.arrivals.Load(), 1)
	}
}

func TestOnlyALongWaitOfAScanDivertsCallsUntilAProbeIsAnswered(t *testing.T) {
	node, kv := startPaced(t, nil)
	node.isHung.Store(true)
	scan := func(limit time.Duration) time.Duration {
		began := time.Now()
		limited, cancel := context.WithTimeout(ctx, limit)
		defer cancel()
		_, _, err := kv.List(limited, coracle.All(), 1, "")
		fails(t, err, coracle.TimedOut)
		return time.Since(began)
	}
	if scan(20*time.Millisecond) < 500*time.Millisecond { // A busy machine may stretch it.
		equal(t, kv.Avoids(node.address), false)
	}
	scan(1500 * time.Millisecond)
	equal(t, kv.Avoids(node.address), true)
	node.isHung.Store(false)
	eventually(t, "an answered probe", func() bool { return !kv.Avoids(node.address) })
}

func TestASilentStreamIsReplaced(t *testing.T) {
	node, kv := startPaced(t, func(a arrival) {
		if a.stream > 2 {
			a.answer(0, 0)
		}
	})
	must(kv.Get(ctx, "k"))
	equal(t, node.arrivals.Load(), 3)
}

func TestAttemptsGrowAlthoughAResponseOutlastsSeveralStreams(t *testing.T) {
	_, kv := startPaced(t, func(a arrival) {
		time.Sleep(2500 * time.Millisecond)
		a.answer(0, 0)
	})
	must(kv.Get(ctx, "k"))
}

// Only a write that stays with its leader would spend a token here.
func TestALargeWriteLeavesALeaderThatFallsSilent(t *testing.T) {
	node, kv := startPaced(t, func(a arrival) {
		if a.number > 1 {
			a.fail(fault(codes.PermissionDenied, "NOT_ALLOWED", coracle.NotApplied))
			return
		}
		time.Sleep(100 * time.Millisecond)
		a.send(&v1.PipelineResponses{})
	})
	_ = errorOf(kv.Put(ctx, "k", make([]byte, 100_000)))
	equal(t, []any{node.arrivals.Load() > 1, kv.Spent()}, []any{true, 0})
}

func TestAWriteLeavesALeaderThatServedOnlyAtFirst(t *testing.T) {
	hasRead := make(chan struct{})
	node, kv := startPaced(t, func(a arrival) {
		if a.GetGet() != nil {
			a.answer(0, 0)
		} else if a.number > 1 {
			a.fail(fault(codes.PermissionDenied, "NOT_ALLOWED", coracle.NotApplied))
		} else {
			<-hasRead
			time.Sleep(700 * time.Millisecond)
			a.fail(fault(codes.DeadlineExceeded, "OUTCOME_UNKNOWN", coracle.Unknown))
		}
	})
	written := make(chan error, 1)
	go func() { written <- errorOf(kv.Put(ctx, "k", nil)) }()
	eventually(t, "the first attempt", func() bool { return node.arrivals.Load() > 0 })
	must(kv.Get(ctx, "k"))
	close(hasRead)
	<-written
	equal(t, []any{node.arrivals.Load() > 2, kv.Spent()}, []any{true, 0})
}

func TestASkippedAnswerEndsItsAttempt(t *testing.T) {
	node, kv := startPaced(t, func(a arrival) {
		if a.number > 1 {
			a.answer(0, 0)
		}
	})
	skipped := make(chan error, 1)
	go func() { skipped <- errorOf(kv.Get(ctx, "k")) }()
	eventually(t, "the first attempt", func() bool { return node.arrivals.Load() > 0 })
	eventually(t, "the retry", func() bool { return must(kv.Get(ctx, "k")) != nil && len(skipped) > 0 })
	equal(t, []any{<-skipped, node.streams.Load()}, []any{nil, 1})
}

func TestCallsKeepToTheWindow(t *testing.T) {
	var inFlight, excess atomic.Int64
	_, kv := startPaced(t, func(a arrival) {
		if inFlight.Add(1) > 2 {
			excess.Add(1)
		}
		time.Sleep(20 * time.Millisecond)
		inFlight.Add(-1)
		a.answer(0, 2)
	})
	must(kv.Get(ctx, "k"))
	together(30, func(int) { must(kv.Get(ctx, "k")) })
	equal(t, excess.Load(), 0)
}

func TestACallWithoutATurnFailsUnsent(t *testing.T) {
	running, stop := context.WithCancel(ctx)
	defer stop()
	node, kv := startPaced(t, func(a arrival) {
		for a.number == 2 && running.Err() == nil {
			a.send(&v1.PipelineResponses{Window: 1})
			time.Sleep(100 * time.Millisecond)
		}
		a.answer(0, 1)
	})
	must(kv.Get(ctx, "k"))
	go kv.Get(ctx, "k")
	eventually(t, "a full window", func() bool { return node.arrivals.Load() == 2 })
	limited, cancel := context.WithTimeout(ctx, 3*time.Second)
	defer cancel()
	e := errorOf(kv.Put(limited, "k", nil)).(*coracle.Error)
	equal(t, []any{e.Kind, e.Outcome, limited.Err(), node.arrivals.Load()}, []any{coracle.TimedOut, coracle.NotApplied, nil, 2})
}

func TestProbesOfANodeThatServesLateKeepToItsWindow(t *testing.T) {
	var inFlight, excess atomic.Int64
	_, kv := startPaced(t, func(a arrival) {
		if inFlight.Add(1) > 1 {
			excess.Add(1)
		}
		time.Sleep(300 * time.Millisecond)
		inFlight.Add(-1)
		if a.number != 2 {
			a.answer(0, 1)
			return
		}
		late := &v1.PipelineResponse_Error{Error: fault(codes.Unavailable, "NO_QUORUM", coracle.NotApplied)}
		a.send(&v1.PipelineResponses{Responses: []*v1.PipelineResponse{{Id: a.Id, Result: late}}, Window: 1})
	})
	must(kv.Get(ctx, "k"))
	read := make(chan error)
	for range 4 {
		go func() { read <- errorOf(kv.Get(ctx, "k")) }()
	}
	for range 4 {
		equal(t, <-read, nil)
	}
	equal(t, excess.Load(), 0)
}

func TestAWindowExcusesOnlyOneSilentAttempt(t *testing.T) {
	running, stop := context.WithCancel(ctx)
	defer stop()
	node, kv := startPaced(t, func(a arrival) {
		if a.number == 1 {
			a.answer(0, 1)
		}
	})
	must(kv.Get(ctx, "k"))
	go kv.Get(running, "k")
	eventually(t, "the second attempt", func() bool { return node.arrivals.Load() > 2 })
	equal(t, kv.Avoids(node.address), false)
	eventually(t, "the avoidance", func() bool { return kv.Avoids(node.address) })
}

func TestAStalledShardLeavesTheWindowToOthers(t *testing.T) {
	const stall = 600 * time.Millisecond
	node, kv := startPaced(t, func(a arrival) {
		if a.GetGet() != nil {
			a.answer(0, 1)
			return
		}
		time.Sleep(stall)
		unknown := &v1.PipelineResponse_Error{Error: fault(codes.DeadlineExceeded, "OUTCOME_UNKNOWN", coracle.Unknown)}
		a.send(&v1.PipelineResponses{Responses: []*v1.PipelineResponse{{Id: a.Id, Result: unknown}}, Window: 1})
	})
	far := "far"
	for kv.Shard(far) == kv.Shard("near") {
		far += "r"
	}
	must(kv.Get(ctx, far))
	for range 20 {
		go kv.Put(ctx, "near", nil)
	}
	eventually(t, "a probe", func() bool { return node.arrivals.Load() > 2 })
	began := time.Now()
	for range 10 {
		must(kv.Get(ctx, far))
	}
	equal(t, time.Since(began) < 4*stall, true)
}

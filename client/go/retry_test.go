// Checks the retry rules against nodes that answer from a script.

package coracle_test

import (
	"context"
	"encoding/hex"
	"errors"
	"net"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"coracle"
	v1 "coracle/v1"
)

// silence is a step of a script that leaves its request unanswered.
var silence = &v1.PipelineError{}

type scripted struct {
	v1.UnimplementedKvServiceServer
	v1.UnimplementedClusterServiceServer
	address string
	server  *grpc.Server

	mu       sync.Mutex
	shardMap *v1.ShardMap
	script   []*v1.PipelineError // After its end, writes succeed. Nil breaks the stream.
	requests []*v1.PipelineRequest
}

func startScripted(t *testing.T, shardMap *v1.ShardMap, script ...*v1.PipelineError) *scripted {
	listener, server := must(net.Listen("tcp", "127.0.0.1:0")), grpc.NewServer()
	s := &scripted{address: listener.Addr().String(), server: server, shardMap: shardMap, script: script}
	shardMap.Nodes = []*v1.Node{{Id: 1, Address: s.address}}
	v1.RegisterKvServiceServer(server, s)
	v1.RegisterClusterServiceServer(server, s)
	go server.Serve(listener)
	t.Cleanup(server.Stop)
	return s
}

func (s *scripted) GetMap(context.Context, *v1.GetMapRequest) (*v1.GetMapResponse, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return &v1.GetMapResponse{Map: s.shardMap}, nil
}

func (s *scripted) Pipeline(stream v1.KvService_PipelineServer) error {
	own := must(s.GetMap(ctx, nil)).Map.ClusterId
	if id := metadata.ValueFromIncomingContext(stream.Context(), "coracle-cluster"); id[0] != own {
		return status.Error(codes.Unavailable, "wrong cluster")
	}
	for err := stream.SendHeader(nil); err == nil; {
		var message *v1.PipelineRequests
		message, err = stream.Recv()
		for _, request := range message.GetRequests() {
			write := &v1.WriteResponse{Applied: true, Version: 7, Results: []*v1.OperationResult{{}}}
			response := &v1.PipelineResponse{Id: request.Id, Result: &v1.PipelineResponse_Write{Write: write}}
			s.mu.Lock()
			if s.requests = append(s.requests, request); len(s.script) > 0 {
				response.Result = &v1.PipelineResponse_Error{Error: s.script[0]}
				s.script = s.script[1:]
			}
			s.mu.Unlock()
			if response.GetError() == silence {
				continue
			} else if response.GetWrite() == nil && response.GetError() == nil {
				return status.Error(codes.Unavailable, "a proxy has failed")
			}
			err = stream.Send(&v1.PipelineResponses{Responses: []*v1.PipelineResponse{response}})
		}
	}
	return nil
}

func (s *scripted) seen() []*v1.PipelineRequest {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.requests
}

func fault(code codes.Code, reason string, outcome coracle.Outcome, pairs ...string) *v1.PipelineError {
	details := map[string]string{"outcome": string(outcome)}
	for i := 0; i < len(pairs); i += 2 {
		details[pairs[i]] = pairs[i+1]
	}
	return &v1.PipelineError{Code: int32(code), Reason: reason, Metadata: details}
}

func TestOutcomesAndRequestIDs(t *testing.T) {
	unknown := fault(codes.DeadlineExceeded, "OUTCOME_UNKNOWN", coracle.Unknown)
	noQuorum := fault(codes.Unavailable, "NO_QUORUM", coracle.NotApplied)
	full := fault(codes.ResourceExhausted, "DISK_FULL", coracle.NotApplied)
	tooOld := fault(codes.FailedPrecondition, "RETRY_WINDOW_PASSED", coracle.Unknown)
	clock := fault(codes.Unavailable, "CLOCK_OUT_OF_BOUND", coracle.NotApplied)
	aborted := fault(codes.Aborted, "TRANSACTION_ABORTED", coracle.NotApplied)
	rejected := fault(codes.InvalidArgument, "INVALID_ARGUMENT", coracle.NotApplied, "index", "9")
	gone := fault(codes.OutOfRange, "VERSION_GONE", coracle.NotApplied)
	type script = []*v1.PipelineError
	for name, c := range map[string]struct {
		script  script
		ids     int
		outcome coracle.Outcome // Empty for success.
	}{
		"a retry keeps its id":              {script{unknown, nil, noQuorum, clock}, 1, ""},
		"a silent attempt ends in doubt":    {script{silence, full}, 1, coracle.Unknown},
		"a refusal is not applied":          {script{noQuorum, full}, 1, coracle.NotApplied},
		"unknown stays unknown":             {script{unknown, noQuorum, full}, 1, coracle.Unknown},
		"a broken stream is unknown":        {script{nil, full}, 1, coracle.Unknown},
		"an old id is replaced":             {script{tooOld, clock}, 3, ""},
		"an old id in doubt ends the write": {script{unknown, tooOld}, 1, coracle.Unknown},
		"a lost history ends no doubt":      {script{unknown, gone}, 1, coracle.Unknown},
		"an abort ends the doubt":           {script{unknown, aborted, full}, 2, coracle.NotApplied},
		"a stored rejection ends the doubt": {script{unknown, rejected}, 1, coracle.NotApplied},
	} {
		t.Run(name, func(t *testing.T) {
			node := startScripted(t, &v1.ShardMap{ClusterId: "a"}, c.script...)
			kv := must(coracle.Connect(ctx, node.address))
			defer kv.Close()
			var outcome coracle.Outcome
			_, err := kv.Increment(ctx, "n", 1)
			if e := (*coracle.Error)(nil); errors.As(err, &e) {
				outcome = e.Outcome
			}
			ids := map[string]bool{}
			for _, request := range node.seen() {
				ids[request.GetWrite().RequestId.String()] = true
			}
			equal(t, []any{outcome, len(ids)}, []any{c.outcome, c.ids})
		})
	}
}

func TestTheContextEndsAnAttempt(t *testing.T) {
	node := startScripted(t, &v1.ShardMap{ClusterId: "a"}, silence, silence)
	kv := must(coracle.Connect(ctx, node.address))
	defer kv.Close()
	limited, cancel := context.WithTimeout(ctx, 300*time.Millisecond)
	defer cancel()
	fails(t, errorOf(kv.Put(limited, "k", nil)), context.DeadlineExceeded)
	canceled, cancel := context.WithCancel(ctx)
	time.AfterFunc(300*time.Millisecond, cancel)
	fails(t, errorOf(kv.Put(canceled, "k", nil)), context.Canceled)
	must(kv.Put(ctx, "k", nil))
}

func TestFollowsOnlyAClusterThatContinuesItsOwn(t *testing.T) {
	for continues, wait := range map[string]time.Duration{"old": time.Minute, "other": time.Second} {
		old := startScripted(t, &v1.ShardMap{ClusterId: "old"})
		standby := startScripted(t, &v1.ShardMap{})
		kv := must(coracle.Connect(ctx, old.address+","+standby.address))
		defer kv.Close()
		must(kv.Put(ctx, "k", nil))
		old.server.Stop()
		standby.mu.Lock()
		standby.shardMap = &v1.ShardMap{ClusterId: "new", Continues: continues, Nodes: standby.shardMap.Nodes}
		standby.mu.Unlock()
		limited, cancel := context.WithTimeout(ctx, wait)
		defer cancel()
		_, err := kv.Put(limited, "k", nil)
		equal(t, err == nil, continues == "old")
	}
}

func TestTheTraceparentReachesTheNode(t *testing.T) {
	const trace, span = "4bf92f3577b34da6a3ce929d0e0e4736", "00f067aa0ba902b7"
	node := startScripted(t, &v1.ShardMap{ClusterId: "a"})
	config := coracle.Config{Traceparent: func(context.Context) string { return "00-" + trace + "-" + span + "-01" }}
	kv := must(config.Connect(ctx, node.address))
	must(kv.Put(ctx, "k", nil))
	equal(t, hex.EncodeToString(node.seen()[0].TraceContext), trace+span+"01")
	kv.Close()
	_, err := kv.Get(ctx, "k")
	fails(t, err, coracle.Closed)
}

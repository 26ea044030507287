// Checks the retry rules against nodes that answer from a script.

package coracle_test

import (
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"coracle"
	v1 "coracle/v1"
)

// silence is a step of a script that leaves its request unanswered.
var silence = &v1.PipelineError{}

// streamsMax limits the streams on a connection to a scripted node, as a gateway may.
const streamsMax = 20

// distant returns a map that gives each attempt over 3 s, so that none times out on a busy machine.
func distant(keyspace string) *v1.ShardMap {
	return &v1.ShardMap{ClusterId: "a", RoundTripMs: 400, Keyspaces: []*v1.Keyspace{{Name: keyspace}}}
}

type scripted struct {
	v1.UnimplementedKvServiceServer
	v1.UnimplementedClusterServiceServer
	v1.UnimplementedFeedServiceServer
	v1.UnimplementedQueueServiceServer
	address string
	server  *grpc.Server

	mu       sync.Mutex
	shardMap *v1.ShardMap
	script   []*v1.PipelineError // After its end, writes succeed. Nil breaks the stream.
	repeats  bool                // The script's last step has no end.
	requests []*v1.PipelineRequest
	asked    int                                    // The calls of GetMap.
	watch    func(v1.FeedService_WatchServer) error // Serves each watch.
	scan     func(v1.KvService_ScanServer) error    // Serves each scan.
	scanned  *v1.ScanRequest                        // The latest.
	fills    []*v1.IndexStatus                      // The answers of ListIndexes, of which the last repeats. Nil fails.
	waits    atomic.Int64                           // The calls of Wait in progress. None is ever answered.
	// answer is optional. It completes each response after the script's end.
	answer func(*v1.PipelineRequest, *v1.PipelineResponse)
}

func startScripted(t *testing.T, shardMap *v1.ShardMap, script ...*v1.PipelineError) *scripted {
	listener, server := must(net.Listen("tcp", "127.0.0.1:0")), grpc.NewServer(grpc.MaxConcurrentStreams(streamsMax))
	s := &scripted{address: listener.Addr().String(), server: server, shardMap: shardMap, script: script}
	shardMap.Nodes = []*v1.Node{{Id: 1, Address: s.address}}
	v1.RegisterKvServiceServer(server, s)
	v1.RegisterClusterServiceServer(server, s)
	v1.RegisterFeedServiceServer(server, s)
	v1.RegisterQueueServiceServer(server, s)
	go server.Serve(listener)
	t.Cleanup(server.Stop)
	return s
}

func (s *scripted) GetMap(context.Context, *v1.GetMapRequest) (*v1.GetMapResponse, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.asked++
	return &v1.GetMapResponse{Map: s.shardMap}, nil
}

func (s *scripted) Watch(stream v1.FeedService_WatchServer) error {
	s.mu.Lock()
	watch := s.watch
	s.mu.Unlock()
	return watch(stream)
}

func (s *scripted) Scan(request *v1.ScanRequest, stream v1.KvService_ScanServer) error {
	s.mu.Lock()
	scan := s.scan
	s.scanned = request
	s.mu.Unlock()
	return scan(stream)
}

func (s *scripted) Wait(ctx context.Context, _ *v1.WaitRequest) (*v1.WaitResponse, error) {
	s.waits.Add(1)
	defer s.waits.Add(-1)
	<-ctx.Done()
	return nil, ctx.Err()
}

// set changes the node, or reads it.
func (s *scripted) set(change func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	change()
}

func (s *scripted) connect(t *testing.T, config coracle.Config) *coracle.Client {
	patience, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	kv := must(config.Connect(patience, s.address))
	t.Cleanup(func() { kv.Close() })
	return kv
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
				if len(s.script) > 1 || !s.repeats {
					s.script = s.script[1:]
				}
			} else if s.answer != nil {
				s.answer(request, response)
			}
			s.mu.Unlock()
			if response.GetError() == silence {
				continue
			} else if failed, ok := response.Result.(*v1.PipelineResponse_Error); ok && failed.Error == nil {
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
	t.Parallel()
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
			t.Parallel()
			node := startScripted(t, distant("default"), c.script...)
			kv := node.connect(t, patient)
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

func TestALastAbortSaysWhetherAShardWasUnavailable(t *testing.T) {
	t.Parallel()
	for cause, kind := range map[string]coracle.Kind{"unavailable": coracle.Unavailable, "locked": coracle.TransactionConflict} {
		// The node's delay outlasts the call, so that no attempt is cut short.
		abort := fault(codes.Aborted, "TRANSACTION_ABORTED", coracle.NotApplied, "cause", cause)
		abort.RetryAfterMs = uint64(time.Hour.Milliseconds())
		kv := startScripted(t, distant("default"), abort, abort).connect(t, patient)
		fails(t, errorOf(kv.Put(ctx, "k", nil)), kind)

		// Two more runs of this length do not fit, so there is no second commit.
		limited, cancel := context.WithTimeout(ctx, 5*time.Second)
		defer cancel()
		runs := 0
		err := kv.Transact(limited, func(tx *coracle.Tx) error {
			runs++
			time.Sleep(1700 * time.Millisecond)
			tx.Put("k", nil)
			return nil
		})
		fails(t, err, kind)
		equal(t, []any{runs, err.(*coracle.Error).Outcome}, []any{1, coracle.NotApplied})
	}
}

func TestTheBudgetEndsRetriesButNoWriteInDoubt(t *testing.T) {
	t.Parallel()
	overloaded := fault(codes.ResourceExhausted, "OVERLOADED", coracle.NotApplied)
	node := startScripted(t, distant("default"), overloaded)
	node.set(func() { node.repeats = true })
	kv := node.connect(t, patient)
	began := time.Now()
	together(1000, func(int) {
		if _, err := kv.Put(ctx, "k", nil); !errors.Is(err, coracle.Overloaded) {
			t.Error(err)
		}
	})
	if retries := len(node.seen()) - 1000; retries < 500 || retries > 700+int(10*time.Since(began).Seconds()) {
		t.Errorf("1,000 calls made %d retries", retries)
	}
	for _, free := range []*v1.PipelineError{
		fault(codes.DeadlineExceeded, "OUTCOME_UNKNOWN", coracle.Unknown),
		fault(codes.ResourceExhausted, "KEY_LOCKED", coracle.NotApplied),
		fault(codes.ResourceExhausted, "RATE_LIMITED", coracle.NotApplied),
		fault(codes.ResourceExhausted, "OVERLOADED", coracle.Unknown),
	} {
		node.set(func() { node.script, node.repeats = slices.Repeat([]*v1.PipelineError{free}, 200), false })
		together(200, func(int) {
			if _, err := kv.Put(ctx, "k", nil); err != nil {
				t.Error(err)
			}
		})
	}
}

func TestTheBudgetEndsNoScanAndNoWatch(t *testing.T) {
	t.Parallel()
	node, overloaded := startScripted(t, distant("default")), status.Error(codes.ResourceExhausted, "overloaded")
	var scans, watches atomic.Uint64
	node.set(func() { // Every other stream has one part, and all end with the error.
		node.scan = func(stream v1.KvService_ScanServer) error {
			if number := scans.Add(1); number%2 == 0 {
				_ = stream.Send(&v1.ScanResponse{ResumeToken: []byte("k"), Done: number != 4})
			}
			return overloaded
		}
		node.watch = func(stream v1.FeedService_WatchServer) error {
			if number := watches.Add(1); number%2 == 0 {
				_ = stream.Send(&v1.WatchResponse{ResolvedVersion: number})
			}
			return overloaded
		}
	})
	scan := func(kv *coracle.Client) (err error) {
		for _, err = range kv.Pages(ctx, coracle.All()) {
			kv.Exhaust()
		}
		return err
	}
	watch := func(kv *coracle.Client, until coracle.Version) {
		for event, err := range kv.Watch(ctx, coracle.All(), coracle.WatchOptions{}) {
			if check(err); event.Resolved == until {
				return
			}
		}
	}
	scanner, watcher := node.connect(t, patient), node.connect(t, patient)
	_, _, err := scanner.List(ctx, coracle.All(), 1, "")
	watch(watcher, 2)
	equal(t, []any{err, scanner.Spent(), watcher.Spent()}, []any{nil, 1, 1})
	equal(t, []any{scan(scanner), scans.Load()}, []any{nil, 6})
	equal(t, []any{scan(scanner), scans.Load()}, []any{nil, 8}) // Not even at its first page.
	watcher.Exhaust()
	watch(watcher, 6)
}

func TestRefusedWatchesLeaveTokensForOtherCalls(t *testing.T) {
	t.Parallel()
	overloaded := fault(codes.ResourceExhausted, "OVERLOADED", coracle.NotApplied)
	node := startScripted(t, distant("default"), overloaded, overloaded, overloaded)
	var refusals atomic.Uint64
	node.set(func() {
		node.watch = func(v1.FeedService_WatchServer) error {
			refusals.Add(1)
			return status.Error(codes.ResourceExhausted, "overloaded")
		}
	})
	kv := node.connect(t, patient)
	watching, cancel := context.WithCancel(ctx)
	defer cancel()
	go together(200, func(int) {
		for range kv.Watch(watching, coracle.All(), coracle.WatchOptions{}) {
		}
	})
	eventually(t, "more refusals than tokens", func() bool { return refusals.Load() > 800 })
	if spent := kv.Spent(); spent == 0 || spent > 250 {
		t.Errorf("the watches have taken %v tokens", spent)
	}
	must(kv.Put(ctx, "k", nil))
}

func TestACallThatMustWaitStaysWithTheLeader(t *testing.T) {
	limited := fault(codes.ResourceExhausted, "RATE_LIMITED", coracle.NotApplied)
	overloaded := fault(codes.ResourceExhausted, "OVERLOADED", coracle.NotApplied)
	aborted := fault(codes.Aborted, "TRANSACTION_ABORTED", coracle.NotApplied)
	noQuorum := fault(codes.Unavailable, "NO_QUORUM", coracle.NotApplied)
	shardMap := distant("default")
	shardMap.Shards = []*v1.Shard{{}, {Id: 1, LeaderNode: 1}}
	other := startScripted(t, &v1.ShardMap{ClusterId: "a"})
	leader := startScripted(t, shardMap, limited, overloaded, aborted, noQuorum)
	leader.set(func() {
		shardMap.Epoch, shardMap.Nodes = 2, append(shardMap.Nodes, &v1.Node{Id: 2, Address: other.address})
	})
	must(leader.connect(t, patient).Put(ctx, "k", nil))
	equal(t, []int{len(leader.seen()), len(other.seen())}, []int{4, 1})
}

func TestAQueueIsTheHomeOfABatch(t *testing.T) {
	node := startScripted(t, distant("default"), fault(codes.ResourceExhausted, "DISK_FULL", coracle.NotApplied))
	kv := node.connect(t, patient)
	kv.KnowQueue("queues", "mails")
	_, err := kv.Batch(ctx, coracle.Put("a", nil), coracle.Push("mails", nil))
	fails(t, err, coracle.DiskFull)
	equal(t, node.seen()[0].GetCommit().Items[0].Keyspace, "queues")
}

func TestOneNodeDoesNotDecideThatAKeyspaceIsMissing(t *testing.T) {
	missing := fault(codes.NotFound, "UNKNOWN_KEYSPACE", coracle.NotApplied)
	node := startScripted(t, distant("known"), missing, missing, missing, missing, missing)
	kv := node.connect(t, patient)
	_, err := kv.Keyspace("unknown").Put(ctx, "k", nil)
	fails(t, err, coracle.NotFound)
	equal(t, err.(*coracle.Error).Attempts, 2)
	must(kv.Keyspace("known").Put(ctx, "k", nil))
}

func TestAnAttemptThatIsCutShortKeepsTheEarlierCause(t *testing.T) {
	t.Parallel()
	noQuorum := fault(codes.Unavailable, "NO_QUORUM", coracle.NotApplied)
	node := startScripted(t, distant("default"), noQuorum, silence)
	limited, cancel := context.WithTimeout(ctx, 3*time.Second)
	defer cancel()
	_, err := node.connect(t, patient).Put(limited, "k", nil)
	e := err.(*coracle.Error)
	equal(t, []any{e.Reason, e.Outcome}, []any{"NO_QUORUM", coracle.Unknown})
}

// The node has no WatchMap, so a busy client surveys it once a second.
func TestAnIdleClientWaitsBeforeItLooksForAMap(t *testing.T) {
	t.Parallel()
	node := startScripted(t, &v1.ShardMap{ClusterId: "a", ServerTimeMs: 2e9})
	const clients = 20
	var all []*coracle.Client
	for range clients {
		all = append(all, node.connect(t, patient))
	}
	asked := func() (count int) {
		node.set(func() { count, node.asked = node.asked, 0 })
		return count
	}
	eventually(t, "a quiet time", func() bool {
		asked()
		time.Sleep(2 * time.Second)
		return asked() < clients/2
	})
	node.set(func() { node.shardMap = &v1.ShardMap{ClusterId: "a", Nodes: node.shardMap.Nodes, ServerTimeMs: 1} })
	// A call ends the wait. Otherwise half of the clients would take over 10 s.
	began := time.Now()
	eventually(t, "the new map", func() bool {
		together(clients, func(i int) { must(all[i].Put(ctx, "k", nil)) })
		return !slices.ContainsFunc(all, func(kv *coracle.Client) bool { return kv.NowMs() > 1e9 })
	})
	equal(t, time.Since(began) < 10*time.Second, true)
}

func TestAWatchResumesWithItsArcsAfterABreakOrAStall(t *testing.T) {
	node, requests := startScripted(t, &v1.ShardMap{ClusterId: "a"}), make(chan *v1.WatchRequest, 100)
	node.set(func() {
		node.watch = func(stream v1.FeedService_WatchServer) error {
			request, err := stream.Recv()
			requests <- request
			if request.GetAfterVersion() == 0 {
				arcs := []*v1.ArcVersion{{Start: 10, End: 20, Version: 900}, {Start: 30, Version: 800}}
				return stream.Send(&v1.WatchResponse{ResolvedVersion: 5, Arcs: arcs})
			}
			stalled := &v1.WatchResponse{ResolvedVersion: 850, Arcs: []*v1.ArcVersion{{Start: 15, End: 25, Version: 950}}}
			for ; err == nil; time.Sleep(10 * time.Millisecond) {
				err = stream.Send(stalled)
			}
			return err
		}
	})
	kv := node.connect(t, patient)
	kv.SetWatchStall(100 * time.Millisecond)
	go func() {
		for range kv.Watch(ctx, coracle.All(), coracle.WatchOptions{}) {
		}
	}()
	for _, want := range []string{
		"5: 0-10@0 10-20@900 20-30@0 30-0@800", "850: 0-10@0 10-15@900 15-25@950 25-0@0",
	} {
		eventually(t, want, func() bool {
			select {
			case request := <-requests:
				text := fmt.Sprint(request.GetAfterVersion(), ":")
				for _, arc := range request.GetArcs() {
					text += fmt.Sprintf(" %d-%d@%d", arc.Start, arc.End, arc.Version)
				}
				return text == want
			default:
				return false
			}
		})
	}
}

func TestAWatchWaitsOutOutagesButNotForItsFirstStream(t *testing.T) {
	t.Parallel()
	node := startScripted(t, distant("default"))
	serve := func(resolved uint64, end error) {
		node.set(func() {
			node.watch = func(stream v1.FeedService_WatchServer) error {
				if resolved != 0 {
					_ = stream.Send(&v1.WatchResponse{ResolvedVersion: resolved})
				}
				return end
			}
		})
	}
	info := &errdetails.ErrorInfo{Domain: "coracle", Reason: "OVERLOADED", Metadata: map[string]string{"limit": "WATCHES_MAX"}}
	full := must(status.New(codes.ResourceExhausted, "full").WithDetails(info)).Err()
	limited, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	watch := node.connect(t, coracle.Config{Timeout: time.Second}).Watch(limited, coracle.All(), coracle.WatchOptions{})
	serve(0, full)
	for _, err := range watch {
		fails(t, err, coracle.Overloaded)
	}
	check(limited.Err())
	serve(0, status.Error(codes.Unavailable, "no quorum"))
	time.AfterFunc(1500*time.Millisecond, func() { serve(1, full) })
	for event, err := range watch {
		if check(err); event.Resolved == 2 {
			break
		}
		serve(0, full)
		time.AfterFunc(1500*time.Millisecond, func() { serve(2, full) })
	}
}

func TestWatchesBeyondTheLimitOfAGatewayGetAnotherConnection(t *testing.T) {
	t.Parallel()
	node := startScripted(t, &v1.ShardMap{ClusterId: "a"})
	node.set(func() {
		node.watch = func(stream v1.FeedService_WatchServer) error {
			err := stream.Send(&v1.WatchResponse{ResolvedVersion: 1})
			<-stream.Context().Done()
			return err
		}
	})
	kv := node.connect(t, patient)
	must(kv.Put(ctx, "k", nil))
	watching, cancel := context.WithCancel(ctx)
	defer cancel()
	var open atomic.Int64
	for range streamsMax + 5 {
		go func() {
			for range kv.Watch(watching, coracle.All(), coracle.WatchOptions{}) {
				open.Add(1)
				<-watching.Done()
			}
		}()
	}
	// The writes keep the first connection from being replaced as silent.
	eventually(t, "all watches", func() bool {
		must(kv.Put(ctx, "k", nil))
		return open.Load() == streamsMax+5
	})
}

func TestAWriteWhoseComparedValueIsGoneComparesAgain(t *testing.T) {
	node, answers := startScripted(t, distant("default")), 0
	node.set(func() {
		node.answer = func(_ *v1.PipelineRequest, response *v1.PipelineResponse) {
			answers++
			result := &v1.OperationResult{ConditionFailed: true, Current: &v1.Entry{Version: 3}}
			if result.ValueLeftOut = answers == 1; !result.ValueLeftOut {
				result.Current.Value = []byte("taken")
			}
			response.GetWrite().Applied, response.GetWrite().Results[0] = false, result
		}
	})
	result, err := node.connect(t, patient).Put(ctx, "k", nil, coracle.IfAbsent())
	fails(t, err, coracle.ConditionFailed)
	equal(t, result.Current, &coracle.Entry{Key: "k", Value: []byte("taken"), Version: 3})
}

// The leader's clock is far ahead of the client's estimate, and a key is deleted at that time.
func TestTheNextRunReadsAfterTheDeletionThatEndedTheLast(t *testing.T) {
	const deletedAt = 1 << 60
	shardMap := distant("other") // Without its keyspace, a batch goes as one entity.
	shardMap.ServerTimeMs = 1
	node := startScripted(t, shardMap)
	node.set(func() {
		node.answer = func(request *v1.PipelineRequest, response *v1.PipelineResponse) {
			if get := request.GetBatchGet(); get == nil {
				write := response.GetWrite()
				write.Applied, write.Results = false, []*v1.OperationResult{{ConditionFailed: true}, {}}
			} else if since := get.Read.UnchangedSince; since != 0 && since < deletedAt {
				changed := fault(codes.Aborted, "TRANSACTION_ABORTED", coracle.NotApplied, "version", fmt.Sprint(deletedAt))
				response.Result = &v1.PipelineResponse_Error{Error: changed}
			} else {
				items := []*v1.BatchGetItem{{}, {}}
				if get.Read.AtVersion < deletedAt {
					items[0].Entry = &v1.Entry{Version: 1}
				}
				response.Result = &v1.PipelineResponse_BatchGet{BatchGet: &v1.BatchGetResponse{Items: items}}
			}
		}
	})
	kv, runs := node.connect(t, patient), 0
	check(kv.Transact(ctx, func(tx *coracle.Tx) error {
		entries := must(tx.MultiGet([]string{"a/1", "a/2"}))
		if runs++; entries[0] != nil {
			equal(t, runs, 1)
			tx.Delete("a/1")
		}
		return nil
	}))
	equal(t, runs, 2)
}

func TestACanceledCallCostsNoToken(t *testing.T) {
	node := startScripted(t, distant("default"))
	kv := node.connect(t, patient)
	must(kv.Put(ctx, "k", nil))
	node.set(func() { node.script = []*v1.PipelineError{silence} })
	canceled, cancel := context.WithCancel(ctx)
	time.AfterFunc(50*time.Millisecond, cancel)
	fails(t, errorOf(kv.Put(canceled, "k", nil)), context.Canceled)
	equal(t, kv.Spent(), 0)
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

func TestAClientDoesNotGuessBetweenClusters(t *testing.T) {
	t.Parallel()
	silent := must(net.Listen("tcp", "127.0.0.1:0"))
	defer silent.Close()
	// Its map names no seed, so the client waits longer for each.
	start := func(shardMap *v1.ShardMap) *scripted {
		node := startScripted(t, shardMap)
		node.set(func() { shardMap.Nodes = nil })
		return node
	}
	old, empty := start(&v1.ShardMap{ClusterId: "old"}), start(&v1.ShardMap{})
	seeds := old.address + "," + empty.address + "," + silent.Addr().String() + ","
	_, err := coracle.Connect(ctx, seeds+start(&v1.ShardMap{ClusterId: "new"}).address)
	fails(t, err, coracle.InvalidArgument)

	successor := start(&v1.ShardMap{ClusterId: "new", Continues: "old"})
	kv := must(coracle.Connect(ctx, old.address+","+empty.address+","+successor.address))
	defer kv.Close()
	must(kv.Put(ctx, "k", nil))
	equal(t, []int{len(old.seen()), len(successor.seen())}, []int{0, 1})
}

func TestAClientThatMayBeACopyDrawsItsOwnID(t *testing.T) {
	tooOld := fault(codes.FailedPrecondition, "RETRY_WINDOW_PASSED", coracle.Unknown)
	node := startScripted(t, distant("default"), tooOld)
	kv := node.connect(t, patient)
	for _, suspension := range []time.Duration{0, time.Hour, 0} {
		must(kv.Increment(ctx, "n", 1))
		kv.Suspend(suspension)
	}
	var isNew []bool
	var last uint64
	for _, request := range node.seen() {
		id := request.GetWrite().RequestId
		isNew, last = append(isNew, id.Client != last), id.Client
		equal(t, id.Sequence > 2, true) // Copies that notice nothing differ by their random steps.
	}
	equal(t, isNew, []bool{true, true, false, true})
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

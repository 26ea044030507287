// Checks queues and their workers.

package coracle_test

import (
	"context"
	"errors"
	"fmt"
	"math"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"coracle"
	"coracle/coracletest"
	v1 "coracle/v1"
)

// site is where the queue of a test lives. Its client has the keyspace "queues".
type site struct {
	name string
	kv   *coracle.Client
	node *coracletest.Node
}

func (s site) keys(state string) []string {
	entries, _, err := s.kv.List(ctx, coracle.Prefix(s.name+"/"+state+"/"), 1000, "")
	check(err)
	return keysOf(entries)
}

// start runs a worker, and returns what stops it and where its result arrives.
func start(
	queue *coracle.Queue, options coracle.WorkOptions, handle func(context.Context, *coracle.Task) error,
) (func(), chan error) {
	stopping, stop := context.WithCancel(ctx)
	result := make(chan error, 1)
	go func() { result <- queue.Work(stopping, options, handle) }()
	return stop, result
}

func receive[T any](t *testing.T, from chan T) T {
	t.Helper()
	eventually(t, "a message", func() bool { return len(from) > 0 })
	return <-from
}

func TestQueues(t *testing.T) {
	node := coracletest.StartNode(t)
	node.Run("init", "--nodes", "1", "--shards", "2")
	for name, test := range map[string]func(*testing.T, *coracle.Queue, site){
		"life": testALife, "order": testOrder, "rivals": testRivalWorkers, "settings": testOddSettings,
		"stop": testAStop, "bad": testBadTasks, "long": testLongWork, "loss": testALostLease,
		"missing": testAMissingQueue,
	} {
		t.Run(name, func(t *testing.T) {
			kv := node.Connect(patient)
			queue := kv.Queue(name)
			check(queue.Create(ctx))
			test(t, queue, site{name, kv.Keyspace("queues"), node})
		})
	}
}

// The command line reads the keys with the Rust client.
func testALife(t *testing.T, queue *coracle.Queue, on site) {
	queue.Retries.Attempts, queue.VisibilityTimeout = 3, 200*time.Millisecond
	equal(t, must(queue.TryTake(ctx)) == nil, true)
	id := must(queue.PushAfter(ctx, []byte("hello"), 100*time.Millisecond))
	lost, again := must(queue.Take(ctx)), must(queue.Take(ctx))
	equal(t, []any{again.ID, string(again.Body), again.Attempt}, []any{id, "hello", 2})
	fails(t, lost.Done(ctx), coracle.ConditionFailed)
	check(again.Extend(ctx, time.Minute))
	equal(t, must(queue.TryTake(ctx)) == nil, true)
	check(again.Fail(ctx))
	check(must(queue.Take(ctx)).Release(ctx, 0))
	check(must(queue.Take(ctx)).FailWith(ctx, "no paper"))
	dead := on.node.Run("queue", "dead", on.name, "-o", "json")
	equal(t, strings.Contains(dead, id) && strings.Contains(dead, "hello") && strings.Contains(dead, "no paper"), true)
	on.node.Run("queue", "retry", on.name, id)
	task := must(queue.Take(ctx))
	equal(t, []any{task.ID, task.Attempt}, []any{id, 1})
	check(task.Done(ctx))
}

func testAMissingQueue(t *testing.T, _ *coracle.Queue, on site) {
	name := on.name + "-other"
	fails(t, errorOf(on.kv.Queue(name).Push(ctx, nil)), coracle.NotFound)
	fails(t, on.kv.Queue(name).Work(ctx, coracle.WorkOptions{Drain: true}, nil), coracle.NotFound)
	fails(t, errorOf(on.kv.Batch(ctx, coracle.Put(name+"/x", nil), coracle.Push(name, nil))), coracle.NotFound)
	equal(t, must(on.kv.Get(ctx, name+"/x")) == nil, true)
	must(on.kv.Put(ctx, fmt.Sprintf("%s/due/%016d/%032d", name, 1, 1), nil))
	must(on.kv.Queue(name).Push(ctx, nil))
	equal(t, must(on.kv.Get(ctx, name+"/created")) != nil, true)
}

func testOrder(t *testing.T, queue *coracle.Queue, on site) {
	must(on.kv.Put(ctx, on.name+"/due/0", nil)) // No task, and no obstacle.
	var pushed, seen []string
	for range 10 {
		var ops []coracle.Op
		for range 5 {
			pushed = append(pushed, fmt.Sprint(len(pushed)))
			ops = append(ops, coracle.Push(on.name, []byte(pushed[len(pushed)-1])))
		}
		must(on.kv.Batch(ctx, ops...))
		on.kv.StepBack(200 * time.Millisecond)
	}
	check(queue.Work(ctx, coracle.WorkOptions{Drain: true}, func(_ context.Context, task *coracle.Task) error {
		seen = append(seen, string(task.Body))
		return nil
	}))
	equal(t, seen, pushed)
	equal(t, len(on.keys("due")), 1)
}

func testRivalWorkers(t *testing.T, queue *coracle.Queue, on site) {
	const tasks, workers, concurrency = 120, 3, 4
	must(on.kv.Batch(ctx, slices.Repeat([]coracle.Op{coracle.Push(on.name, nil)}, tasks)...))
	var handled atomic.Int64
	together(workers, func(int) {
		var running atomic.Int64
		options := coracle.WorkOptions{Concurrency: concurrency, Drain: true}
		check(queue.Work(ctx, options, func(context.Context, *coracle.Task) error {
			defer running.Add(-1)
			if handled.Add(1); running.Add(1) > concurrency {
				t.Error("too many handlers run")
			}
			time.Sleep(10 * time.Millisecond)
			return nil
		}))
	})
	equal(t, []any{handled.Load(), on.keys("due")}, []any{tasks, "[]"})
}

// Nodes would refuse these settings, or take 0 for a default.
func testOddSettings(t *testing.T, queue *coracle.Queue, on site) {
	queue.Retries = coracle.Retries{Attempts: math.MaxUint32, BackoffMin: 72 * time.Hour, BackoffMax: 48 * time.Hour}
	must(queue.Push(ctx, nil))
	check(must(queue.Take(ctx)).Extend(ctx, 0))
	soon, cancel := context.WithTimeout(ctx, 15*time.Second)
	defer cancel()
	check(must(queue.Take(soon)).Fail(ctx))
	equal(t, on.keys("due")[0] > fmt.Sprintf("%s/due/%016d", on.name, time.Now().Add(47*time.Hour).UnixMilli()), true)
	fails(t, queue.Work(ctx, coracle.WorkOptions{TimeLimit: 60}, nil), coracle.InvalidArgument)
	fails(t, on.kv.Queue("No").Work(ctx, coracle.WorkOptions{}, nil), coracle.InvalidArgument)
}

func testAStop(t *testing.T, queue *coracle.Queue, on site) {
	began, release := make(chan context.Context, 2), make(chan struct{})
	stop, result := start(queue, coracle.WorkOptions{Concurrency: 2}, func(ctx context.Context, _ *coracle.Task) error {
		began <- ctx
		<-release
		return nil
	})
	must(queue.Push(ctx, nil))
	handling := receive(t, began)
	stop()
	time.Sleep(500 * time.Millisecond) // A worker that does not wait for its handler returns meanwhile.
	equal(t, []any{len(result), handling.Err()}, []any{0, nil})
	later := must(queue.Push(ctx, nil))
	close(release)
	check(receive(t, result))
	task := must(queue.TryTake(ctx))
	equal(t, []any{task.ID, task.Attempt, len(on.keys("due"))}, []any{later, 1, 1})
}

func testBadTasks(t *testing.T, queue *coracle.Queue, on site) {
	queue.Retries.Attempts = 1
	for _, body := range []string{"error", "panic", "exit", "hang", "later", "good"} {
		must(queue.Push(ctx, []byte(body)))
	}
	var all sync.Map
	options := coracle.WorkOptions{TimeLimit: 2 * time.Second, Drain: true}
	check(queue.Work(ctx, options, func(ctx context.Context, task *coracle.Task) error {
		all.Store(string(task.Body), ctx)
		switch string(task.Body) {
		case "error":
			return errors.New("bad")
		case "panic":
			panic("bad")
		case "exit":
			runtime.Goexit()
		case "hang":
			select {}
		case "later":
			return task.RetryAfter(ctx, time.Hour)
		}
		return nil
	}))
	hanging, _ := all.Load("hang")
	fails(t, hanging.(context.Context).Err(), context.DeadlineExceeded)
	equal(t, []int{len(on.keys("dead")), len(on.keys("due"))}, []int{5, 0})
}

func testLongWork(t *testing.T, queue *coracle.Queue, on site) {
	queue.VisibilityTimeout = 3 * time.Second
	must(queue.Push(ctx, nil))
	check(queue.Work(ctx, coracle.WorkOptions{Drain: true}, func(context.Context, *coracle.Task) error {
		soon, cancel := context.WithTimeout(ctx, 4*time.Second)
		defer cancel()
		if task, err := queue.Take(soon); !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("a rival got %v, %v", task, err)
		}
		return nil
	}))
	equal(t, on.keys("due"), "[]")
}

func testALostLease(t *testing.T, queue *coracle.Queue, on site) {
	queue.VisibilityTimeout = time.Second
	must(queue.Push(ctx, nil))
	causes := make(chan error, 1)
	_, result := start(queue, coracle.WorkOptions{Drain: true}, func(ctx context.Context, _ *coracle.Task) error {
		for ctx.Err() == nil {
			_, _ = on.kv.DeleteRange(ctx, coracle.Prefix(on.name+"/due/"))
			time.Sleep(20 * time.Millisecond)
		}
		causes <- context.Cause(ctx)
		return nil
	})
	fails(t, receive(t, causes), coracle.ConditionFailed)
	check(receive(t, result))
}

// The stop comes while the answer to a take is lost. The retry gets the same task.
func TestAStopDropsNoTake(t *testing.T) {
	node := coracletest.StartNode(t)
	node.Run("init", "--nodes", "1", "--shards", "1")
	link, direct := startRelay(t, node.Address), site{name: "q", kv: node.Connect(patient).Keyspace("queues")}
	queue := node.Connect(link.config(patient)).Queue("q")
	check(queue.Create(ctx))
	must(queue.Push(ctx, nil))
	pushed, attempts := direct.keys("due")[0], make(chan uint32, 1)
	link.isShut.Store(true)
	link.loseAnswers()
	stop, result := start(queue, coracle.WorkOptions{}, func(_ context.Context, task *coracle.Task) error {
		attempts <- task.Attempt
		return nil
	})
	eventually(t, "the take", func() bool { return direct.keys("due")[0] != pushed })
	stop()
	link.mend()
	check(receive(t, result))
	equal(t, []any{receive(t, attempts), direct.keys("due")}, []any{1, "[]"})
}

// startQueueNode starts a scripted node on which no task is ever due.
func startQueueNode(t *testing.T, script ...*v1.PipelineError) *scripted {
	shardMap := &v1.ShardMap{ClusterId: "a", ActiveVersion: 6, Keyspaces: []*v1.Keyspace{{Name: "queues"}}}
	shardMap.Shards = []*v1.Shard{{}, {Id: 1, LeaderNode: 1, LeaderTerm: 1}}
	return startScripted(t, shardMap, script...)
}

func TestAWaitFollowsTheLeaderAndBlamesNoNode(t *testing.T) {
	old, next := startQueueNode(t), startQueueNode(t)
	kv := old.connect(t, patient)
	stop, result := start(kv.Queue("q"), coracle.WorkOptions{Concurrency: 8}, nil)
	eventually(t, "the wait", func() bool { return old.waits.Load() == 1 })
	takes := len(old.seen())
	time.Sleep(2 * time.Second) // Twice the limit of an attempt.
	equal(t, []any{kv.Avoids(old.address), len(old.seen()), old.waits.Load()}, []any{false, takes, 1})

	moved := proto.Clone(old.shardMap).(*v1.ShardMap)
	moved.Epoch, moved.Nodes = 1, append(moved.Nodes, &v1.Node{Id: 2, Address: next.address})
	moved.Shards[1].LeaderNode, moved.Shards[1].LeaderTerm = 2, 2
	check(kv.Install(moved))
	eventually(t, "the wait's move", func() bool { return old.waits.Load() == 0 && next.waits.Load() == 1 })
	stop()
	check(receive(t, result))
	equal(t, len(next.seen()), 0) // A wait that timed out would have been followed by a take.
}

func TestACanceledTakeEndsAtOnceUnlessItIsInDoubt(t *testing.T) {
	node := startQueueNode(t, &v1.PipelineError{
		Code: 14, Reason: "NO_QUORUM", Metadata: map[string]string{"outcome": "not_applied"},
	})
	node.set(func() { node.repeats = true })
	queue, result := node.connect(t, patient).Queue("q"), make(chan error, 1)
	taking, cancel := context.WithCancel(ctx)
	go func() { result <- errorOf(queue.Take(taking)) }()
	eventually(t, "the take", func() bool { return len(node.seen()) > 0 })
	began := time.Now()
	cancel()
	fails(t, receive(t, result), context.Canceled)
	equal(t, time.Since(began) < 10*time.Second, true)
}

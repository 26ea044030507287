// Checks the client against real nodes. `coracle-jepsen clients` has the conformance list.

package coracle_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"iter"
	"net/http"
	"regexp"
	"runtime"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"coracle"
	"coracle/coracletest"
)

var ctx = context.Background()

// patient outlasts the pauses of a busy machine.
var patient = coracle.Config{Timeout: time.Minute}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func equal(t *testing.T, got, want any) {
	t.Helper()
	if fmt.Sprint(got) != fmt.Sprint(want) {
		t.Fatalf("got %v, want %v", got, want)
	}
}

func fails(t *testing.T, err, want error) {
	t.Helper()
	if !errors.Is(err, want) {
		t.Fatalf("got %v, want %v", err, want)
	}
}

func says(t *testing.T, err error, kind coracle.Kind, advice string) {
	t.Helper()
	if !errors.Is(err, kind) || !strings.Contains(err.Error(), advice) {
		t.Errorf("got %v, want %v with %q", err, kind, advice)
	}
}

func errorOf[T any](_ T, err error) error { return err }

func keysOf(entries []*coracle.Entry) (keys []string) {
	for _, entry := range entries {
		keys = append(keys, entry.Key)
	}
	return keys
}

// eventually polls until the condition holds.
func eventually(t *testing.T, what string, holds func() bool) {
	t.Helper()
	for began := time.Now(); !holds(); time.Sleep(20 * time.Millisecond) {
		if time.Since(began) > time.Minute {
			t.Fatalf("waited in vain for %s", what)
		}
	}
}

// together runs work on several goroutines, and waits for them.
func together(count int, work func(i int)) {
	var all sync.WaitGroup
	for i := range count {
		all.Add(1)
		go func() {
			defer all.Done()
			work(i)
		}()
	}
	all.Wait()
}

// The parts run in any order. Each has its own keyspace, and must use queues of its own.
func TestOneNode(t *testing.T) {
	node := coracletest.StartNode(t)
	node.Run("init", "--nodes", "1", "--shards", "4")
	client := node.Connect(patient)
	for name, test := range map[string]func(*testing.T, *coracle.Client, *coracletest.Node){
		"list": testList, "small": testSmallOperations, "watch": testWatch, "lock": testLock,
		"loss": testALostLockIsLogged, "election": testElection, "subscription": testSubscription,
		"batch": testBatch, "transfers": testTransfers, "conflicts": testConflicts, "ranges": testRanges,
		"multi-get": testMultiGetInATransaction, "mistakes": testMistakes, "one-read": testAConditionRestsOnOneRead,
		"goroutines": testGoroutinesInATransaction, "rivals": testRivalsTakeTurns, "push": testAPushInABatch,
		"waiters": testWaitersTakeTurns, "suspension": testSuspension, "streams": testManyWatches,
		"relay": testFaultyConnections, "cache": testCachedReads,
		"starvation": testNoRivalStarves, "silent-cache": testACacheWithoutAnswers, "small-cache": testASmallCache,
		"rate": testARateLimit, "sums": testSumsInATransaction, "bounds": testBoundsInATransaction,
		"indexes": testIndexes, "appends": testAppends, "expiries": testAbsoluteExpiries,
	} {
		t.Run(name, func(t *testing.T) {
			defer func() {
				if problem := recover(); problem != nil {
					t.Fatal(problem)
				}
			}()
			test(t, must(client.CreateKeyspace(ctx, name, coracle.KeyspaceOptions{Delimiter: '/'})), node)
		})
	}
}

func testList(t *testing.T, kv *coracle.Client, _ *coracletest.Node) {
	for _, key := range []string{"a", "b", "c", "d"} {
		must(kv.Put(ctx, key, nil))
	}
	list := func(cursor string, options ...coracle.ReadOption) string {
		entries, next, err := kv.List(ctx, coracle.All(), 2, cursor, options...)
		return fmt.Sprint(keysOf(entries), next, err)
	}
	equal(t, list(""), "[a b]AQBi<nil>")
	equal(t, list("AQBi"), "[c d]<nil>")
	equal(t, list("", coracle.Reverse()), "[d c]AQFj<nil>")
	equal(t, list("AQFj", coracle.Reverse()), "[b a]<nil>")
	equal(t, strings.Contains(list("AQFj"), "other direction"), true)
	fails(t, errorOf(kv.DeleteRange(ctx, coracle.Prefix(""))), coracle.InvalidArgument)
	equal(t, must(kv.DeleteRange(ctx, coracle.All())).Keys, 4)

	longest := "e" + strings.Repeat("\xff", 4095)
	must(kv.Put(ctx, longest, nil))
	must(kv.Put(ctx, "f", nil))
	_, cursor, err := kv.List(ctx, coracle.Range{Start: "e"}, 1, "")
	check(err)
	equal(t, list(cursor), "[f]<nil>")
}

func testSmallOperations(t *testing.T, kv *coracle.Client, _ *coracletest.Node) {
	expiry := func() time.Time { return must(kv.Get(ctx, "k")).ExpiresAt }
	fails(t, errorOf(kv.Delete(ctx, "k", coracle.TTL(time.Hour))), coracle.InvalidArgument)
	fails(t, errorOf(kv.Touch(ctx, "k", time.Hour)), coracle.ConditionFailed)
	fails(t, errorOf(kv.Put(ctx, "k", nil, coracle.IfPresent())), coracle.ConditionFailed)
	must(kv.Put(ctx, "k", []byte("1")))
	end := must(kv.Touch(ctx, "k", time.Hour)).Version.Time().Add(time.Hour)
	equal(t, expiry(), end)
	replaced := must(kv.Put(ctx, "k", []byte("2"), coracle.KeepTTL(), coracle.IfPresent(), coracle.Replaced()))
	equal(t, string(replaced.Current.Value), "1")
	fails(t, errorOf(kv.Increment(ctx, "k", -3, coracle.AtLeast(0))), coracle.ConditionFailed)
	equal(t, must(kv.Increment(ctx, "k", -2, coracle.AtLeast(0))), 0)
	equal(t, expiry(), end)
	must(kv.Touch(ctx, "k", 0))
	equal(t, expiry().IsZero(), true)
	equal(t, string(must(kv.Delete(ctx, "k", coracle.Replaced())).Current.Value), "0")
	equal(t, must(kv.Delete(ctx, "k", coracle.Replaced())).Current == nil, true)
}

func testWatch(t *testing.T, kv *coracle.Client, _ *coracletest.Node) {
	must(kv.Put(ctx, "a/1", []byte("old")))
	before := must(kv.Snapshot(ctx))
	var seen []string
	for event, err := range kv.Watch(ctx, coracle.Prefix("a/"), coracle.WatchOptions{WithSnapshot: true, WithBefore: true}) {
		if check(err); event.Resolved == 0 {
			seen = append(seen, fmt.Sprint(event.Key, event.Entry != nil, event.Before != nil))
		} else if must(kv.Get(ctx, "b/1")) == nil {
			must(kv.Put(ctx, "b/1", nil))
			must(kv.Put(ctx, "a/2", nil))
			must(kv.Delete(ctx, "a/1"))
		}
		if len(seen) == 3 {
			break
		}
	}
	equal(t, seen, "[a/1true false a/2true false a/1false true]")
	equal(t, string(must(kv.Get(ctx, "a/1", coracle.At(before))).Value), "old")
	limited, cancel := context.WithCancel(ctx)
	defer cancel()
	var last error
	for _, last = range kv.Watch(limited, coracle.All(), coracle.WatchOptions{}) {
		cancel()
	}
	fails(t, last, context.Canceled)
}

func testLock(t *testing.T, kv *coracle.Client, _ *coracletest.Node) {
	first := must(kv.Lock(ctx, "a/lock", 9*time.Second))
	equal(t, regexp.MustCompile(`^[0-9a-f]{32}:$`).Match(must(kv.Get(ctx, "a/lock")).Value), true)
	equal(t, must(kv.TryLock(ctx, "a/lock", time.Minute)) == nil, true)
	limited, cancel := context.WithTimeout(ctx, 100*time.Millisecond)
	defer cancel()
	fails(t, errorOf(kv.Lock(limited, "a/lock", time.Minute)), context.DeadlineExceeded)
	for must(kv.Get(ctx, "a/lock")).Version == first.Token() {
		time.Sleep(100 * time.Millisecond)
	}
	must(kv.Batch(ctx, first.Guard(), coracle.Put("a/k", nil)))
	time.AfterFunc(100*time.Millisecond, func() { must(kv.Delete(ctx, "a/lock")) })
	second := must(kv.Lock(ctx, "a/lock", time.Minute))
	equal(t, second.Token() > first.Token(), true)
	fails(t, errorOf(kv.Batch(ctx, first.Guard(), coracle.Put("a/k", nil))), coracle.ConditionFailed)
	<-first.Context().Done()
	fails(t, first.Release(ctx), coracle.ConditionFailed)
	check(second.Release(ctx))
}

func testElection(t *testing.T, kv *coracle.Client, _ *coracletest.Node) {
	var seen []string
	var lock *coracle.Lock
	for leader, err := range kv.Observe(ctx, "e") {
		check(err)
		if seen = append(seen, string(leader)); len(seen) == 3 {
			break
		} else if leader == nil {
			lock = must(kv.Campaign(ctx, "e", []byte("n1:80"), time.Minute))
		} else {
			equal(t, must(kv.Leader(ctx, "e")), leader)
			check(lock.Release(ctx))
		}
	}
	equal(t, seen, []string{"", "n1:80", ""})
}

func testSubscription(t *testing.T, kv *coracle.Client, node *coracletest.Node) {
	options := coracle.SubscriptionOptions{Prefix: "order/", WithSnapshot: true}
	equal(t, must(kv.CreateSubscription(ctx, "mailer", options)), true)
	equal(t, must(kv.CreateSubscription(ctx, "mailer", options)), false)
	for _, other := range []coracle.SubscriptionOptions{
		{}, {Prefix: "order/", WithBefore: true}, {Prefix: "order/", Keep: 48 * time.Hour},
	} {
		fails(t, errorOf(kv.CreateSubscription(ctx, "mailer", other)), coracle.Conflict)
	}
	listed := node.Run("subscription", "ls", "-o", "json")
	equal(t, strings.Contains(strings.ReplaceAll(listed, " ", ""), `"attempts":null`), true)
	equal(t, strings.Contains(strings.ReplaceAll(listed, " ", ""), `"ackTimeoutMs":null`), true)
	equal(t, strings.Contains(listed, "mailer") && strings.Contains(listed, "order/"), true)
	must(kv.CreateSubscription(ctx, "limited", coracle.SubscriptionOptions{Retries: coracle.Retries{Attempts: 10}}))
	listed = node.Run("subscription", "ls", "-o", "json")
	equal(t, strings.Contains(strings.ReplaceAll(listed, " ", ""), `"attempts":10`), true)
}

func testBatch(t *testing.T, kv *coracle.Client, _ *coracletest.Node) {
	check(kv.Queue("mails").Create(ctx))
	ops := []coracle.Op{
		coracle.Push("mails", []byte("hi")), coracle.Increment("a/n", 2),
		coracle.Put("batch", nil, coracle.IfAbsent()).In("default"),
	}
	done := must(kv.Batch(ctx, ops...))
	equal(t, []any{done.Ops[1].Counter, must(kv.Keyspace("").Get(ctx, "batch")).Version}, []any{2, done.Version})
	refused, err := kv.Batch(ctx, ops...)
	fails(t, err, coracle.ConditionFailed)
	equal(t, refused.Ops[2].ConditionFailed, true)
	equal(t, must(kv.Queue("mails").TryTake(ctx)).Body, []byte("hi"))
	equal(t, must(kv.Queue("mails").TryTake(ctx)) == nil, true)
}

func balance(tx *coracle.Tx, account int) int {
	if entry, _ := tx.Get(fmt.Sprint(account, "/balance")); entry != nil {
		return must(strconv.Atoi(string(entry.Value)))
	}
	return 0
}

func testTransfers(t *testing.T, kv *coracle.Client, _ *coracletest.Node) {
	sums := make([]int, 6)
	together(len(sums), func(i int) {
		for range 3 {
			check(kv.Transact(ctx, func(tx *coracle.Tx) error {
				from, to := i%3, (i+1)%3
				tx.Put(fmt.Sprint(from, "/balance"), []byte(strconv.Itoa(balance(tx, from)-i)))
				tx.Put(fmt.Sprint(to, "/balance"), []byte(strconv.Itoa(balance(tx, to)+i)))
				return nil
			}))
		}
		check(kv.Transact(ctx, func(tx *coracle.Tx) error {
			sums[i] = balance(tx, 0) + balance(tx, 1) + balance(tx, 2)
			return nil
		}))
	})
	equal(t, sums, make([]int, 6))
	equal(t, string(must(kv.Get(ctx, "0/balance")).Value), 3*(2+5-3))
}

func testConflicts(t *testing.T, kv *coracle.Client, _ *coracletest.Node) {
	runs, poor := 0, errors.New("poor")
	check(kv.Transact(ctx, func(tx *coracle.Tx) error {
		sum := balance(tx, 1) + balance(tx, 2)
		if runs++; runs == 1 {
			must(kv.Increment(ctx, "2/balance", 5))
		}
		if sum == 0 {
			return poor // It rests on an old read, so the transaction runs again.
		}
		return nil
	}))
	equal(t, runs, 2)
	fails(t, kv.Transact(ctx, func(tx *coracle.Tx) error {
		tx.Put("1/balance", []byte("9"))
		return poor
	}), poor)
	fails(t, kv.Transact(ctx, func(tx *coracle.Tx) error {
		tx.Put("1/balance", []byte("9"))
		tx.Apply(coracle.Check("2/balance", coracle.IfAbsent()))
		return nil
	}), coracle.ConditionFailed)
	equal(t, must(kv.Get(ctx, "1/balance")) == nil, true)
}

func testMultiGetInATransaction(t *testing.T, kv *coracle.Client, _ *coracletest.Node) {
	must(kv.Put(ctx, "a/1", nil))
	var seen []string
	check(kv.Transact(ctx, func(tx *coracle.Tx) error {
		tx.Put("c/1", nil)
		entries, err := tx.MultiGet([]string{"a/1", "b/1", "c/1"})
		if err != nil {
			return err
		}
		if seen = append(seen, fmt.Sprint(entries[0] != nil, entries[1] != nil, entries[2] != nil)); len(seen) == 1 {
			must(kv.Put(ctx, "b/1", nil))
		}
		return nil
	}))
	equal(t, seen, "[true false true true true true]")
}

func testMistakes(t *testing.T, kv *coracle.Client, _ *coracletest.Node) {
	says(t, errorOf(kv.Put(ctx, "k", nil, coracle.TTL(3600))), coracle.InvalidArgument, "time.Second")
	says(t, errorOf(kv.Touch(ctx, "k", 3600)), coracle.InvalidArgument, "time.Second")
	says(t, errorOf(kv.Put(ctx, "k", nil, coracle.IfVersion(0))), coracle.ConditionFailed, "IfAbsent")
	says(t, errorOf(kv.Keyspace("nowhere").Get(ctx, "k")), coracle.NotFound, `no keyspace "nowhere"`)
}

func testRanges(t *testing.T, kv *coracle.Client, _ *coracletest.Node) {
	must(kv.Batch(ctx, coracle.Put("a/1", nil), coracle.Put("a/3", nil), coracle.Put("a/5", nil)))
	var seen [][]string
	check(kv.Transact(ctx, func(tx *coracle.Tx) error {
		tx.Delete("a/1")
		tx.Put("a/4", nil)
		entries, err := tx.Scan(coracle.Prefix("a/"), coracle.Limit(2))
		// The first key lies within the part that was read, and the second beyond it.
		must(kv.Put(ctx, []string{"a/2", "a/6"}[min(len(seen), 1)], nil))
		seen = append(seen, keysOf(entries))
		return err
	}))
	equal(t, seen, "[[a/3 a/4] [a/2 a/3]]")
}

func TestAnUnreadWatchHoldsLittleMemoryAndLeavesNoStream(t *testing.T) {
	node := coracletest.StartNode(t)
	node.Run("init", "--nodes", "1", "--shards", "2")
	awaitWatches := func(count int) {
		line := fmt.Sprintf("\ncoracle_watches %d\n", count)
		eventually(t, line, func() bool { return strings.Contains(page(node, "/metrics"), line) })
	}
	heap := func() int {
		var stats runtime.MemStats
		runtime.GC()
		runtime.ReadMemStats(&stats)
		return int(stats.HeapAlloc)
	}
	const count, size = 640, 100_000
	kv, keys := node.Connect(patient), map[string]bool{}
	next, stop := iter.Pull2(kv.Watch(ctx, coracle.All(), coracle.WatchOptions{}))
	defer stop()
	next()
	awaitWatches(1)
	before := heap()
	for number := range count {
		must(kv.Put(ctx, fmt.Sprint(number), make([]byte, size)))
	}
	if added := heap() - before; added > count*size/2 {
		t.Errorf("%d bytes were added", added)
	}
	for len(keys) < count {
		event, err, _ := next()
		if check(err); event.Resolved == 0 {
			keys[event.Key] = true
		}
	}
	stop()
	awaitWatches(0)
}

func BenchmarkGet(b *testing.B) {
	kv := coracletest.Start(b)
	must(kv.Put(ctx, "k", make([]byte, 100)))
	const pending = 256
	b.ResetTimer()
	together(pending, func(i int) {
		for ; i < b.N; i += pending {
			must(kv.Get(ctx, "k"))
		}
	})
}

func TestCountersWatchesAndQueuesSurviveACrash(t *testing.T) {
	first := coracletest.StartNode(t)
	coracletest.StartNode(t, "--join", first.PeerAddress)
	coracletest.StartNode(t, "--join", first.PeerAddress)
	first.Run("init", "--nodes", "3", "--shards", "3")
	kv := first.Connect(patient)
	queue, start := kv.Queue("work"), must(kv.Snapshot(ctx))
	check(queue.Create(ctx))
	const workers, rounds = 6, 20
	var calls atomic.Int64
	together(workers+1, func(i int) {
		if i == workers {
			seen := map[string]bool{}
			for event, err := range kv.Watch(ctx, coracle.All(), coracle.WatchOptions{After: start}) {
				if check(err); event.Entry != nil {
					seen[event.Key+"="+string(event.Entry.Value)] = true
				}
				if len(seen) == workers*rounds {
					return
				}
			}
		}
		for round := range rounds {
			if calls.Add(1) == workers*rounds/3 {
				first.Kill()
			}
			must(queue.Push(ctx, nil))
			if sum := must(kv.Increment(ctx, strconv.Itoa(i), 1)); sum != int64(round+1) {
				t.Errorf("increment %d gave %d", round+1, sum)
			}
			check(must(queue.Take(ctx)).Done(ctx))
		}
	})
	equal(t, must(kv.Queue("work").TryTake(ctx)) == nil, true)
}

// page returns a page of the node, or nothing while it is unavailable.
func page(node *coracletest.Node, path string) string {
	response := must(http.Get("http://" + node.HTTPAddress + path))
	defer response.Body.Close()
	if response.StatusCode != http.StatusOK {
		return ""
	}
	return string(must(io.ReadAll(response.Body)))
}

func TestAClientReadsFromTheReplicaInItsRegion(t *testing.T) {
	regions, nodes := []string{"fra", "ams", "lon"}, []*coracletest.Node{}
	for i, region := range regions {
		// On a busy machine, `init` measures a longer round trip than the default allows.
		flags := []string{"--region", region, "--zone", region + "-a", "--round-trip", "200ms"}
		if i > 0 {
			flags = append(flags, "--join", nodes[0].PeerAddress)
		}
		nodes = append(nodes, coracletest.StartNode(t, flags...))
	}
	nodes[0].Run("init", "--nodes", "3", "--shards", "1", "--regions", "fra,ams,lon", "--voters", "3")
	counter := regexp.MustCompile(`\ncoracle_reads_total\{served="any"\} (\d+)\n`)
	readsServed := func(node *coracletest.Node) int {
		if match := counter.FindStringSubmatch(page(node, "/metrics")); match != nil {
			return must(strconv.Atoi(match[1]))
		}
		return 0
	}
	for i, node := range nodes {
		eventually(t, "the node in "+regions[i], func() bool { return page(node, "/readyz") != "" })
		const reads = 60
		kv, before := nodes[0].Connect(coracle.Config{Region: regions[i], Timeout: time.Minute}), readsServed(node)
		for range reads {
			equal(t, must(kv.Get(ctx, "absent", coracle.AnyStaleness())) == nil, true)
		}
		// On a busy machine, an attempt may time out and go elsewhere. Chance would give a third.
		if served := readsServed(node) - before; served < reads*9/10 {
			t.Errorf("the node in %s served %d of its region's %d reads", regions[i], served, reads)
		}
	}
}

// Checks transactions and locks among rivals, as parts of TestOneNode.

package coracle_test

import (
	"context"
	"errors"
	"fmt"
	"log"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"coracle"
	"coracle/coracletest"
)

// A duplicate of a request commits between its one read and its commit. The seat's shard refuses
// first, so the changed read is not marked.
func testAConditionRestsOnOneRead(t *testing.T, kv *coracle.Client, _ *coracletest.Node) {
	for i := range 8 {
		order, seat, runs := fmt.Sprint("order", i), fmt.Sprint("seat", i), 0
		check(kv.Transact(ctx, func(tx *coracle.Tx) error {
			placed, err := tx.Get(order)
			if runs++; placed == nil {
				must(kv.Batch(ctx, coracle.Put(order, nil), coracle.Put(seat, nil)))
				tx.Put(order, nil)
				tx.Put(seat, nil, coracle.IfAbsent())
			}
			return err
		}))
		equal(t, runs, 2)
	}
	fails(t, kv.Transact(ctx, func(tx *coracle.Tx) error {
		tx.Put("seat0", nil, coracle.IfAbsent())
		return errorOf(tx.Get("another order"))
	}), coracle.ConditionFailed)
}

func testGoroutinesInATransaction(t *testing.T, direct *coracle.Client, node *coracletest.Node) {
	link := startRelay(t, node.Address)
	kv := node.Connect(link.config(patient)).Keyspace("goroutines")
	check(kv.Transact(ctx, func(tx *coracle.Tx) error {
		together(8, func(i int) { tx.Put(fmt.Sprint(i, "/balance"), []byte(strconv.Itoa(balance(tx, i)+1))) })
		return nil
	}))
	equal(t, len(must(direct.MultiGet(ctx, []string{"7/balance"}))[0].Value), 1)

	err := kv.Transact(ctx, func(tx *coracle.Tx) error {
		tx.Put("order", nil)
		before := kv.Calls()
		link.isShut.Store(true)
		link.loseAnswers()
		go tx.Get("stock")
		eventually(t, "the read", func() bool { return kv.Calls() != before })
		time.AfterFunc(time.Second, link.mend)
		return nil
	})
	fails(t, err, coracle.InvalidArgument)
	equal(t, must(direct.Get(ctx, "order")) == nil, true)
}

// After their first runs have failed together, rivals run one at a time.
func testRivalsTakeTurns(t *testing.T, kv *coracle.Client, _ *coracletest.Node) {
	const rivals = 32
	var read, runs, again, overlaps atomic.Int64
	together(rivals, func(int) {
		isFirst := true
		check(kv.Transact(ctx, func(tx *coracle.Tx) error {
			runs.Add(1)
			if !isFirst {
				overlaps.Add(min(again.Add(1)-1, 1))
				defer again.Add(-1)
			}
			sum := balance(tx, 0)
			if read.Add(1); isFirst {
				eventually(t, "the first reads", func() bool { return read.Load() >= rivals })
			}
			isFirst = false
			tx.Put("0/balance", []byte(strconv.Itoa(sum+1)))
			return nil
		}))
	})
	equal(t, string(must(kv.Get(ctx, "0/balance")).Value), rivals)
	equal(t, []int64{runs.Load(), overlaps.Load(), int64(kv.Lines())}, []int64{2*rivals - 1, 0, 0})
}

// Each run reads and writes other keys besides the busy one.
func testNoRivalStarves(t *testing.T, kv *coracle.Client, _ *coracletest.Node) {
	const rivals = 8
	var done atomic.Int64
	together(rivals, func(user int) {
		for before := done.Load(); before < 40*rivals; before = done.Load() {
			check(kv.Transact(ctx, func(tx *coracle.Tx) error {
				sum := strconv.Itoa(balance(tx, 0) + 1)
				tx.Put("0/balance", []byte(sum))
				tx.Put(fmt.Sprint("user", user, "/", sum), nil)
				return nil
			}))
			if passed := done.Add(1) - before; passed > 10*rivals {
				t.Errorf("%d commits passed one call", passed)
			}
		}
	})
}

// The push goes first, but results and errors keep the caller's order.
func testAPushInABatch(t *testing.T, kv *coracle.Client, _ *coracletest.Node) {
	check(kv.Queue("shared").Create(ctx))
	ops := must(kv.Batch(ctx, coracle.Increment("a", 1), coracle.Increment("b", 2), coracle.Push("shared", nil))).Ops
	equal(t, []int64{ops[0].Counter, ops[1].Counter, ops[2].Counter}, []int64{1, 2, 0})
	must(kv.Put(ctx, "text", []byte("no number")))
	_, err := kv.Batch(ctx, coracle.Put("other", nil), coracle.Increment("text", 1), coracle.Push("shared", nil))
	fails(t, err, coracle.InvalidArgument)
	equal(t, err.(*coracle.Error).Metadata["item"], 1)
}

func testWaitersTakeTurns(t *testing.T, _ *coracle.Client, node *coracletest.Node) {
	kv := node.Connect(patient).Keyspace("waiters")
	const waiters = 40
	var holders atomic.Int64
	began := time.Now()
	together(waiters, func(i int) {
		if i%10 == 0 { // One that gives up leaves no gap in the line.
			hasty, cancel := context.WithCancel(ctx)
			time.AfterFunc(10*time.Millisecond, cancel)
			if lock, err := kv.Lock(hasty, "lock", time.Minute); err == nil {
				check(lock.Release(ctx))
			} else if !errors.Is(err, context.Canceled) {
				t.Error(err)
			}
		}
		lock := must(kv.Lock(ctx, "lock", time.Minute))
		if holders.Add(1) != 1 {
			t.Error("the lock has two holders")
		}
		time.Sleep(5 * time.Millisecond)
		holders.Add(-1)
		check(lock.Release(ctx))
	})
	// A waiter makes about seven calls, and polls until its watch is open. A stampede costs each 40.
	if calls := kv.Calls(); calls > 12*waiters+8*int(time.Since(began).Seconds()) {
		t.Errorf("%d waiters made %d calls", waiters, calls)
	}
	equal(t, kv.Lines(), 0)
}

// losses is a log that counts the warnings about the locks of the test below.
type losses struct{ atomic.Int64 }

func (l *losses) Write(line []byte) (int, error) {
	l.Add(int64(strings.Count(string(line), "lock=logged/")))
	return len(line), nil
}

// The program may not watch the lock's context, and a deferred release drops its error.
func testALostLockIsLogged(t *testing.T, kv *coracle.Client, _ *coracletest.Node) {
	var logged losses
	defer log.SetOutput(log.Writer())
	log.SetOutput(&logged)
	check(must(kv.Lock(ctx, "logged/kept", time.Hour)).Release(ctx))
	equal(t, logged.Load(), 0)

	unnoticed := must(kv.Lock(ctx, "logged/long", time.Hour))
	must(kv.Delete(ctx, "logged/long"))
	fails(t, unnoticed.Release(ctx), coracle.ConditionFailed)
	equal(t, logged.Load(), 1)

	renewed := must(kv.Lock(ctx, "logged/short", 9*time.Second))
	must(kv.Delete(ctx, "logged/short"))
	eventually(t, "the warning", func() bool { return logged.Load() > 1 })
	fails(t, renewed.Release(ctx), coracle.ConditionFailed)
	equal(t, logged.Load(), 2)

	check(must(kv.Lock(ctx, "guard", time.Hour)).Run(ctx, func(context.Context) error { return nil }))
	lock, own := must(kv.Lock(ctx, "guard", time.Hour)), errors.New("sold out")
	err := lock.Run(ctx, func(ctx context.Context) error {
		equal(t, len(must(lock.Put(ctx, "guarded", []byte("100"))).Ops), 1)
		unmet := errorOf(lock.Put(ctx, "guarded", nil, coracle.IfAbsent()))
		equal(t, errors.Is(unmet, coracle.ConditionFailed) && !errors.Is(unmet, coracle.ErrLockLost), true)
		must(kv.Delete(ctx, "guard"))
		fails(t, errorOf(lock.Delete(ctx, "guarded")), coracle.ErrLockLost)
		return own
	})
	equal(t, errors.Is(err, own) && errors.Is(err, coracle.ErrLockLost), true)
	equal(t, string(must(kv.Get(ctx, "guarded")).Value), "100")
}

func testSuspension(t *testing.T, _ *coracle.Client, node *coracletest.Node) {
	kv := node.Connect(patient)
	queue := kv.Queue("later")
	check(queue.Create(ctx))
	must(queue.Push(ctx, nil))
	kv.Suspend(time.Hour)
	task := must(queue.TryTake(ctx))
	equal(t, task != nil, true)
	kv.Suspend(time.Hour)
	check(task.Extend(ctx, 30*time.Minute))
	kv.Suspend(time.Hour)
	must(queue.PushAfter(ctx, nil, 30*time.Minute))
	entries, _, err := kv.Keyspace("queues").List(ctx, coracle.Prefix("later/due/"), 10, "")
	check(err)
	equal(t, len(entries), 2)
	for _, entry := range entries {
		due := time.UnixMilli(must(strconv.ParseInt(strings.Split(entry.Key, "/")[2], 10, 64)))
		equal(t, time.Until(due) > 20*time.Minute, true)
	}
}

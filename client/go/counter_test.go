// Checks the expiry of increments, and increments in transactions, as parts of TestOneNode.

package coracle_test

import (
	"strconv"
	"strings"
	"testing"
	"time"

	"coracle"
	"coracle/coracletest"
)

func testARateLimit(t *testing.T, kv *coracle.Client, _ *coracletest.Node) {
	first := must(kv.TryIncrement(ctx, "ada", 1, coracle.AtMost(1), coracle.TTL(time.Hour)))
	end := must(kv.Get(ctx, "ada")).ExpiresAt
	equal(t, end.IsZero(), false)
	equal(t, first, coracle.Counted{Applied: true, Value: 1, ExpiresAt: end})
	equal(t, must(kv.TryIncrement(ctx, "ada", 1, coracle.AtMost(1))), coracle.Counted{ExpiresAt: end})
	equal(t, must(kv.TryIncrement(ctx, "bob", 2, coracle.AtMost(1))), coracle.Counted{})
	for _, limit := range []int64{0, 9} {
		must(kv.Put(ctx, "eve", []byte("1")))
		counted := must(kv.TryIncrement(ctx, "eve", 1, coracle.AtMost(limit), coracle.TTL(time.Hour)))
		equal(t, []bool{counted.Applied, counted.ExpiresAt.IsZero()}, []bool{limit == 9, false})
		equal(t, counted.ExpiresAt, must(kv.Get(ctx, "eve")).ExpiresAt)
	}
}

func testSumsInATransaction(t *testing.T, kv *coracle.Client, _ *coracletest.Node) {
	keys := []string{"7/a", "7/b", "7/c", "7/d", "7/e"}
	for _, key := range keys[:4] {
		must(kv.Put(ctx, key, []byte("10")))
	}
	hasSums := func(entries []*coracle.Entry) {
		var values []string
		for _, entry := range entries {
			values = append(values, string(entry.Value))
		}
		equal(t, values, []string{"13", "21", "1", "40", "1"})
	}
	check(kv.Queue("sums").Create(ctx))
	check(kv.Transact(ctx, func(tx *coracle.Tx) error {
		tx.Increment("7/a", 2, coracle.AtLeast(0))
		tx.Put("7/b", []byte("20"))
		tx.Delete("7/c")
		for _, key := range keys {
			tx.Increment(key, 1)
		}
		tx.Put("7/d", []byte("40"))
		tx.Apply(coracle.PushAfter("sums", nil, time.Hour))
		hasSums(must(tx.Scan(coracle.Prefix("7/"))))
		hasSums(must(tx.MultiGet(keys)))
		return nil
	}))
	hasSums(must(kv.MultiGet(ctx, keys)))
	tasks, _, err := kv.Keyspace("queues").List(ctx, coracle.Prefix("sums/due/"), 1, "")
	check(err)
	due := time.UnixMilli(must(strconv.ParseInt(strings.Split(tasks[0].Key, "/")[2], 10, 64)))
	equal(t, due.Sub(tasks[0].Version.Time()).Round(10*time.Minute), time.Hour)
}

// Only a read makes the transaction run again, and the second run takes its turn on what it read.
func testBoundsInATransaction(t *testing.T, kv *coracle.Client, _ *coracletest.Node) {
	for read, turnsOfRuns := range map[string][]int{"7/still": {0}, "7/other": {0, 1}, "7/seats": {0, 1}} {
		must(kv.Put(ctx, "7/seats", []byte("1")))
		var turns []int
		err := kv.Transact(ctx, func(tx *coracle.Tx) error {
			tx.Increment("7/seats", -1, coracle.AtLeast(0))
			must(tx.Get(read))
			if turns = append(turns, kv.Lines()); len(turns) == 1 {
				must(kv.Batch(ctx, coracle.Put("7/seats", []byte("0")), coracle.Put("7/other", nil)))
			}
			return nil
		})
		fails(t, err, coracle.ConditionFailed)
		equal(t, turns, turnsOfRuns)
	}
}

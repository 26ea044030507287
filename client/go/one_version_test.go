// Checks reads of many keys, open ranges, and TTLs in transactions.

package coracle_test

import (
	"strconv"
	"testing"
	"time"

	"coracle"
	"coracle/coracletest"
)

func TestSeveralKeys(t *testing.T) {
	node := coracletest.StartNode(t)
	node.Run("init", "--nodes", "1", "--shards", "4")
	kv := node.Connect(patient)

	t.Run("a read of several requests has one version", func(t *testing.T) {
		keys := make([]string, 1001)
		for i := range keys {
			keys[i] = "n" + strconv.Itoa(i)
		}
		together(2, func(worker int) {
			for range 50 {
				if worker == 0 {
					must(kv.Batch(ctx, coracle.Increment(keys[0], 1), coracle.Increment(keys[1000], 1)))
				} else if found := must(kv.MultiGet(ctx, keys)); found[0] != nil || found[1000] != nil {
					if found[0] == nil || found[1000] == nil || found[0].Version != found[1000].Version {
						t.Errorf("half a batch: %v and %v", found[0], found[1000])
					}
				}
			}
		})
	})
	t.Run("an open range must be meant", func(t *testing.T) {
		must(kv.Put(ctx, "z", nil))
		for _, keys := range []coracle.Range{{Start: "y"}, {End: "zz"}} {
			fails(t, errorOf(kv.DeleteRange(ctx, keys)), coracle.InvalidArgument)
		}
		equal(t, must(kv.DeleteRange(ctx, coracle.Range{Start: "y"}.All())).Keys, 1)
	})
	t.Run("a transaction keeps and changes a TTL", func(t *testing.T) {
		end := must(kv.Put(ctx, "k", nil, coracle.TTL(time.Hour))).Version.Time().Add(time.Hour)
		apply := func(op coracle.Op) error {
			return kv.Transact(ctx, func(tx *coracle.Tx) error {
				_, err := tx.Get("k")
				tx.Apply(op)
				return err
			})
		}
		check(apply(coracle.Put("k", []byte("1"), coracle.KeepTTL())))
		equal(t, must(kv.Get(ctx, "k")).ExpiresAt.Equal(end), true)
		check(apply(coracle.Touch("k", 0)))
		equal(t, must(kv.Get(ctx, "k")).ExpiresAt.IsZero(), true)
		must(kv.Delete(ctx, "k"))
		fails(t, apply(coracle.Touch("k", 0)), coracle.ConditionFailed)
	})
}

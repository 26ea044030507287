// Checks cached reads, as parts of TestOneNode.

package coracle_test

import (
	"context"
	"fmt"
	"testing"
	"time"

	"coracle"
	"coracle/coracletest"
)

// cached is a client with a cache, behind a relay.
type cached struct {
	*coracle.Client
	t    *testing.T
	link *relay
	sent *int // The calls that went to the cluster.
}

func startCached(t *testing.T, node *coracletest.Node, keyspace string, bytes int) cached {
	link := startRelay(t, node.Address)
	config := link.config(coracle.Config{CacheBytes: bytes, Timeout: time.Minute})
	sent := new(int)
	config.StartSpan = func(ctx context.Context, _ coracle.Span) (context.Context, func(error)) {
		*sent++
		return ctx, func(error) {}
	}
	return cached{node.Connect(config).Keyspace(keyspace), t, link, sent}
}

// read returns a value, and whether it came from memory.
func (c cached) read(key string, bound time.Duration) (value string, isHit bool) {
	before := *c.sent
	if entry := must(c.Get(ctx, key, coracle.Cached(bound))); entry != nil {
		value = string(entry.Value)
		clear(entry.Value) // The caller owns its copy.
	}
	return value, *c.sent == before
}

func (c cached) value(key string) string {
	value, _ := c.read(key, time.Hour)
	return value
}

// await reads until the value comes from memory.
func (c cached) await(key, want string, bound time.Duration) {
	c.t.Helper()
	eventually(c.t, "a hit with "+want, func() bool {
		value, isHit := c.read(key, bound)
		return isHit && value == want
	})
}

func testCachedReads(t *testing.T, other *coracle.Client, node *coracletest.Node) {
	fails(t, errorOf(other.Get(ctx, "a/k", coracle.Cached(time.Second))), coracle.InvalidArgument)
	kv := startCached(t, node, "cache", 1<<20)
	fails(t, errorOf(kv.Get(ctx, "a/k", coracle.Cached(time.Millisecond))), coracle.InvalidArgument)
	kv.await("a/k", "", time.Hour)
	must(other.Put(ctx, "a/k", []byte("watched")))
	kv.await("a/k", "watched", time.Hour)

	// Only a check keeps an entry beyond the bound.
	kv.await("a/k", "watched", time.Second)
	eventually(t, "a hit after the bound", func() bool {
		time.Sleep(1100 * time.Millisecond)
		_, isHit := kv.read("a/k", time.Second)
		return isHit
	})

	expiry := must(other.Put(ctx, "a/brief", []byte("x"), coracle.TTL(time.Second))).Version.Time().Add(time.Second)
	kv.value("a/brief")
	time.Sleep(time.Until(expiry) + 10*time.Millisecond)
	equal(t, kv.value("a/brief"), "")

	// Without the watch, only the client's own calls can remove an entry.
	kv = startCached(t, node, "cache", 1<<20)
	kv.CacheWithoutWatch()
	must(other.CreateIndex(ctx, "all", coracle.IndexOptions{Fields: []string{"key[1]"}}))
	for want, call := range map[string]func(value []byte){
		"put":    func(value []byte) { must(kv.Put(ctx, "a/k", value)) },
		"commit": func(value []byte) { must(kv.Batch(ctx, coracle.Put("b/k", nil), coracle.Put("a/k", value))) },
		"get":    func(value []byte) { must(other.Put(ctx, "a/k", value)); must(kv.Get(ctx, "a/k")) },
		"many":   func(value []byte) { must(other.Put(ctx, "a/k", value)); must(kv.MultiGet(ctx, []string{"a/k"})) },
		"scan":   func(value []byte) { must(other.Put(ctx, "a/k", value)); kv.List(ctx, coracle.All(), 9, "") },
		"query": func(value []byte) {
			must(other.Put(ctx, "a/k", value))
			scanned(kv.Index("all").Scan(ctx, coracle.Query{}))
		},
		"": func([]byte) { must(kv.DeleteRange(ctx, coracle.Prefix("a/"))) },
	} {
		must(kv.Put(ctx, "a/k", []byte("old")))
		kv.await("a/k", "old", time.Hour)
		call([]byte(want))
		equal(t, kv.value("a/k"), want)
	}
	kv.await("a/last", "", time.Hour)
	kv.await(message(1), "", time.Hour)
	must(kv.Batch(ctx, post()))
	equal(t, []string{kv.value("a/last"), kv.value(message(1))}, "[1 hi]")
}

func testACacheWithoutAnswers(t *testing.T, other *coracle.Client, node *coracletest.Node) {
	kv := startCached(t, node, "silent-cache", 1<<20)
	kv.await("k", "", time.Second)
	kv.link.isShut.Store(true)
	kv.link.loseAnswers()
	must(other.Put(ctx, "k", []byte("new")))
	time.Sleep(time.Second)
	limited, cancel := context.WithTimeout(ctx, 100*time.Millisecond)
	defer cancel()
	fails(t, errorOf(kv.Get(limited, "k", coracle.Cached(time.Second))), context.DeadlineExceeded)
	kv.link.mend()
	kv.await("k", "new", time.Hour)
}

func testASmallCache(t *testing.T, other *coracle.Client, node *coracletest.Node) {
	must(other.Put(ctx, "large", make([]byte, 5000)))
	kv := startCached(t, node, "small-cache", 4000)
	kv.await("hot", "", time.Hour)
	for i := range 20 {
		kv.value(fmt.Sprint(i))
		kv.value("large")
		_, isHit := kv.read("hot", time.Hour)
		equal(t, isHit, true)
	}
	for key, want := range map[string]bool{"19": true, "0": false, "large": false} {
		_, isHit := kv.read(key, time.Hour)
		equal(t, isHit, want)
	}
}

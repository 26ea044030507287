package coracle_test

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/signal"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"

	"coracle"
	"coracle/coracletest"
)

func TestTheReadmeHasOnlyExamplesThatRun(t *testing.T) {
	words := func(text string) string { return strings.Join(strings.Fields(text), " ") }
	page, source := string(must(os.ReadFile("README.md"))), words(string(must(os.ReadFile("readme_test.go"))))
	for _, block := range regexp.MustCompile("(?s)```go\n(.*?)```").FindAllStringSubmatch(page, -1) {
		if !strings.Contains(source, words(block[1])) {
			t.Errorf("copy this example into readme_test.go:\n%s", block[1])
		}
	}
	node := coracletest.StartNode(t)
	node.Run("init", "--nodes", "1", "--shards", "2")
	runExamples(node.Address)
}

func runExamples(seeds string) {
	kv := must(coracle.Connect(ctx, seeds))
	defer kv.Close()

	must(kv.Put(ctx, "user/42", []byte("Ada"), coracle.TTL(time.Hour)))
	if user := must(kv.Get(ctx, "user/42")); user != nil {
		must(kv.Put(ctx, "user/42", []byte("Ada L."), coracle.IfVersion(user.Version)))
	}
	visits := must(kv.Increment(ctx, "visits", 1, coracle.TTL(time.Minute)))

	for entry, err := range kv.Scan(ctx, coracle.Prefix("user/")) {
		check(err)
		fmt.Println(entry.Key, string(entry.Value), visits)
	}
	page, cursor, err := kv.List(ctx, coracle.Prefix("user/"), 50, "")
	fmt.Println(len(page), cursor, err)

	near := must(coracle.Config{CacheBytes: 64 << 20}.Connect(ctx, seeds))
	defer near.Close()
	flag := must(near.Get(ctx, "dark-mode", coracle.Cached(time.Second)))
	fmt.Println(flag != nil)

	_, err = kv.Put(ctx, "email/ada@example.com", []byte("42"), coracle.IfAbsent())
	var failure *coracle.Error
	switch {
	case errors.Is(err, coracle.ConditionFailed):
		fmt.Println("the address is taken")
	case errors.As(err, &failure) && failure.Outcome == coracle.Unknown:
		fmt.Println("the write may have been applied: read the key before you repeat it")
	}

	shop := must(kv.CreateKeyspace(ctx, "shop", coracle.KeyspaceOptions{Delimiter: '/'}))
	mails := kv.Queue("mails")
	check(mails.Create(ctx))

	must(shop.Batch(ctx, coracle.Increment("tea/stock", 10), coracle.Put("ada/cart", []byte("tea"))))
	check(shop.Transact(ctx, func(tx *coracle.Tx) error {
		cart, err := tx.Get("ada/cart")
		if cart == nil {
			return err
		}
		tx.Delete("ada/cart")
		tx.Put("ada/order/1", cart.Value)
		tx.Apply(coracle.Push("mails", []byte("ada/order/1")))
		return nil
	}))

	runChatExamples(kv)

	stopping, stop := signal.NotifyContext(ctx, os.Interrupt, syscall.SIGTERM)
	defer stop()
	options := coracle.WorkOptions{Concurrency: 8, TimeLimit: time.Minute, Drain: true}
	check(mails.Work(stopping, options, func(ctx context.Context, task *coracle.Task) error {
		fmt.Println("send a mail about", string(task.Body))
		return nil // An error or a panic fails the attempt.
	}))

	must(mails.Push(ctx, []byte("order/2")))
	task := must(mails.Take(ctx))
	check(task.Extend(ctx, 5*time.Minute))
	check(task.Done(ctx))

	for event, err := range shop.Watch(ctx, coracle.Prefix("order/"), coracle.WatchOptions{WithSnapshot: true}) {
		if check(err); event.Resolved != 0 {
			break // All changes up to this version have come.
		}
		fmt.Println(event.Key, event.Entry != nil)
	}
	runLockExamples(kv)
}

func runChatExamples(kv *coracle.Client) {
	var page []*coracle.Entry
	var cursor string
	var err error

	chat := must(kv.CreateKeyspace(ctx, "chat", coracle.KeyspaceOptions{Delimiter: '/'}))
	body := []byte(`{"author": "ada", "sent_at": 1700000000}`)
	number := must(chat.Append(ctx, "general/msg/", body, "general/last", coracle.TTL(24*time.Hour)))
	message := must(chat.Get(ctx, must(coracle.JoinKey("general", "msg", number))))
	must(chat.Put(ctx, message.Key+"/like/bob", nil, coracle.ExpiresAt(message.ExpiresAt)))

	var next *coracle.AppendNumber
	check(chat.Transact(ctx, func(tx *coracle.Tx) error {
		next = tx.Append("general/msg/", body, "general/last")
		tx.Increment("ada/posts", 1)
		return nil
	}))
	fmt.Println(next.Get(), coracle.SplitKey(message.Key)) // 2 [general msg 1]

	definition := coracle.IndexOptions{Fields: []string{"$.author", "$.sent_at"}, Match: "*/msg/*"}
	byAuthor := must(chat.CreateIndex(ctx, "by-author", definition))

	page, cursor, err = byAuthor.List(ctx, coracle.Equal("ada"), 50, "", coracle.Reverse())
	fmt.Println(len(page), cursor, err)

	snapshot := coracle.At(must(chat.Snapshot(ctx)))
	for entry, err := range chat.Index("by-author").Scan(ctx, coracle.Equal("ada").Gte(1700000000), snapshot) {
		check(err)
		fmt.Println(entry.Key, string(entry.Value))
	}
}

func runLockExamples(kv *coracle.Client) {
	lock := must(kv.Lock(ctx, "report", 30*time.Second))
	check(lock.Run(ctx, func(ctx context.Context) error { // Releases the lock at the end.
		_, err := lock.Put(ctx, "report/today", []byte("done")) // Also Delete and Batch.
		return err
	}))

	office := must(kv.Campaign(ctx, "scheduler", []byte("10.0.0.7:80"), 30*time.Second))
	fmt.Println(string(must(kv.Leader(ctx, "scheduler"))), office.Token())
	check(office.Release(ctx))
}

// Watches and works as jepsen/live/src/scenario/clients/consumers.rs describes.

package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log"
	"os"
	"strconv"
	"time"

	"coracle"
)

func consume(seeds, name, after string) {
	ctx := context.Background()
	kv := connect(coracle.Config{}, seeds).Keyspace("consumed")
	options := coracle.WatchOptions{After: coracle.Version(must(strconv.ParseUint(after, 10, 64)))}
	go func() {
		for event, err := range kv.Watch(ctx, coracle.All(), options) {
			if must(event, err).Resolved != 0 {
				fmt.Println("resolved", event.Resolved)
			} else {
				fmt.Println("change", event.Key)
			}
		}
	}()
	go work(ctx, kv.Queue(name))
	must(io.Copy(io.Discard, os.Stdin))
}

func work(ctx context.Context, queue *coracle.Queue) {
	// A task whose take lost its answer comes again after this time.
	queue.VisibilityTimeout = 5 * time.Second
	for {
		task, err := queue.Take(ctx)
		if err == nil {
			fmt.Println("task", string(task.Body))
			err = task.Done(ctx)
		}
		isPassing := errors.Is(err, coracle.Unavailable) || errors.Is(err, coracle.TimedOut) ||
			errors.Is(err, coracle.Overloaded) || errors.Is(err, coracle.RetryWindowPassed)
		if err != nil && !isPassing && !errors.Is(err, coracle.ConditionFailed) {
			log.Fatal(err)
		}
	}
}

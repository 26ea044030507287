// Watches ranges of keys.

package coracle

import (
	"context"
	"iter"
	"time"

	v1 "coracle/v1"
)

const (
	// watchPatience outlasts the 10 s between the responses of an idle watch.
	watchPatience = 15 * time.Second
	// pollInterval is the pause of a waiter that has no watch, or whose last read failed.
	pollInterval = 250 * time.Millisecond
)

// WatchOptions changes a watch. By default it has the changes from now on.
type WatchOptions struct {
	After        Version // Start above this version, such as an earlier event's Resolved.
	WithSnapshot bool    // First yield the keys that exist at the start, as puts.
	WithBefore   bool    // Also yield the entry that each change replaced.
	KeysOnly     bool    // Omit the values.
}

// Event is a change, or if Resolved is not 0, the news that all changes up to it have been yielded.
type Event struct {
	Key           string
	Version       Version
	Entry         *Entry // Nil for a deletion. Expiry is no change.
	Before        *Entry // With WithBefore, if the key existed.
	BeforeLeftOut bool   // Before lacks its value, because the response would be too large.
	Resolved      Version
}

// Watch yields the changes of a range, those of one entity in order. It waits out outages. After
// one, changes above the last resolved version may come again, and none is missing. It reads only
// as fast as the loop runs, and ends with the loop or after an error, such as [VersionGone].
func (c *Client) Watch(ctx context.Context, keys Range, options WatchOptions) iter.Seq2[Event, error] {
	return func(yield func(Event, error) bool) {
		if err := c.watch(ctx, keys, options, func(e Event) bool { return yield(e, nil) }); err != nil {
			yield(Event{}, err)
		}
	}
}

func (c *Client) watch(ctx context.Context, keys Range, options WatchOptions, yield func(Event) bool) error {
	request := &v1.WatchRequest{Keyspace: c.keyspace, AfterVersion: uint64(options.After)}
	request.KeysOnly, request.WithBefore = options.KeysOnly, options.WithBefore
	request.Start, request.End, request.Prefix = keys.bounds()
	parts := resumable[*v1.WatchResponse]{cluster: c.cluster, call: keys.call(c.keyspace)}
	parts.patience, parts.began = watchPatience, c.cluster.routes.Load()
	parts.isReplaced = func(began, now *routes) bool { return began.losses != now.losses }
	parts.open = func(ctx context.Context, n *node) (receiver[*v1.WatchResponse], error) {
		stream, err := v1.NewFeedServiceClient(n).Watch(ctx)
		if err == nil {
			_ = stream.Send(request) // Recv reports a failure.
		}
		return stream, err
	}
	defer parts.close()
	if options.WithSnapshot {
		existing := func(r *reading) { r.keysOnly, r.wire.AtVersion = options.KeysOnly, uint64(options.After) }
		for page, err := range c.Pages(ctx, keys, existing) {
			if err != nil {
				return err
			}
			request.AfterVersion = uint64(page.Version)
			for _, entry := range page.Entries {
				if !yield(Event{Key: entry.Key, Version: entry.Version, Entry: entry}) {
					return nil
				}
			}
		}
	}
	for resolved := uint64(0); ; {
		part, err := parts.next(ctx)
		if isPassing(err) && sleep(ctx, pollInterval) {
			continue
		} else if err != nil {
			return err
		}
		for _, change := range part.Changes {
			event := Event{Key: string(change.Key), Version: Version(change.Version)}
			event.Entry, event.Before = entryOf(event.Key, change.Entry), entryOf(event.Key, change.Before)
			if event.BeforeLeftOut = change.BeforeLeftOut; !yield(event) {
				return nil
			}
		}
		if part.ResolvedVersion > resolved {
			resolved, request.AfterVersion = part.ResolvedVersion, max(request.AfterVersion, part.ResolvedVersion)
			if !yield(Event{Resolved: Version(resolved)}) {
				return nil
			}
		}
	}
}

// waiter paces the reads of a caller that waits for keys to change. Its watch only shortens the
// pauses, so it also works without a change log or the right to watch.
type waiter struct {
	client  *Client
	keys    Range
	onPut   func(key string) // Optional. It runs on another goroutine.
	changed chan struct{}    // Closed once the watch has failed.
}

// wait returns after a change, or after limit at the latest. The watch ends with the first call's
// context.
func (w *waiter) wait(ctx context.Context, limit time.Duration) {
	if w.changed == nil {
		w.changed = make(chan struct{}, 1)
		go w.follow(ctx)
	}
	select {
	case _, isOpen := <-w.changed:
		if !isOpen {
			sleep(ctx, min(limit, pollInterval))
		}
	case <-time.After(limit):
	case <-ctx.Done():
	}
}

func (w *waiter) follow(ctx context.Context) {
	defer close(w.changed)
	isFirst := true // A write between the last read and the start of the watch is not reported.
	for event := range w.client.Watch(ctx, w.keys, WatchOptions{KeysOnly: true}) {
		if event.Entry != nil && w.onPut != nil {
			w.onPut(event.Key)
		}
		if isFirst || event.Resolved == 0 {
			select {
			case w.changed <- struct{}{}:
			default:
			}
		}
		isFirst = false
	}
}

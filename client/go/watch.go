// Watches ranges of keys.

package coracle

import (
	"context"
	"iter"
	"slices"
	"sort"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	v1 "coracle/v1"
)

const (
	// watchPatience outlasts the 10 s between the responses of an idle watch.
	watchPatience = 15 * time.Second
	// watchStallMax is the wait without progress after which a watch moves to another node. Its own
	// may be cut off, and then keeps repeating one resolved version.
	watchStallMax = 30 * time.Second
	// arcsMax is the most arcs that a node accepts in a request.
	arcsMax = 4096
	// reopenAfter is the pause of a waiter's watch after a failure. A setting or a grant seldom changes.
	reopenAfter = 30 * time.Second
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
// as fast as the loop runs, and ends with the loop or after an error, such as [VersionGone]. It
// fails with [Overloaded] if it cannot begin because the nodes have all the watches that they allow.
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
	parts := c.newFeed(keys, request)
	defer parts.close()
	if options.WithSnapshot {
		existing := func(r *reading) { r.keysOnly, r.wire.AtVersion = options.KeysOnly, uint64(options.After) }
		for page, err := range c.Pages(ctx, keys, existing) {
			if err != nil {
				return err
			}
			request.AfterVersion, parts.hasBegun = uint64(page.Version), true
			for _, entry := range page.Entries {
				if !yield(Event{Key: entry.Key, Version: entry.Version, Entry: entry}) {
					return nil
				}
			}
		}
	}
	for resolved := uint64(0); ; {
		part, err := parts.next(ctx)
		if err != nil {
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
			if resolved = part.ResolvedVersion; !yield(Event{Resolved: Version(resolved)}) {
				return nil
			}
		}
	}
}

// feed is the responses of a watch, across any number of streams.
type feed struct {
	parts    resumable[*v1.WatchResponse]
	request  *v1.WatchRequest // Continues after the last response, except on the arcs ahead.
	ahead    []*v1.ArcVersion // The arcs that a response has last listed.
	hasBegun bool             // The caller has got something, so the watch waits for room on a node.
	stalled  time.Duration    // Spent waiting on this stream since it last showed progress.
	// onOpen is optional. It runs on a goroutine for each stream, whose context it gets.
	onOpen func(context.Context, v1.FeedService_WatchClient)
}

// newFeed returns a watch that opens at its first use. The caller must close it.
func (c *Client) newFeed(keys Range, request *v1.WatchRequest) *feed {
	f := &feed{request: request}
	f.parts = resumable[*v1.WatchResponse]{cluster: c.cluster, call: keys.call(c.keyspace)}
	f.parts.patience, f.parts.began = watchPatience, c.cluster.routes.Load()
	f.parts.isReplaced = func(began, now *routes) bool { return began.losses != now.losses }
	f.parts.open = func(ctx context.Context, conn grpc.ClientConnInterface) (receiver[*v1.WatchResponse], error) {
		// Beyond the limit the old arcs remain: changes come again, and none is missing.
		if arcs := overlay(request.AfterVersion, request.Arcs, f.ahead); len(arcs) <= arcsMax {
			request.Arcs = arcs
		}
		stream, err := v1.NewFeedServiceClient(conn).Watch(ctx)
		// Recv reports a failure of Send.
		if err == nil && stream.Send(request) == nil && f.onOpen != nil {
			go f.onOpen(ctx, stream)
		}
		return stream, err
	}
	c.cluster.watches.Add(1)
	return f
}

func (f *feed) close() {
	f.parts.close()
	f.parts.cluster.watches.Add(-1)
}

// next returns the next response. An error ends the watch.
func (f *feed) next(ctx context.Context) (*v1.WatchResponse, error) {
	began := time.Now()
	part, err := f.parts.next(ctx)
	for isPassing(err) && (f.hasBegun || !err.(*Error).isFullOfWatches()) {
		sleep(ctx, max(pollInterval, err.(*Error).RetryAfter))
		if part, err = f.parts.next(ctx); ctx.Err() != nil {
			break
		}
	}
	if err != nil {
		return nil, err
	}
	f.parts.cluster.cache.observeChanges(f.request.Keyspace, part.Changes)
	hasNewArcs := len(part.Arcs) > 0 && !slices.EqualFunc(part.Arcs, f.ahead, func(a, b *v1.ArcVersion) bool {
		return proto.Equal(a, b)
	})
	if hasNewArcs {
		f.ahead = part.Arcs
	}
	if f.parts.isFirst || hasNewArcs || len(part.Changes) > 0 || part.ResolvedVersion > f.request.AfterVersion {
		f.stalled = 0
	} else if f.stalled += time.Since(began); f.stalled >= f.parts.cluster.stallMax {
		f.parts.abandon()
	}
	f.hasBegun, f.request.AfterVersion = true, max(f.request.AfterVersion, part.ResolvedVersion)
	return part, nil
}

// overlay returns arcs that tile the ring, each at its highest version in the lists, which are in
// ring order. Versions up to resolved become 0, and no arcs stand for the whole ring at 0.
func overlay(resolved uint64, lists ...[]*v1.ArcVersion) (arcs []*v1.ArcVersion) {
	starts := []uint64{0}
	for _, arc := range slices.Concat(lists...) {
		starts = append(starts, arc.Start, arc.End)
	}
	slices.Sort(starts)
	for _, start := range slices.Compact(starts) {
		version := uint64(0)
		for _, list := range lists {
			if arc := arcAt(list, start); arc.GetVersion() > resolved {
				version = max(version, arc.Version)
			}
		}
		if last := len(arcs) - 1; last >= 0 && arcs[last].Version == version {
			continue
		} else if last >= 0 {
			arcs[last].End = start
		}
		arcs = append(arcs, &v1.ArcVersion{Start: start, Version: version})
	}
	if len(arcs) == 1 && arcs[0].Version == 0 {
		return nil
	}
	return arcs
}

// arcAt returns the arc that has a position, or nil. The arcs are in ring order.
func arcAt(arcs []*v1.ArcVersion, position uint64) *v1.ArcVersion {
	// An end of 0 means 2^64, so the last position is right in either case.
	at := sort.Search(len(arcs), func(i int) bool { return arcs[i].End-1 >= position })
	if at == len(arcs) || arcs[at].Start > position {
		return nil
	}
	return arcs[at]
}

// waiter paces the reads of a caller that waits for keys to change. Its watch only shortens the
// pauses, so it also works without a change log or the right to watch.
type waiter struct {
	client   *Client
	keys     Range
	inLine   bool // Of a node's waiters with this flag, only the first gets changes.
	changed  chan struct{}
	isOpen   atomic.Bool // The watch reports every write from now on, or the end of isQueued.
	isQueued atomic.Bool // Other waiters are ahead in the line.
}

// wait returns after a change, or after limit at the latest. The watch ends with the first call's
// context.
func (w *waiter) wait(ctx context.Context, limit time.Duration) {
	if w.changed == nil {
		w.changed = make(chan struct{}, 1)
		go w.follow(ctx)
	}
	if !w.isOpen.Load() {
		limit = min(limit, pollInterval)
	}
	select {
	case <-w.changed:
	case <-time.After(limit):
	case <-ctx.Done():
	}
}

func (w *waiter) follow(ctx context.Context) {
	for pause := time.Duration(0); sleep(ctx, pause); pause = reopenAfter {
		request := &v1.WatchRequest{Keyspace: w.client.keyspace, KeysOnly: true, InLine: w.inLine}
		request.Start, request.End, request.Prefix = w.keys.bounds()
		parts := w.client.newFeed(w.keys, request)
		for isOpen := true; isOpen; {
			part, err := parts.next(ctx)
			isOpen = err == nil
			wasOpen, wasQueued := w.isOpen.Swap(isOpen), w.isQueued.Swap(part.GetIsQueued())
			// A write between the last read and the start of the watch, or of its turn, is not reported.
			if !part.GetIsQueued() && (!isOpen || !wasOpen || wasQueued || len(part.Changes) > 0) {
				notify(w.changed)
			}
		}
		parts.close()
	}
}

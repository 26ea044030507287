// Scans, lists and deletes ranges of keys.

package coracle

import (
	"context"
	"encoding/base64"
	"iter"
	"slices"
	"strconv"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	v1 "coracle/v1"
)

const keyBytesMax = 4 << 10

// positionBytesMax exceeds every place in an index, which has a key and its fields. A cursor with a
// longer one is damaged.
const positionBytesMax = 2 * keyBytesMax

// shortScanVersion is the active version from which one shard serves a short scan like a get.
const shortScanVersion = 7

// scanRenewAfter is how often a reader asks for a page only to show that it goes on. Shards keep a
// scan's version for five minutes after each page, and those already received can take longer.
const scanRenewAfter = 30 * time.Second

// Range is the keys from Start up to but without End that begin with Prefix. An empty field sets
// no bound.
type Range struct {
	Start, End, Prefix string
	isAll              bool
}

// Prefix returns the range of the keys that begin with prefix.
func Prefix(prefix string) Range { return Range{Prefix: prefix} }

// Key returns the range of one key.
func Key(key string) Range { return Range{Start: key, End: key + "\x00"} }

// All returns the range of all keys.
func All() Range { return Range{isAll: true} }

// All allows deleting a range that reaches an end of the keyspace, such as Range{Start: "a"}.
// Otherwise a deletion needs a prefix, or both bounds.
func (r Range) All() Range {
	r.isAll = true
	return r
}

func (r Range) bounds() (start, end, prefix []byte) {
	return bound(r.Start), bound(r.End), []byte(r.Prefix)
}

// bound encodes a bound, which is no longer than a key. A key of the greatest length with "\x00"
// appended becomes the next key that can exist.
func bound(key string) []byte {
	if len(key) == keyBytesMax+1 && key[keyBytesMax] == 0 {
		for last := keyBytesMax - 1; last >= 0; last-- {
			if key[last] != 0xff {
				return append([]byte(key[:last]), key[last]+1)
			}
		}
	}
	return []byte(key)
}

// call routes by the first key, whose leader holds the whole range if it lies within one entity.
func (r Range) call(keyspace string) call {
	return call{keyspace: keyspace, key: []byte(max(r.Start, r.Prefix))}
}

// Limit ends a scan after this many keys; 0 means all.
func Limit(keys int) ReadOption { return func(r *reading) { r.limit = uint64(max(keys, 0)) } }

// Reverse scans in descending order.
func Reverse() ReadOption { return func(r *reading) { r.reverse = true } }

// KeysOnly omits the values of a scan.
func KeysOnly() ReadOption { return func(r *reading) { r.keysOnly = true } }

// Resume continues the same scan after the page with this token, at the same version.
func Resume(token []byte) ReadOption { return func(r *reading) { r.resume = token } }

// Page is a part of a scan, of about 1 MiB at most. It may be empty.
type Page struct {
	Entries []*Entry
	Version Version // At which the whole scan reads.
	Token   []byte  // For [Resume]. It lasts for five minutes, or the keyspace's history.
	IsLast  bool

	positions [][]byte // Of the entries of a query, in its index.
}

func hasSwitched(began, now *routes) bool { return began.switches != now.switches }

// Scan yields the entries of a range in key order, at one version. It ends after an error.
func (c *Client) Scan(ctx context.Context, keys Range, options ...ReadOption) iter.Seq2[*Entry, error] {
	return func(yield func(*Entry, error) bool) {
		renew := c.scanRenewer(ctx, keys, options)
		for page, err := range c.pages(ctx, keys, options, true) {
			if err != nil {
				yield(nil, err)
			}
			for _, entry := range page.Entries {
				if !yield(entry, nil) {
					return
				}
				renew(page)
			}
		}
	}
}

// Pages is like [Client.Scan], but yields whole pages.
func (c *Client) Pages(ctx context.Context, keys Range, options ...ReadOption) iter.Seq2[Page, error] {
	return c.pages(ctx, keys, options, false)
}

func (r *reading) scanOf(keyspace string, keys Range) *v1.ScanRequest {
	scan := &v1.ScanRequest{Keyspace: keyspace, Read: r.wire, ResumeToken: r.resume, Index: r.query}
	scan.Limit, scan.Reverse, scan.KeysOnly = r.limit, r.reverse, r.keysOnly
	scan.Start, scan.End, scan.Prefix = keys.bounds()
	return scan
}

func (r *reading) pageOf(part *v1.ScanResponse) Page {
	page := Page{Version: Version(part.Version), Token: part.ResumeToken, IsLast: part.Done}
	for _, pair := range part.Entries {
		if page.Entries = append(page.Entries, entryOf(string(pair.Key), pair.Entry)); r.query != nil {
			page.positions = append(page.positions, pair.Position)
		}
	}
	return page
}

// pages yields a scan's pages. A caller that readsToEnd does not come back with their tokens, so
// the shards keep no history for a scan that soon ends. Nor does it use their version, so one shard
// can answer a short scan like a get.
func (c *Client) pages(ctx context.Context, keys Range, options []ReadOption, readsToEnd bool) iter.Seq2[Page, error] {
	return func(yield func(Page, error) bool) {
		r := readingOf(options)
		if r.err != nil {
			yield(Page{}, r.err)
			return
		}
		scan := r.scanOf(c.keyspace, keys)
		scan.IgnoresVersion = readsToEnd
		pages := resumable[*v1.ScanResponse]{cluster: c.cluster, call: keys.call(c.keyspace)}
		pages.patience, pages.isReplaced = 2*c.cluster.attemptTimeout(), hasSwitched
		pages.hasPages = true
		pages.call.span = Span{"scan", c.keyspace, 1}
		pages.call.anyReplica, pages.usesDeadline = r.anyReplica, r.usesDeadline
		pages.open = func(ctx context.Context, conn grpc.ClientConnInterface) (receiver[*v1.ScanResponse], error) {
			if r.needs() != 0 {
				ctx = metadata.AppendToOutgoingContext(ctx, "coracle-needs", strconv.FormatUint(r.needs(), 10))
			}
			if readsToEnd {
				ctx = metadata.AppendToOutgoingContext(ctx, "coracle-reads-to-end", "1")
			}
			return v1.NewKvServiceClient(conn).Scan(ctx, scan)
		}
		defer pages.close()
		renew := c.scanRenewer(ctx, keys, options)
		for isFirst := true; ; isFirst = false {
			part, err := pages.next(ctx)
			if err != nil {
				yield(Page{}, err)
				return
			} else if isFirst { // The version is fixed now, so later reads are as new as all pages.
				c.cluster.cache.forgetRange(c.keyspace, keys)
			}
			scan.ResumeToken = part.ResumeToken
			page := r.pageOf(part)
			if !yield(page, nil) || part.Done {
				return
			}
			renew(page)
		}
	}
}

// scanRenewer returns a function that reads and drops the page after the given one, if that is due.
// The scan itself reports an error that persists.
func (c *Client) scanRenewer(ctx context.Context, keys Range, options []ReadOption) func(Page) {
	renewed := time.Now()
	return func(page Page) {
		if !page.IsLast && time.Since(renewed) >= scanRenewAfter {
			rest := c.Pages(ctx, keys, append(slices.Clip(options), Resume(page.Token))...)
			rest(func(Page, error) bool { return false })
			renewed = time.Now()
		}
	}
}

// collect returns all entries of a scan, and for a query their positions.
func (c *Client) collect(
	ctx context.Context, keys Range, options ...ReadOption,
) (entries []*Entry, positions [][]byte, err error) {
	if page := c.pageAfter(ctx, keys, readingOf(options)); page.IsLast {
		return page.Entries, page.positions, nil
	}
	for page, err := range c.pages(ctx, keys, options, true) {
		if err != nil {
			return nil, nil, err
		}
		entries, positions = append(entries, page.Entries...), append(positions, page.positions...)
	}
	return entries, positions, nil
}

// isOnOneShard reports whether a range lies in one entity, or in a ring of one shard. A shard would
// refuse any other, but only after it has fixed a version and its node has fetched the map.
func (r *routes) isOnOneShard(keyspace string, keys Range) bool {
	if own := r.ringOf(keyspace); own == nil || len(own.shards) == 1 {
		return own != nil
	}
	first := max(keys.Start, keys.Prefix)
	entity, _, _ := r.entity(keyspace, []byte(first+"\x00"))
	if len(entity) == 0 || len(entity) > len(first) {
		return false
	}
	next := slices.Clone(entity)
	next[len(next)-1]++
	return strings.HasPrefix(keys.Prefix, string(entity)) || keys.End != "" && keys.End <= string(next)
}

// pageAfter reads a scan's first page from the nearest replica, if the read has a mark that allows it.
// A shard that lacks a part of the range refuses.
func (c *Client) pageAfter(ctx context.Context, keys Range, r *reading) Page {
	routes := c.cluster.routes.Load()
	if r.mark == "" || r.err != nil || r.wire.AtVersion != 0 ||
		routes.GetActiveVersion() < shortScanVersion || !routes.isOnOneShard(c.keyspace, keys) {
		return Page{}
	}
	first := []byte(max(keys.Start, keys.Prefix, "\x00"))
	response := c.readAfter(ctx, first, r.mark, func(read *v1.ReadOptions, route *v1.Route) *v1.PipelineRequest {
		scan := r.scanOf(c.keyspace, keys)
		scan.Read, scan.OnlyShard, scan.IgnoresVersion = read, route, true
		return &v1.PipelineRequest{Needs: r.needs(), Operation: &v1.PipelineRequest_Scan{Scan: scan}}
	})
	if response == nil {
		return Page{}
	}
	c.cluster.cache.forgetRange(c.keyspace, keys)
	return r.pageOf(response.GetScan())
}

// List returns up to limit entries after the cursor, which is "" at first, and the next cursor,
// which is "" at the end. A cursor is URL-safe and never expires; each call reads the newest state.
// Up to 1,000 keys of one shard are read like a Get, and with its options for freshness.
func (c *Client) List(
	ctx context.Context, keys Range, limit int, cursor string, options ...ReadOption,
) (entries []*Entry, next string, err error) {
	// As in the other clients, a cursor has its format, the direction, and the last key or position.
	r, head, lastBytesMax := readingOf(options), []byte{1, 0}, keyBytesMax
	if r.query != nil {
		head[0], lastBytesMax = 2, positionBytesMax
	}
	if r.reverse {
		head[1] = 1
	}
	options = append(slices.Clip(options), Limit(limit+1))
	decoded, err := base64.RawURLEncoding.DecodeString(cursor)
	last, hasHead := strings.CutPrefix(string(decoded), string(head))
	switch {
	case limit < 1 || limit > rangeKeysMax:
		return nil, "", refusal(InvalidArgument, "the limit is %d, must be 1 to %d", limit, rangeKeysMax)
	case cursor != "" && (err != nil || !hasHead || last == "" || len(last) > lastBytesMax):
		return nil, "", refusal(InvalidArgument, "the cursor is damaged, or from another kind of list or the "+
			"other direction: omit it to get the first page")
	case last == "":
	case r.query != nil:
		options = append(options, func(r *reading) { r.query.After = []byte(last) })
	case !r.reverse:
		keys.Start = max(keys.Start, last+"\x00")
	case keys.End == "" || last < keys.End:
		keys.End = last
	}
	entries, positions, err := c.collect(ctx, keys, options...)
	if len(entries) <= limit {
		return entries, "", err
	}
	if last = entries[limit-1].Key; r.query != nil {
		last = string(positions[limit-1])
	}
	return entries[:limit], base64.RawURLEncoding.EncodeToString(append(head, last...)), nil
}

// Deleted is the progress of deleting a range.
type Deleted struct {
	Keys    uint64  // It excludes steps whose responses were lost.
	Version Version // Of the last step.
	Token   []byte  // Continues from here; see [Steps].
	IsDone  bool
}

// Steps has the options of [Client.DeleteRangeSteps].
type Steps struct {
	Keys   uint32 // Per step and shard. Default 1,000.
	Resume []byte // The token of an earlier call for the same range.
}

func (c *Client) deletion(keys Range) (*v1.DeleteRangeRequest, error) {
	if !keys.isAll && keys.Prefix == "" && (keys.Start == "" || keys.End == "") {
		return nil, refusal(InvalidArgument, "a delete-range needs a prefix, or a start and an end, that are "+
			"not empty: to delete up to an end of the keyspace, pass All() or Range{Start: key}.All()")
	}
	request := &v1.DeleteRangeRequest{Keyspace: c.keyspace, All: keys.isAll}
	request.Start, request.End, request.Prefix = keys.bounds()
	return request, nil
}

// DeleteRange deletes, in steps, the keys that exist when it begins. Later writes survive. It needs
// the roles write and scan, and a range with a prefix, with both bounds, or from [Range.All].
func (c *Client) DeleteRange(ctx context.Context, keys Range) (deleted Deleted, err error) {
	for deleted, err = range c.DeleteRangeSteps(ctx, keys, Steps{}) {
	}
	return deleted, err
}

// DeleteRangeSteps is like [Client.DeleteRange], but yields its progress. The first step only fixes
// a version, and deletes nothing.
func (c *Client) DeleteRangeSteps(ctx context.Context, keys Range, steps Steps) iter.Seq2[Deleted, error] {
	return func(yield func(Deleted, error) bool) {
		request, err := c.deletion(keys)
		if err != nil {
			yield(Deleted{}, err)
			return
		}
		request.StepKeys, request.ResumeToken = steps.Keys, steps.Resume
		var deleted Deleted
		var before uint64 // Each stream counts from 0.
		parts := resumable[*v1.DeleteRangeResponse]{cluster: c.cluster, call: keys.call(c.keyspace)}
		parts.patience, parts.isReplaced, parts.call.isWrite = c.cluster.timeout(), hasSwitched, true
		parts.open = func(ctx context.Context, conn grpc.ClientConnInterface) (receiver[*v1.DeleteRangeResponse], error) {
			before = deleted.Keys
			return v1.NewKvServiceClient(conn).DeleteRange(ctx, request)
		}
		parts.call.span = Span{"delete_range", c.keyspace, 1}
		defer parts.close()
		for !deleted.IsDone {
			c.cluster.cache.forgetRange(c.keyspace, keys)
			part, err := parts.next(ctx)
			if c.cluster.cache.forgetRange(c.keyspace, keys); err != nil {
				yield(deleted, err)
				return
			}
			if len(request.ResumeToken) == 0 {
				parts.close()
			} else {
				parts.call.outcome = Unknown
			}
			request.ResumeToken = part.ResumeToken
			version := max(deleted.Version, Version(part.Version))
			deleted = Deleted{before + part.Deleted, version, part.ResumeToken, part.Done}
			if !yield(deleted, nil) {
				return
			}
		}
	}
}

// DeleteRangeAtomically deletes up to 10,000 keys of one entity at one version, or none.
func (c *Client) DeleteRangeAtomically(ctx context.Context, keys Range) (Deleted, error) {
	request, err := c.deletion(keys)
	if err != nil || keys.End != "" && keys.End <= keys.Start {
		return Deleted{IsDone: err == nil}, err
	}
	call := keys.call(c.keyspace)
	call.isWrite, call.span, request.Atomic = true, Span{"delete_range", c.keyspace, 1}, true
	c.cluster.cache.forgetRange(c.keyspace, keys)
	defer c.cluster.cache.forgetRange(c.keyspace, keys)
	response, err := c.cluster.pipelined(ctx, &call, func() *v1.PipelineRequest {
		request.RequestId = c.cluster.requestID(&call)
		return &v1.PipelineRequest{Operation: &v1.PipelineRequest_DeleteRange{DeleteRange: request}}
	})
	done := response.GetDeleteRange()
	return Deleted{Keys: done.GetDeleted(), Version: Version(done.GetVersion()), IsDone: err == nil}, err
}

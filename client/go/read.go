// Reads single keys and sets of keys.

package coracle

import (
	"cmp"
	"context"
	"encoding/base64"
	"encoding/binary"
	"errors"
	"hash/crc32"
	"slices"
	"strings"
	"time"

	v1 "coracle/v1"
)

// multiGetKeysMax is the most keys of one request. More are read in several.
const multiGetKeysMax = 1000

// multiGetReadsMax is how often a MultiGet begins, if a shard's history lacks the version that its
// parts need. It then fails with VersionGone.
const multiGetReadsMax = 8

// Entry is a key with its value.
type Entry struct {
	Key       string
	Value     []byte
	Version   Version   // Of the write that stored the value.
	ExpiresAt time.Time // Zero means never.
}

func entryOf(key string, wire *v1.Entry) *Entry {
	if wire == nil {
		return nil
	}
	return &Entry{Key: key, Value: wire.Value, Version: Version(wire.Version), ExpiresAt: expiryOf(wire.ExpiresAtMs)}
}

func expiryOf(ms uint64) time.Time {
	if ms == 0 {
		return time.Time{}
	}
	return time.UnixMilli(int64(ms))
}

// clone returns a copy that shares no memory, or nil.
func (e *Entry) clone() *Entry {
	if e == nil {
		return nil
	}
	return &Entry{strings.Clone(e.Key), slices.Clone(e.Value), e.Version, e.ExpiresAt}
}

// ReadOption changes a read. Without any, it sees every write that was acknowledged before it.
type ReadOption func(*reading)

type reading struct {
	wire       *v1.ReadOptions
	anyReplica bool
	mark       string
	limit      uint64
	reverse    bool
	keysOnly   bool
	resume     []byte
	query      *v1.IndexQuery
	cacheBound time.Duration
	err        error

	usesDeadline bool // See the field of resumable.
}

func readingOf(options []ReadOption) *reading {
	r := &reading{wire: &v1.ReadOptions{}}
	for _, option := range options {
		option(r)
	}
	return r
}

// needs returns the features without which a node must refuse the read.
func (r *reading) needs() (features uint64) {
	if r.wire.UnchangedSince != 0 {
		features |= featureUnchangedSince
	}
	if r.query != nil {
		features |= featureIndexQuery
	}
	return features
}

// At reads the state at a version within the keyspace's history, such as [Client.Snapshot]'s.
func At(version Version) ReadOption {
	return func(r *reading) {
		if r.wire.AtVersion = uint64(version); version == 0 {
			r.err = refusal(InvalidArgument, "there is no version 0: omit At to read the newest state")
		}
	}
}

// AnyReplica lets the nearest replica serve a linearizable read. It asks the leader how far to wait.
func AnyReplica() ReadOption { return func(r *reading) { r.anyReplica = true } }

// MaxStaleness lets the nearest replica answer with a state that is at most this old.
func MaxStaleness(age time.Duration) ReadOption {
	return func(r *reading) {
		r.wire.Consistency, r.anyReplica = v1.Consistency_CONSISTENCY_BOUNDED, true
		r.wire.MaxStalenessMs = uint64(max(age.Milliseconds(), 0))
	}
}

// AnyStaleness lets the nearest replica answer with whatever state it has.
func AnyStaleness() ReadOption {
	return func(r *reading) { r.wire.Consistency, r.anyReplica = v1.Consistency_CONSISTENCY_ANY, true }
}

// AfterWrite lets the nearest replica serve a Get, or a List of one shard, once it has the write with
// this [Result.Mark], from any process. Other reads, and those with an empty or damaged mark, are
// linearizable.
func AfterWrite(mark string) ReadOption {
	return func(r *reading) { r.mark, r.wire.Consistency, r.wire.MaxStalenessMs = mark, 0, 0 }
}

// sessionToken encodes a token that makes a replica of the shard wait for the index. A mark is one.
func sessionToken(shard, index uint64) []byte {
	token := append(make([]byte, 0, 39), 's', 1, 0)
	for _, number := range []uint64{0, shard, 0, index} {
		token = binary.BigEndian.AppendUint64(token, number)
	}
	return binary.BigEndian.AppendUint32(token, crc32.ChecksumIEEE(token))
}

// tokenOf returns the token in a mark, if it is undamaged and of this shard. A mark is untrusted.
func tokenOf(mark string, shard *v1.Shard) []byte {
	token, _ := base64.RawURLEncoding.DecodeString(mark)
	if shard == nil || len(token) != 39 ||
		string(token) != string(sessionToken(shard.Id, binary.BigEndian.Uint64(token[27:]))) {
		return nil
	}
	return token
}

// Get returns a key's entry, or nil if the key is absent.
func (c *Client) Get(ctx context.Context, key string, options ...ReadOption) (*Entry, error) {
	r := &reading{} // Most gets have no options, and need not send any.
	if len(options) > 0 {
		r = readingOf(options)
	}
	if r.err != nil {
		return nil, r.err
	} else if r.cacheBound != 0 {
		return c.getCached(ctx, key, r)
	}
	ctx, end := c.cluster.startSpan(ctx, Span{"get", c.keyspace, 1})
	get := &v1.GetRequest{Keyspace: c.keyspace, Key: []byte(key), Read: r.wire}
	var response *v1.PipelineResponse
	var err error
	if r.mark != "" && r.wire.AtVersion == 0 {
		response = c.readAfter(ctx, get.Key, r.mark, func(read *v1.ReadOptions, route *v1.Route) *v1.PipelineRequest {
			get := &v1.GetRequest{Keyspace: c.keyspace, Key: get.Key, Read: read, Route: route}
			return &v1.PipelineRequest{Operation: &v1.PipelineRequest_Get{Get: get}}
		})
	}
	if response == nil {
		call := &call{keyspace: c.keyspace, key: get.Key, anyReplica: r.anyReplica}
		response, err = c.cluster.pipelined(ctx, call, func() *v1.PipelineRequest {
			return &v1.PipelineRequest{Operation: &v1.PipelineRequest_Get{Get: get}}
		})
	}
	if end(err); err != nil {
		return nil, err
	}
	c.cluster.observeTime(response.GetGet().GetServed().GetServerTimeMs())
	entry := entryOf(key, response.GetGet().GetEntry())
	c.cluster.cache.observeRead(c.keyspace, key, entry)
	return entry, nil
}

// readAfter asks the nearest replica of a key once. It returns nil if the leader must serve the read.
func (c *Client) readAfter(
	ctx context.Context, key []byte, mark string, build func(*v1.ReadOptions, *v1.Route) *v1.PipelineRequest,
) *v1.PipelineResponse {
	shard := c.cluster.routes.Load().shard(c.keyspace, key)
	token := tokenOf(mark, shard)
	if token == nil {
		return nil
	}
	// A replica waits in vain for a forged index, so leave time for the leader.
	share := c.cluster.timeout() / 2
	if deadline, ok := ctx.Deadline(); ok {
		share = time.Until(deadline) / 2
	}
	call := &call{keyspace: c.keyspace, key: key, anyReplica: true, deadline: time.Now().Add(share)}
	read := &v1.ReadOptions{Consistency: v1.Consistency_CONSISTENCY_SESSION, Session: token}
	request := c.cluster.traced(ctx, build(read, &v1.Route{Shard: shard.Id, ShardEpoch: shard.Epoch}))
	response, _ := c.cluster.exchange(ctx, call, c.cluster.choose(call), c.cluster.attemptTimeout(), request)
	// An index says nothing about another shard's log.
	if cmp.Or(response.GetGet().GetServed(), response.GetScan().GetServed()).GetShard() == shard.Id {
		return response
	}
	return nil
}

// MultiGet returns the entries of many keys in their order, with nil for absent ones. It reads them
// at one version, unless [MaxStaleness] or [AnyStaleness] allows stale reads.
func (c *Client) MultiGet(ctx context.Context, keys []string, options ...ReadOption) ([]*Entry, error) {
	r := readingOf(options)
	if r.err != nil || len(keys) == 0 {
		return nil, r.err
	}
	var oldest uint64
	for reads := 1; ; reads++ {
		parts, err := c.readParts(ctx, keys, r)
		if err != nil {
			return nil, err
		}
		entries, err := c.atOneVersion(ctx, parts, oldest)
		var gone *Error
		if !errors.As(err, &gone) || !errors.Is(err, VersionGone) || reads == multiGetReadsMax {
			return entries, err
		}
		oldest = gone.number("oldest_version")
	}
}

// readPart is the keys of one request, their entries, and the versions at which those hold.
type readPart struct {
	keys     []string
	entries  []*Entry
	versions *v1.VersionSpan // Nil unless the read was linearizable.
}

// readParts reads keys in as many requests as their number and the size of their values need.
func (c *Client) readParts(ctx context.Context, keys []string, r *reading) ([]readPart, error) {
	if len(keys) <= multiGetKeysMax {
		part, err := c.batchGet(ctx, keys, r)
		if len(keys) == 1 || !errors.Is(err, TooLarge) {
			return []readPart{part}, err
		}
	}
	half := min(len(keys)/2, multiGetKeysMax)
	first, err := c.readParts(ctx, keys[:half], r)
	if err != nil {
		return nil, err
	}
	rest, err := c.readParts(ctx, keys[half:], r)
	return append(first, rest...), err
}

// atOneVersion joins the parts. If one ends before another begins, it reads those that are behind
// again, at no version below oldest.
func (c *Client) atOneVersion(ctx context.Context, parts []readPart, oldest uint64) ([]*Entry, error) {
	var version uint64
	for _, part := range parts {
		version = max(version, part.versions.GetFirst())
	}
	isBehind := func(part readPart) bool { return part.versions != nil && part.versions.Last < version }
	if slices.ContainsFunc(parts, isBehind) {
		version = max(version, oldest)
	}
	var entries []*Entry
	var gone error
	for _, part := range parts {
		if isBehind(part) {
			again, err := c.MultiGet(ctx, part.keys, At(Version(version)))
			if errors.Is(err, VersionGone) {
				gone = err // The read wakes a quiet shard. All must have had one before the next attempt.
			} else if err != nil {
				return nil, err
			}
			part.entries = again
		}
		entries = append(entries, part.entries...)
	}
	if gone != nil {
		return nil, gone
	}
	return entries, nil
}

func (c *Client) batchGet(ctx context.Context, keys []string, r *reading) (readPart, error) {
	get := &v1.BatchGetRequest{Keyspace: c.keyspace, Read: r.wire}
	for _, key := range keys {
		get.Keys = append(get.Keys, []byte(key))
	}
	call := &call{keyspace: c.keyspace, key: get.Keys[0], anyReplica: r.anyReplica}
	call.span = Span{"batch_get", c.keyspace, len(keys)}
	response, err := c.cluster.pipelined(ctx, call, func() *v1.PipelineRequest {
		return &v1.PipelineRequest{Needs: r.needs(), Operation: &v1.PipelineRequest_BatchGet{BatchGet: get}}
	})
	if err != nil {
		return readPart{}, err
	}
	items := response.GetBatchGet().GetItems()
	if len(items) != len(keys) {
		return readPart{}, refusal(Internal, "the response does not match the request")
	}
	entries := make([]*Entry, len(keys))
	for i, item := range items {
		entries[i] = entryOf(keys[i], item.Entry)
		c.cluster.cache.observeRead(c.keyspace, keys[i], entries[i])
	}
	return readPart{keys, entries, response.GetBatchGet().GetVersions()}, nil
}

// Snapshot fixes a version that covers every acknowledged write of all keyspaces. Pass it to [At]
// or [WatchOptions]. It stays readable for a keyspace's history, by default a minute. In a cluster
// with several rings, a view of another keyspace than "default" covers only that keyspace's ring.
func (c *Client) Snapshot(ctx context.Context) (version Version, err error) {
	return c.snapshot(ctx, c.keyspace == "default")
}

// snapshot fixes a version on the keyspace's ring, or on all.
func (c *Client) snapshot(ctx context.Context, onAllRings bool) (version Version, err error) {
	// A map without the keyspace may also lack its ring.
	if _, err := c.cluster.ringName(ctx, c.keyspace); err != nil {
		return 0, err
	}
	ctx, end := c.cluster.startSpan(ctx, Span{"snapshot", c.keyspace, 1})
	err = c.cluster.retry(ctx, &call{keyspace: c.keyspace}, func(ctx context.Context, n *node) error {
		request := &v1.SnapshotRequest{Rings: c.cluster.routes.Load().snapshotRings(c.keyspace, onAllRings)}
		response, err := v1.NewFeedServiceClient(n).Snapshot(ctx, request)
		version = Version(response.GetVersion())
		return err
	})
	end(err)
	return version, err
}

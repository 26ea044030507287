// Creates, lists and drops the indexes of a keyspace.

package coracle

import (
	"context"
	"errors"
	"slices"
	"time"

	v1 "coracle/v1"
)

// The pause between the polls of a fill doubles, so that a small index is ready at once, and a large
// one costs little.
const fillPauseFirst, fillPauseMax = 10 * time.Millisecond, time.Second

// IndexOptions has the definition of a new index.
type IndexOptions struct {
	// Fields are one to four of these: "$.a.b" is a member of a JSON value, "key[2]" a part of the key
	// as [SplitKey] counts them, and "entity" the key's entity. A key that lacks one is not in the index.
	Fields []string
	// Match selects keys by their parts, as in "*/member/*". Default all keys.
	Match string
	// Progress is called with each state of the fill that the client learns, up to the filled one.
	Progress func(IndexInfo)
}

// IndexInfo is the definition of an index, and how far it is filled.
type IndexInfo struct {
	Name                 string
	Fields               []string
	Match                string
	IsFilled             bool // It answers queries.
	Shards, ShardsFilled int
	KeysRead             uint64 // To fill it.
}

func indexInfoOf(status *v1.IndexStatus) IndexInfo {
	index := status.GetIndex()
	return IndexInfo{
		Name: index.GetName(), Fields: index.GetFields(), Match: index.GetMatch(), IsFilled: status.Filled,
		Shards: int(status.Shards), ShardsFilled: int(status.ShardsFilled), KeysRead: status.KeysRead,
	}
}

// CreateIndex declares one of a keyspace's at most eight indexes, waits until it is filled, and returns
// it. Writes go on meanwhile. A new index needs the role admin. Repeating a definition, as at every
// start, needs only scan; another one of this name fails with [Conflict].
//
// Only the context limits the wait, unless the cluster is silent for six times [Config.Timeout]. At the
// deadline the error is [IndexNotFilled]. The fill then goes on, and the call can be repeated.
func (c *Client) CreateIndex(ctx context.Context, name string, options IndexOptions) (*Index, error) {
	request := &v1.CreateIndexRequest{Keyspace: c.keyspace, Name: name, Fields: options.Fields, Match: options.Match}
	var index *v1.Index
	err := c.cluster.retry(ctx, &call{keyspace: c.keyspace, isWrite: true}, func(ctx context.Context, n *node) error {
		response, err := v1.NewClusterServiceClient(n).CreateIndex(ctx, request)
		index = response.GetIndex()
		return err
	})
	if err != nil {
		return nil, err
	}
	err = c.awaitFill(ctx, index, options.Progress)
	if _, hasDeadline := ctx.Deadline(); hasDeadline && errors.Is(err, context.DeadlineExceeded) {
		e := refusal(IndexNotFilled, "the index %q was not filled in time, and its fill goes on: call "+
			"CreateIndex again, or see `coracle index ls -k %s`", name, c.keyspace)
		e.cause = context.DeadlineExceeded
		return nil, e
	} else if err != nil {
		return nil, err
	}
	return c.Index(name), nil
}

// awaitFill polls until an index is filled, or a successor that is defined alike.
func (c *Client) awaitFill(ctx context.Context, index *v1.Index, progress func(IndexInfo)) error {
	// The map of the node that answers may lag, so an index counts as dropped only after a while.
	listedAt := time.Now()
	for pause := fillPauseFirst; ; pause = min(2*pause, fillPauseMax) {
		limited, cancel := c.cluster.withLongTimeout(ctx)
		statuses, err := c.indexStatuses(limited)
		if cancel(); err != nil {
			return err
		}
		at := slices.IndexFunc(statuses, func(status *v1.IndexStatus) bool {
			it := status.GetIndex()
			return it.GetId() >= index.GetId() && it.GetName() == index.GetName() &&
				slices.Equal(it.GetFields(), index.GetFields()) && it.GetMatch() == index.GetMatch()
		})
		if at >= 0 {
			if progress != nil {
				progress(indexInfoOf(statuses[at]))
			}
			if listedAt = time.Now(); statuses[at].Filled {
				return nil
			}
		} else if time.Since(listedAt) > c.cluster.timeout() {
			e := refusal(NotFound, "the index %q was dropped before it was filled", index.GetName())
			e.Reason = "INDEX_NOT_FOUND"
			return e
		}
		if !sleep(ctx, pause) {
			return ended(ctx, "the index to be filled")
		}
	}
}

// Indexes returns the keyspace's indexes, from the oldest.
func (c *Client) Indexes(ctx context.Context) (indexes []IndexInfo, err error) {
	statuses, err := c.indexStatuses(ctx)
	for _, status := range statuses {
		indexes = append(indexes, indexInfoOf(status))
	}
	return indexes, err
}

func (c *Client) indexStatuses(ctx context.Context) (statuses []*v1.IndexStatus, err error) {
	err = c.cluster.retry(ctx, &call{keyspace: c.keyspace}, func(ctx context.Context, n *node) error {
		response, err := v1.NewClusterServiceClient(n).ListIndexes(ctx, &v1.ListIndexesRequest{Keyspace: c.keyspace})
		statuses = response.GetIndexes()
		return err
	})
	return statuses, err
}

// DropIndex removes an index, and leaves the keys. It returns false if there was none. It needs the
// role admin.
func (c *Client) DropIndex(ctx context.Context, name string) (bool, error) {
	var found *v1.Index
	send := func(id uint32) error {
		request := &v1.DropIndexRequest{Keyspace: c.keyspace, Name: name, Id: id, ValidateOnly: id == 0}
		return c.cluster.retry(ctx, &call{keyspace: c.keyspace, isWrite: id != 0}, func(ctx context.Context, n *node) error {
			response, err := v1.NewClusterServiceClient(n).DropIndex(ctx, request)
			found = response.GetIndex()
			return err
		})
	}
	// Without the id, a retried or delayed attempt could drop a new index of the same name.
	err := send(0)
	if err == nil {
		err = send(found.GetId())
	}
	if e, ok := err.(*Error); ok && e.Reason == "INDEX_NOT_FOUND" {
		return false, nil
	}
	return err == nil, err
}

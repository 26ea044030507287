// Creates keyspaces and subscriptions, so that a service can set itself up.

package coracle

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	v1 "coracle/v1"
)

const (
	subscriptionsKeyspace = "subscriptions"
	// Nodes hold history for at most this many subscriptions, each with this many partitions.
	subscriptionsMax, partitions = 256, 64
	day                          = 24 * time.Hour
	// The stored timeout that means none unless it is marked as chosen.
	ackTimeoutUnasked = 30 * time.Second
)

// KeyspaceOptions has the settings of a new keyspace. By default each key is an entity of its own.
type KeyspaceOptions struct {
	Delimiter    byte          // If not 0, an entity is a key's part up to and including this byte.
	PrefixBytes  uint32        // If not 0, an entity is this many of a key's first bytes.
	History      time.Duration // How long old versions stay readable. Default 60 s.
	ChangeLogOff bool          // Writes cost less, but there are no watches or subscriptions.
}

// CreateKeyspace creates a keyspace and returns a view of it. It fails with [Conflict] if one of
// this name has other settings. It needs the role admin. In a cluster with several rings, a new one
// needs [Client.CreateKeyspaceIn].
func (c *Client) CreateKeyspace(ctx context.Context, name string, options KeyspaceOptions) (*Client, error) {
	return c.CreateKeyspaceIn(ctx, "", name, options)
}

// CreateKeyspaceIn is [Client.CreateKeyspace] in a ring. A keyspace never changes its ring.
func (c *Client) CreateKeyspaceIn(ctx context.Context, ring, name string, options KeyspaceOptions) (*Client, error) {
	request := &v1.CreateKeyspaceRequest{Name: name, Ring: ring, HistoryMs: millis(options.History)}
	if ring != "" && ring != defaultRing {
		// This gives NotFound, where the node would answer InvalidArgument.
		isFound, err := c.cluster.find(ctx, func(r *routes) bool {
			return slices.ContainsFunc(r.Rings, func(it *v1.Ring) bool { return it.Name == ring })
		})
		if !isFound {
			return nil, cmp.Or(err, error(refusal(NotFound, "there is no ring %q: see `coracle ring ls`", ring)))
		}
	}
	switch request.ChangeLogOff = options.ChangeLogOff; {
	case options.Delimiter != 0 && options.PrefixBytes != 0:
		return nil, refusal(InvalidArgument, "set either Delimiter or PrefixBytes")
	case options.Delimiter != 0:
		request.EntityRule = &v1.EntityRule{Kind: &v1.EntityRule_Delimiter{Delimiter: uint32(options.Delimiter)}}
	case options.PrefixBytes != 0:
		request.EntityRule = &v1.EntityRule{Kind: &v1.EntityRule_Prefix{Prefix: options.PrefixBytes}}
	}
	err := c.cluster.retry(ctx, &call{isWrite: true}, func(ctx context.Context, n *node) error {
		_, err := v1.NewClusterServiceClient(n).CreateKeyspace(ctx, request)
		return err
	})
	if err != nil {
		return nil, err
	}
	c.lookUp(ctx, name)
	return c.Keyspace(name), nil
}

// lookUp returns a keyspace's settings, or nil. A new one takes a moment to reach every map.
func (c *Client) lookUp(ctx context.Context, name string) (info *v1.Keyspace) {
	ctx, cancel := context.WithTimeout(ctx, c.cluster.attemptTimeout())
	defer cancel()
	_ = c.cluster.retry(ctx, &call{}, func(ctx context.Context, n *node) error {
		err := c.cluster.fetchMap(ctx, n)
		if info = c.cluster.routes.Load().keyspaces[name]; info != nil {
			return nil
		}
		// This kind is retried without a token, and starts no survey.
		return cmp.Or(err, error(refusal(RateLimited, "no keyspace %q yet", name)))
	})
	return info
}

// ensureStore creates the keyspace of the queues or subscriptions in the ring of the client's
// keyspace, and returns a view of it. Each of them is one entity.
func (c *Client) ensureStore(ctx context.Context, base string) (*Client, error) {
	name, ring, err := c.cluster.feedKeyspace(ctx, base, c.keyspace)
	if err != nil {
		return nil, err
	}
	info := c.cluster.routes.Load().keyspaces[name]
	if info == nil {
		return c.CreateKeyspaceIn(ctx, ring, name, KeyspaceOptions{Delimiter: '/'})
	}
	if info.EntityRule.GetDelimiter() != '/' {
		return nil, refusal(Conflict, "keyspace %q exists with another entity rule than the delimiter "+
			`"/": move its keys elsewhere and delete it`, name)
	}
	return c.Keyspace(name), nil
}

// checkRingIsNamed returns the refusal of a new queue or subscription (noun), if the cluster has
// several rings and this client is no view.
func (c *Client) checkRingIsNamed(noun, name string) error {
	if c.isView || !c.cluster.routes.Load().hasRings() {
		return nil
	}
	return refusal(InvalidArgument, "the cluster has several rings, and none is named for the new %s %q: "+
		`create it through Keyspace(name), where "default" selects the ring default`, noun, name)
}

// SubscriptionOptions has the settings of a new subscription. A zero field has its default.
type SubscriptionOptions struct {
	Prefix       string        // Only keys that begin with it.
	After        Version       // Start above this version. Default now.
	WithSnapshot bool          // First deliver the keys that exist at the start.
	WithBefore   bool          // Also deliver the entry that each change replaced.
	Keep         time.Duration // For unacknowledged changes. Default one day, at most seven.
	AckTimeout   time.Duration // At most a day. By default a delivery lasts while it is held.
	Retries      Retries       // Set Attempts to get dead letters.
}

// CreateSubscription creates a consumer group for the changes of this keyspace. It returns false,
// and changes nothing, if one of this name exists. It fails with [Conflict] if that one has another
// keyspace, Prefix or WithBefore, or a shorter Keep or AckTimeout than the options name. Its members
// run in Rust, Python or Node.js.
func (c *Client) CreateSubscription(ctx context.Context, name string, options SubscriptionOptions) (bool, error) {
	record, err := c.subscriptionRecord(ctx, options)
	if err := cmp.Or(checkName("subscription", name, 57), err); err != nil {
		return false, err
	}
	if refused := c.checkRingIsNamed("subscription", name); refused != nil {
		if exists, err := c.Keyspace(subscriptionsKeyspace).hasSubscription(ctx, name, record, options); exists || err != nil {
			return false, err
		}
		return false, refused
	}
	store, err := c.ensureStore(ctx, subscriptionsKeyspace)
	if err != nil {
		return false, err
	} else if _, err := c.ensureStore(ctx, queuesKeyspace); err != nil {
		return false, err
	}
	if exists, err := store.hasSubscription(ctx, name, record, options); exists || err != nil {
		return false, err
	}
	count := 0
	for entry, err := range store.Scan(ctx, All(), KeysOnly()) {
		if err != nil {
			return false, err
		} else if strings.HasSuffix(entry.Key, "/settings") {
			count++
		}
	}
	if count >= subscriptionsMax {
		return false, refusal(TooLarge, "the cluster has %d subscriptions: remove one", count)
	}
	now, err := c.snapshot(ctx, false)
	if err != nil {
		return false, err
	} else if options.After.Time().After(now.Time().Add(time.Second)) {
		return false, refusal(InvalidArgument, "version %d is ahead of the cluster's %d", options.After, now)
	}
	ops := []Op{Put(name+"/settings", encode(record), IfAbsent())}
	for i := range uint64(partitions) {
		arc := &v1.ArcVersion{Start: i << 58, End: (i + 1) << 58, Version: uint64(cmp.Or(options.After, now))}
		partition := &v1.PartitionRecord{Cursors: []*v1.ArcVersion{arc}}
		if options.WithSnapshot {
			guard := &v1.ArcVersion{Start: arc.Start, End: arc.End, Version: 1<<64 - 1}
			partition.Existing, partition.Cursors = &v1.ExistingKeys{}, append(partition.Cursors, guard)
		}
		ops = append(ops, Put(fmt.Sprintf("%s/partitions/%02d", name, i), encode(partition)))
	}
	if _, err = store.Batch(ctx, ops...); errors.Is(err, ConditionFailed) {
		_, err = store.hasSubscription(ctx, name, record, options)
		return false, err
	}
	return err == nil, err
}

// hasSubscription reports whether this keyspace of subscriptions has one of this name, and fails if
// that one delivers something else than the record, or allows less time than the options name.
func (c *Client) hasSubscription(
	ctx context.Context, name string, record *v1.SubscriptionRecord, options SubscriptionOptions,
) (bool, error) {
	entry, err := c.Get(ctx, name+"/settings")
	if errors.Is(err, NotFound) {
		return false, nil
	} else if entry == nil {
		return false, err
	}
	old := &v1.SubscriptionRecord{}
	if proto.Unmarshal(entry.Value, old) != nil || old.KeyspaceId != record.KeyspaceId ||
		!bytes.Equal(old.Prefix, record.Prefix) || old.WithBefore != record.WithBefore {
		return true, refusal(Conflict, "subscription %q exists for keyspace %q (id %d), Prefix %q and "+
			"WithBefore %t: choose another name, or first run `coracle subscription rm %s`",
			name, old.Keyspace, old.KeyspaceId, old.Prefix, old.WithBefore, name)
	}
	tooShort := func(flag string, storedMs uint64, named time.Duration) error {
		return refusal(Conflict, "subscription %q exists with a shorter time, %d ms: raise it with "+
			"`coracle subscription set %s -k %s %s %ds`", name, storedMs, name, old.Keyspace, flag,
			(millis(named)+999)/1000)
	}
	hasTimeout := old.AckTimeoutMs != 0 && (old.AckTimeoutChosen || old.AckTimeoutMs != millis(ackTimeoutUnasked))
	if millis(options.Keep) > old.KeepMs {
		return true, tooShort("--keep", old.KeepMs, options.Keep)
	} else if hasTimeout && millis(options.AckTimeout) > old.AckTimeoutMs {
		return true, tooShort("--ack-timeout", old.AckTimeoutMs, options.AckTimeout)
	}
	return true, nil
}

func (c *Client) subscriptionRecord(ctx context.Context, options SubscriptionOptions) (*v1.SubscriptionRecord, error) {
	info, retries := c.lookUp(ctx, c.keyspace), options.Retries.or(math.MaxUint32, 30*time.Second)
	keep, ack := cmp.Or(options.Keep, day), cmp.Or(options.AckTimeout, ackTimeoutUnasked)
	switch {
	case info == nil:
		return nil, refusal(NotFound, "no node knows a keyspace %q", c.keyspace)
	case info.ChangeLogOff || info.HistoryMs < 60_000:
		return nil, refusal(InvalidArgument, "a subscription needs the change log and a history of "+
			"at least a minute: run `coracle keyspace set %s`", c.keyspace)
	case min(keep, ack, retries.BackoffMin) < 0 || retries.BackoffMin > retries.BackoffMax ||
		keep > 7*day || max(ack, retries.BackoffMax) > day:
		return nil, refusal(InvalidArgument, "Keep must be at most seven days, AckTimeout and "+
			"BackoffMax at most one, BackoffMin at most BackoffMax, and none negative")
	}
	return &v1.SubscriptionRecord{
		Keyspace: info.Name, KeyspaceId: info.Id, Prefix: []byte(options.Prefix), KeepMs: millis(keep),
		AckTimeoutMs: millis(ack), WithBefore: options.WithBefore, AttemptsMax: retries.Attempts,
		BackoffMinMs: millis(retries.BackoffMin), BackoffMaxMs: millis(retries.BackoffMax),
		AttemptsChosen: retries.Attempts != math.MaxUint32, AckTimeoutChosen: options.AckTimeout != 0,
	}, nil
}

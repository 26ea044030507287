// Package coracle is the Go client of Coracle, a strongly consistent key-value service.
//
// A [Client] sends each call to its shard's leader and retries it through failovers. A retried
// write is applied once. Every failure is an [*Error], which says whether the write was applied.
package coracle

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"net"
	"os"
	"strings"
	"time"
)

// Config has the settings of a client. Its zero value suits a cluster without TLS.
type Config struct {
	// Credentials turns on TLS. It is a file from `coracle cert client`, a file with only the CA,
	// or a folder with tls.crt, tls.key and ca.crt. The client reads it again every 10 s and
	// after a refusal, and keeps the earlier content while it is unusable.
	Credentials string
	// TLS turns on TLS with the program's own certificates.
	TLS *tls.Config
	// NodeName is the DNS name in the nodes' certificates. Default node.coracle.internal.
	NodeName string
	// Token is a token or JWT. It needs TLS.
	Token string
	// TokenFile is a file with one. The client follows it like Credentials.
	TokenFile string
	// Zone and Region are where this process runs. Reads that allow it prefer replicas there.
	// Region defaults to $CORACLE_REGION.
	Zone, Region string
	// Timeout limits a call whose context has no deadline, and each page of a scan, with their
	// retries. Default 5 s, and more if the cluster spans regions.
	Timeout time.Duration
	// Traceparent returns the W3C traceparent of a call's context, or "" for none.
	Traceparent func(context.Context) string
	// StartSpan starts the span of a call, and returns its context and what ends it. The module
	// coracleotel sets this and Traceparent for OpenTelemetry.
	StartSpan func(context.Context, Span) (context.Context, func(error))
	// CacheBytes is the memory for [Cached] reads. By default there is none.
	CacheBytes int
	// AddressMap replaces the addresses of seeds and nodes, as for tunnels.
	AddressMap map[string]string
}

// Client reads and writes the keys of one keyspace. It is safe for concurrent use.
type Client struct {
	cluster  *cluster
	keyspace string
	isView   bool
}

// Version orders all writes of a cluster.
type Version uint64

// logicalBits are the low bits of a version, which count writes within a millisecond.
const logicalBits = 16

// Time returns when the write with this version happened, by the cluster's clock.
func (v Version) Time() time.Time { return time.UnixMilli(int64(v >> logicalBits)) }

// Connect connects with the default settings. See [Config.Connect].
func Connect(ctx context.Context, seeds string) (*Client, error) {
	return Config{}.Connect(ctx, seeds)
}

// Connect returns a client of the keyspace "default", once a node has sent the shard map. The seeds
// are some nodes, such as "n1:7400,n2:7400". Name those of a standby too, and the client follows
// when it is promoted. Seeds of two unrelated clusters fail with [InvalidArgument]. The context
// limits only this call.
func (config Config) Connect(ctx context.Context, seeds string) (*Client, error) {
	var addresses []string
	for _, seed := range strings.Split(seeds, ",") {
		seed = strings.TrimSpace(seed)
		if _, _, err := net.SplitHostPort(seed); err != nil || strings.Contains(seed, "/") {
			return nil, refusal(InvalidArgument, "the seed %q is not host:port", seed)
		}
		addresses = append(addresses, seed)
	}
	config.Region = cmp.Or(config.Region, os.Getenv("CORACLE_REGION"))
	c, err := connect(ctx, config, addresses)
	if err != nil {
		return nil, err
	}
	return &Client{cluster: c, keyspace: "default"}, nil
}

// Keyspace returns a view of another keyspace, on the same connections.
func (c *Client) Keyspace(name string) *Client {
	return &Client{cluster: c.cluster, keyspace: cmp.Or(name, "default"), isView: true}
}

// Close ends all calls, watches and renewals of the client and its views. Locks are left to
// expire. On a view it does nothing.
func (c *Client) Close() error {
	if !c.isView {
		c.cluster.close()
	}
	return nil
}

// sleep waits for the duration, and returns false if the context ends first.
func sleep(ctx context.Context, duration time.Duration) bool {
	select {
	case <-time.After(duration):
		return ctx.Err() == nil
	case <-ctx.Done():
		return false
	}
}

// notify leaves a signal in a channel with room for one, unless it has one.
func notify(signals chan<- struct{}) {
	select {
	case signals <- struct{}{}:
	default:
	}
}

// ended returns the error of a call that its context has ended between attempts.
func ended(ctx context.Context, waitingFor string) *Error {
	e := refusal(TimedOut, "%v while waiting for %s", ctx.Err(), waitingFor)
	if e.cause = ctx.Err(); errors.Is(e.cause, context.Canceled) {
		e.Kind = Canceled
	}
	return e
}

// millis rounds up, so that a short span does not become 0, which means none.
func millis(span time.Duration) uint64 {
	return (uint64(max(span, 0)) + uint64(time.Millisecond) - 1) / uint64(time.Millisecond)
}

// Provides locks and elections. Their keys are those of the other clients: the value is a random id
// of 32 hexadecimal digits, a colon, and a payload. docs/transactions.md has the guarantees.

package coracle

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"iter"
	"log/slog"
	"regexp"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// lockTTLMin lets the validity outlast a failover.
	lockTTLMin = 5 * time.Second
	// clockMargin is four clock bounds: the leaders that write a key and judge its expiry may each
	// be two off.
	clockMargin = 4 * clockBound
	// watchedPollInterval is the pause between reads of a watched key. A watch stalls silently.
	watchedPollInterval = 2 * time.Second
	// outOfTurnWait is the time that a queued waiter leaves to those ahead when it finds the lock
	// free. If the lock is free then too, the line is stuck, and the waiter tries out of turn.
	outOfTurnWait = time.Second
)

// ErrLockLost is wrapped by the [ConditionFailed] of a lock's writes and release after its loss.
var ErrLockLost = errors.New("coracle: the lock was lost")

var holderID = regexp.MustCompile(`^[0-9a-fA-F]{32}:`)

// Lock is an acquired lock or a won election. The client renews it until it is released or lost.
// A loss is also logged as a warning, through [log/slog].
type Lock struct {
	client *Client
	key    string
	value  []byte
	ttl    time.Duration
	token  Version
	ctx    context.Context
	end    context.CancelFunc
	// isReliedOn says that a loss would be news: from the acquisition to the first loss or release.
	isReliedOn atomic.Bool
	// isReleasing says that the holder has begun a release.
	isReleasing atomic.Bool

	mu   sync.Mutex
	sent time.Time // When the last successful write was first sent. Its TTL began no earlier.
}

// Lock waits for the lock that is the key name, also through outages, until the context ends. If
// its holder dies, a lock is free after ttl, which is at least 5 s; 30 s suits most. A release wakes
// the client that has waited longest, but any caller may take a free lock.
func (c *Client) Lock(ctx context.Context, name string, ttl time.Duration) (*Lock, error) {
	return c.Campaign(ctx, name, nil, ttl)
}

// TryLock takes the lock if it is free, and returns nil if it is held.
func (c *Client) TryLock(ctx context.Context, name string, ttl time.Duration) (*Lock, error) {
	return c.claim(ctx, name, nil, ttl)
}

// Campaign waits like [Client.Lock] to lead an election. Observers then see value, such as an
// address. Release the lock to resign.
func (c *Client) Campaign(ctx context.Context, name string, value []byte, ttl time.Duration) (*Lock, error) {
	if err := checkLockTTL(ttl); err != nil {
		return nil, err
	}
	// Only the first of this client's waiters asks, or each release would cost a request of each.
	at := place{c.keyspace, name}
	if !c.cluster.lockTurns.take(ctx, at) {
		return nil, ended(ctx, fmt.Sprintf("the lock %q", name))
	}
	defer c.cluster.lockTurns.pass(at)
	lock, err := c.claim(ctx, name, value, ttl)
	if lock != nil || err != nil && !isPassing(err) {
		return lock, err
	}
	// Reading first keeps the waiters' failed attempts out of the shard's log.
	for holder, err := range c.poll(ctx, name, true) {
		if holder == nil && err == nil {
			lock, err = c.claim(ctx, name, value, ttl)
		}
		if lock != nil || err != nil && !isPassing(err) {
			return lock, err
		}
	}
	return nil, ended(ctx, fmt.Sprintf("the lock %q", name))
}

// Leader returns the value of an election's leader, or nil if it has none.
func (c *Client) Leader(ctx context.Context, name string) ([]byte, error) {
	holder, err := c.Get(ctx, name)
	return payloadOf(holder), err
}

// Observe yields what [Client.Leader] returns, at once and after each change of leader. It may skip
// leaders but never goes back, and it waits out outages.
func (c *Client) Observe(ctx context.Context, name string) iter.Seq2[[]byte, error] {
	return func(yield func([]byte, error) bool) {
		last, isFirst := []byte(nil), true
		for holder, err := range c.poll(ctx, name, false) {
			var value []byte
			if holder != nil {
				value = holder.Value
			}
			if isPassing(err) || err == nil && !isFirst && bytes.Equal(value, last) {
				continue
			}
			if last, isFirst = value, false; !yield(payloadOf(holder), err) || err != nil {
				return
			}
		}
		yield(nil, ended(ctx, "a new leader"))
	}
}

func payloadOf(holder *Entry) []byte {
	if holder == nil {
		return nil
	}
	return append([]byte{}, holder.Value[len(holderID.Find(holder.Value)):]...)
}

// poll reads a key whenever it may have changed or expired, until the context ends. With inLine,
// it leaves changes and expiries to the waiters that came earlier.
func (c *Client) poll(ctx context.Context, key string, inLine bool) iter.Seq2[*Entry, error] {
	return func(yield func(*Entry, error) bool) {
		ctx, cancel := context.WithCancel(withoutSpans(ctx))
		defer cancel()
		for w := (&waiter{client: c, keys: Key(key), inLine: inLine}); ctx.Err() == nil; {
			entry, err := c.Get(ctx, key)
			if entry == nil && err == nil && w.isQueued.Load() {
				w.wait(ctx, outOfTurnWait)
				entry, err = c.Get(ctx, key)
			}
			if !yield(entry, err) {
				return
			}
			limit := watchedPollInterval
			if err != nil {
				limit = pollInterval
			} else if entry != nil && !entry.ExpiresAt.IsZero() && !w.isQueued.Load() {
				left := entry.ExpiresAt.Sub(time.UnixMilli(int64(c.cluster.nowMs())))
				limit = min(limit, max(left, 20*time.Millisecond))
			}
			w.wait(ctx, limit)
		}
	}
}

func checkLockTTL(ttl time.Duration) error {
	if ttl < lockTTLMin {
		return refusal(InvalidArgument, "the ttl of a lock is %v, must be at least %v", ttl, lockTTLMin)
	}
	return nil
}

// claim makes one attempt under a new id, so that a delayed write of an earlier one revives no guard.
func (c *Client) claim(ctx context.Context, name string, payload []byte, ttl time.Duration) (*Lock, error) {
	if err := checkLockTTL(ttl); err != nil {
		return nil, err
	}
	l := &Lock{client: c, key: name, value: append([]byte(randomID()+":"), payload...), ttl: ttl}
	l.ctx, l.end = context.WithCancel(c.cluster.ctx)
	result, err := l.put(ctx, IfAbsent())
	isWritten := err == nil || err.(*Error).Outcome != NotApplied
	if err == nil && l.untilRenewal() <= 0 {
		_, err = l.put(ctx, IfValue(l.value))
	}
	if err == nil && !l.IsHeld() {
		err = refusal(TimedOut, "the cluster answers too slowly to hold a lock for %v: raise its ttl", ttl)
	}
	if err == nil {
		l.token = result.Version
		l.isReliedOn.Store(true)
		go l.renew()
		go l.lapse()
		return l, nil
	}
	if l.end(); isWritten {
		go l.Release(context.Background())
	}
	if errors.Is(err, ConditionFailed) {
		return nil, nil
	}
	return nil, err
}

func (l *Lock) put(ctx context.Context, condition WriteOption) (Result, error) {
	sent := time.Now()
	result, err := l.client.Put(withoutSpans(ctx), l.key, l.value, TTL(l.ttl), condition)
	if err == nil {
		l.mu.Lock()
		defer l.mu.Unlock()
		l.sent = sent
	}
	return result, err
}

// validity is how long a write lets the holder rely on the lock. Its clock may lose 1 %.
func (l *Lock) validity() time.Duration { return l.ttl - l.ttl/100 - clockMargin }

// age returns the time since the last successful write was first sent.
func (l *Lock) age() time.Duration {
	l.mu.Lock()
	defer l.mu.Unlock()
	return age(l.sent)
}

// untilRenewal leaves two thirds of the validity for a renewal's retries.
func (l *Lock) untilRenewal() time.Duration { return l.validity()/3 - l.age() }

func (l *Lock) renew() {
	for sleep(l.ctx, max(l.untilRenewal(), pollInterval)) && l.IsHeld() {
		if _, err := l.put(l.ctx, IfValue(l.value)); errors.Is(err, ConditionFailed) {
			l.lose()
		}
	}
}

func (l *Lock) lapse() {
	for l.IsHeld() {
		sleep(l.ctx, min(l.validity()-l.age(), time.Second))
	}
}

// lose ends the lock against the holder's will, unless it has ended.
func (l *Lock) lose() {
	isNews := l.ctx.Err() == nil && l.isReliedOn.Swap(false)
	l.end() // First, because a log can block.
	if isNews {
		l.warnOfLoss()
	}
}

func (l *Lock) warnOfLoss() {
	slog.Warn("coracle: the lock was lost, so another holder may have it", "lock", l.key)
}

// IsHeld reports whether the holder may still rely on the lock, without asking the cluster. It turns
// false for good on release, on a refused renewal, and before the key can expire.
func (l *Lock) IsHeld() bool {
	if l.age() >= l.validity() {
		l.lose()
	}
	return l.ctx.Err() == nil
}

// Context returns a context that ends when [Lock.IsHeld] turns false. Do the guarded work under it.
func (l *Lock) Context() context.Context { return l.ctx }

// Token returns the fencing token. Renewals keep it, and every later holder gets a higher one.
func (l *Lock) Token() Version { return l.token }

// Guard returns a check for a batch or transaction. It fails once the lock has expired, been
// released or changed hands, whatever the clocks show.
func (l *Lock) Guard() Op { return Check(l.key, IfValue(l.value)).In(l.client.keyspace) }

// Put is [Client.Put] in the lock's keyspace. See [Lock.Batch] for the guard.
func (l *Lock) Put(ctx context.Context, key string, value []byte, options ...WriteOption) (Result, error) {
	return l.Batch(ctx, Put(key, value, options...))
}

// Delete is [Client.Delete] in the lock's keyspace. See [Lock.Batch] for the guard.
func (l *Lock) Delete(ctx context.Context, key string, options ...WriteOption) (Result, error) {
	return l.Batch(ctx, Delete(key, options...))
}

// Batch applies operations together with [Lock.Guard]. Once the lock has passed on, it writes
// nothing and fails with [ErrLockLost].
func (l *Lock) Batch(ctx context.Context, ops ...Op) (Result, error) {
	result, err := l.client.Batch(ctx, append(slices.Clip(ops), l.Guard())...)
	if len(result.Ops) <= len(ops) {
		return result, err
	}
	if result.Ops[len(ops)].ConditionFailed {
		err = l.loss("is no longer held, so nothing was written: acquire it again")
	}
	result.Ops = result.Ops[:len(ops)]
	return result, err
}

// Run calls work with a context that also ends with the lock, and then releases the lock. It
// returns the error of work, joined with [ErrLockLost] if the lock was lost.
func (l *Lock) Run(ctx context.Context, work func(context.Context) error) (err error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(l.ctx, cancel)()
	defer func() {
		// After any other error, the lock was held to the end of the work.
		if released := l.Release(ctx); errors.Is(released, ErrLockLost) {
			err = errors.Join(err, released)
		}
	}()
	return work(ctx)
}

// Release frees the lock, even if the context has ended. It fails with [ErrLockLost] if the lock was
// lost, so prefer [Lock.Run] to deferring it. After any other error, the lock is left to expire.
func (l *Lock) Release(ctx context.Context) error {
	isFirst, wasHeld := !l.isReleasing.Swap(true), l.IsHeld()
	wasReliedOn := wasHeld && l.isReliedOn.Swap(false)
	l.end()
	_, err := l.client.Delete(withoutSpans(context.WithoutCancel(ctx)), l.key, IfValue(l.value))
	if !isFirst || wasHeld && !errors.Is(err, ConditionFailed) {
		return err
	}
	if wasReliedOn {
		l.warnOfLoss() // A deferred call drops the error.
	}
	return l.loss("was lost before its release, so another holder may have had it: check what the work did meanwhile")
}

func (l *Lock) loss(text string) error {
	err := refusal(ConditionFailed, "the lock %q %s", l.key, text)
	err.cause = ErrLockLost
	return err
}

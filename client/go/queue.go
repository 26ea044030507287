// Provides work queues, in the layout that TaskRecord in kv.proto describes.
//
// A push is a plain put. The queue's leader hands out the tasks, and takes, extensions and answers
// are pipelined writes to it. A worker without a task waits in a separate call that changes nothing,
// so that it can leave at any time.

package coracle

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"regexp"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"

	v1 "coracle/v1"
)

const (
	queuesKeyspace = "queues"
	// releaseVersion is the active version from which nodes take a task back.
	releaseVersion = 7
	// reasonBytesMax limits the reason that a dead task keeps.
	reasonBytesMax = 1024
	// bodyBytesMax limits a task, which every take writes again.
	bodyBytesMax = 64 << 10
	// takeTasksMax is the most tasks that a node returns for one take.
	takeTasksMax = 256
	// waitMax limits one call of Wait, and so the time until a worker notices a hanging leader from
	// which it also gets its maps. The worker then asks again.
	waitMax = 5 * time.Second
	// waitlessPause is the mean time between the takes of a worker whose wait is refused.
	waitlessPause = time.Second
	// pushStepBackMax is how far the cluster's time may step back without reordering pushes.
	pushStepBackMax = 10 * clockBound
	// knownFor is how long a client remembers that a queue exists. Its next push then looks again.
	knownFor = time.Minute
)

var validName = regexp.MustCompile(`^[a-z0-9_-]+$`)

func checkName(noun, name string, lengthMax int) error {
	if len(name) > lengthMax || !validName.MatchString(name) {
		return refusal(InvalidArgument, "%s name %q must be 1 to %d of a-z, 0-9, _ and -", noun, name, lengthMax)
	}
	return nil
}

func taskKey(queue string, dueMs uint64, id string) string {
	return fmt.Sprintf("%s/due/%016d/%s", queue, dueMs, id)
}

// Retries says how often a task or a change that fails comes again. A zero field has its default.
// By default the attempts at a task last for seven hours, and those at a change have no limit.
type Retries struct {
	Attempts   uint32        // After which it is dead. Default 100 for a task; math.MaxUint32 means never.
	BackoffMin time.Duration // After the first failure; it doubles with each. Default 0.1 s.
	BackoffMax time.Duration // Default 5 min for a task, and 30 s for a change.
}

// orDefaults fills in the defaults of a task.
func (r Retries) orDefaults() Retries { return r.or(100, 5*time.Minute) }

func (r Retries) or(attempts uint32, backoffMax time.Duration) Retries {
	backoffMin := cmp.Or(r.BackoffMin, time.Second/10)
	return Retries{cmp.Or(r.Attempts, attempts), backoffMin, cmp.Or(r.BackoffMax, max(backoffMin, backoffMax))}
}

// Queue hands each task to one worker at a time, at least once, and the oldest due one first. It is
// safe for concurrent use. Set its fields before the first take.
type Queue struct {
	VisibilityTimeout time.Duration // The lease: how long a taken task is hidden. Default 30 s.
	Retries           Retries       // Give all workers of a queue the same.

	client  *Client                // Of a keyspace in the queue's ring.
	located atomic.Pointer[Client] // See store.
	name    string
}

// Task is a taken task. Unless it is done in time, it comes again. Its methods fail with
// [ConditionFailed] once another take has moved it, or the attempt has been answered.
type Task struct {
	ID      string
	Body    []byte
	Attempt uint32 // From 1.

	queue      *Queue
	leaseEndMs uint64 // As of the take.
	hold       *hold
}

// hold is what a worker needs to change a task.
type hold struct {
	mu         sync.Mutex // Held during each call.
	isAnswered bool       // The task has been finished or failed.
	receipt    []byte
}

// Queue returns the queue with this name, which is 1 to 64 of a-z, 0-9, _ and -. In a cluster with
// several rings, it is in the ring of this client's keyspace.
func (c *Client) Queue(name string) *Queue {
	return &Queue{client: c, name: name}
}

// locate finds the keyspace of the ring's queues.
func (q *Queue) locate(ctx context.Context) error {
	keyspace, _, err := q.client.cluster.feedKeyspace(ctx, queuesKeyspace, q.client.keyspace)
	if err == nil {
		q.located.Store(q.client.Keyspace(keyspace))
	}
	return err
}

// store returns a view of the keyspace that the last take has located.
func (q *Queue) store() *Client { return q.located.Load() }

// wireKeyspace returns the field Keyspace of the queue's calls, which is empty in the default ring.
func (q *Queue) wireKeyspace() string {
	if keyspace := q.store().keyspace; keyspace != queuesKeyspace {
		return keyspace
	}
	return ""
}

// Create creates the queue unless it exists. The first queue of a cluster needs the role admin.
// With several rings, a new queue needs a view from [Client.Keyspace], which names its ring.
func (q *Queue) Create(ctx context.Context) error {
	if err := checkName("queue", q.name, 64); err != nil {
		return err
	}
	if refused := q.client.checkRingIsNamed("queue", q.name); refused != nil {
		if exists, err := q.client.Keyspace(queuesKeyspace).findQueue(ctx, q.name); exists || err != nil {
			return err
		}
		return refused
	}
	store, err := q.client.ensureStore(ctx, queuesKeyspace)
	if err != nil {
		return err
	}
	_, err = store.Put(ctx, q.name+"/created", nil)
	return err
}

// Push adds a task of at most 64 KiB that is due now, and returns its id. Like every push, it fails
// with [NotFound] unless the queue was created.
func (q *Queue) Push(ctx context.Context, body []byte) (string, error) {
	return q.PushAfter(ctx, body, 0)
}

// PushAfter adds a task that is due after the delay.
func (q *Queue) PushAfter(ctx context.Context, body []byte, delay time.Duration) (string, error) {
	var id string
	_, err := q.client.Batch(ctx, push(q.name, body, delay, &id))
	return id, err
}

// Push adds a task to a queue as part of a batch or transaction, in the ring of its keyspace.
func Push(queue string, body []byte) Op { return push(queue, body, 0, nil) }

// PushAfter is [Push] for a task that is due the delay after the batch is sent.
func PushAfter(queue string, body []byte, delay time.Duration) Op {
	return push(queue, body, delay, nil)
}

// push returns an operation that draws a new id for each batch, and stores it in drawn, if any.
func push(queue string, body []byte, delay time.Duration, drawn *string) Op {
	op := Op{err: checkName("queue", queue, 64)}
	if len(body) > bodyBytesMax {
		op.err = refusal(TooLarge, "the task is %d bytes, must be at most %d: store the data under "+
			"a key, and push that key", len(body), bodyBytesMax)
	}
	op.late = func(order *pushOrder, nowMs uint64) *v1.Operation {
		nowMs, id := order.next(nowMs)
		if drawn != nil {
			*drawn = id
		}
		record := &v1.TaskRecord{Body: body, CreatedMs: nowMs}
		return Put(taskKey(queue, nowMs+millis(delay), id), encode(record)).wire
	}
	return op
}

// pushOrder gives the pushes of a client strictly rising pairs of time and id.
type pushOrder struct {
	mu            sync.Mutex
	lastMs, count uint64
}

// next returns the time and id of a push. The estimate of the time steps back with a slow answer, or
// one from another node. A long step is a corrected clock, and must not delay all further tasks.
func (o *pushOrder) next(nowMs uint64) (uint64, string) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if nowMs > o.lastMs || nowMs+millis(pushStepBackMax) < o.lastMs {
		o.lastMs, o.count = nowMs, randomBits()>>1
	}
	o.count++
	return o.lastMs, fmt.Sprintf("%016x%016x", o.count, randomBits())
}

// knownQueues holds the queues that a client has found lately, so that a push to one needs no read.
type knownQueues struct {
	mu    sync.Mutex
	since time.Time
	names map[place]bool
}

func (k *knownQueues) has(queue place) bool {
	k.mu.Lock()
	defer k.mu.Unlock()
	if time.Since(k.since) >= knownFor {
		k.since, k.names = time.Now(), map[place]bool{}
	}
	return k.names[queue]
}

func (k *knownQueues) add(queue place) {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.names[queue] = true
}

// checkQueues refuses a push to a queue that does not exist, whose task no worker would get.
func (c *Client) checkQueues(ctx context.Context, ops []Op) error {
	for _, op := range ops {
		if op.late == nil {
			continue
		}
		name, _, _ := strings.Cut(string(op.key()), "/")
		queue := place{op.keyspace, name}
		if c.cluster.queues.has(queue) {
			continue
		} else if err := c.cluster.checkOneRing(ctx, ops); err != nil {
			return err
		}
		if exists, err := c.Keyspace(op.keyspace).findQueue(withoutSpans(ctx), name); !exists {
			return cmp.Or(err, error(refusal(NotFound, "keyspace %q has no queue %q: check the name and "+
				"the ring, or call Create first", op.keyspace, name)))
		}
		c.cluster.queues.add(queue)
	}
	return nil
}

// checkExists refuses a queue that does not exist. Nobody creates that of a subscription's dead
// letters, so such a name passes.
func (q *Queue) checkExists(ctx context.Context) error {
	if err := checkName("queue", q.name, 64); err != nil || strings.HasSuffix(q.name, "-failed") {
		return err
	}
	ctx, cancel := context.WithTimeout(withoutSpans(ctx), q.client.cluster.timeout())
	defer cancel()
	if err := q.locate(ctx); err != nil {
		return err
	} else if exists, err := q.store().findQueue(ctx, q.name); exists || err != nil {
		return err
	}
	return refusal(NotFound, "there is no queue %q: check the name and the ring, or call Create first", q.name)
}

// findQueue reports whether this keyspace of queues has one that was created or has tasks. It marks
// the latter as created, so that it outlasts them.
func (c *Client) findQueue(ctx context.Context, name string) (bool, error) {
	if entry, err := c.Get(ctx, name+"/created"); errors.Is(err, NotFound) {
		return false, nil
	} else if entry != nil || err != nil {
		return err == nil, err
	}
	// The keys of tasks continue with "dead/" or "due/".
	tasks, _, err := c.List(ctx, Prefix(name+"/d"), 1, "", KeysOnly())
	if errors.Is(err, NotAllowed) { // A producer needs no grant to scan.
		return false, nil
	} else if len(tasks) == 0 {
		return false, err
	}
	_, _ = c.Put(ctx, name+"/created", nil) // The push reports what refuses writes.
	return true, nil
}

// encode encodes a record. That fails only for names that are not UTF-8, and those are checked.
func encode(record proto.Message) []byte {
	value, _ := proto.Marshal(record)
	return value
}

func explainQueue(err error) error {
	if e, ok := err.(*Error); ok && e.Kind == NotFound {
		e.Message += ": call Create, or run `coracle queue create`"
	}
	return err
}

// Take waits for a due task and takes it. [Queue.Work] is a whole worker.
//
// Canceling the context ends the wait at once. A take that has been sent gets up to [Config.Timeout]
// more, so the call may still return a task. A call that fails with an [Unknown] outcome may have
// taken one, which then loses an attempt and comes again after the visibility timeout.
func (q *Queue) Take(ctx context.Context) (*Task, error) {
	for {
		if task, err := q.TryTake(ctx); task != nil || err != nil {
			return task, err
		}
		q.wait(ctx)
	}
}

// TryTake is [Queue.Take], but returns nil if no task is due.
func (q *Queue) TryTake(ctx context.Context) (*Task, error) {
	tasks, err := q.take(ctx, 1)
	if len(tasks) == 0 {
		return nil, err
	}
	return tasks[0], nil
}

func (q *Queue) lease() time.Duration {
	return max(cmp.Or(q.VisibilityTimeout, 30*time.Second), time.Millisecond)
}

// take takes up to count due tasks.
func (q *Queue) take(ctx context.Context, count int) ([]*Task, error) {
	if err := checkName("queue", q.name, 64); err != nil {
		return nil, err
	} else if ctx.Err() != nil {
		return nil, ended(ctx, "a task")
	}
	ctx = withoutSpans(ctx)
	if err := q.locate(ctx); err != nil {
		return nil, err
	}
	tasks, err := q.takeByCall(ctx, count)
	return tasks, explainQueue(err)
}

func (q *Queue) takeByCall(ctx context.Context, count int) (tasks []*Task, err error) {
	// The backoff is not sent, because each failure names its delay.
	take := &v1.TakeRequest{
		Queue: q.name, Keyspace: q.wireKeyspace(), TasksMax: uint32(min(count, takeTasksMax)),
		LeaseMs: millis(q.lease()), AttemptsMax: q.Retries.orDefaults().Attempts,
	}
	request := &v1.QueueRequest{Kind: &v1.QueueRequest_Take{Take: take}}
	response, err := q.send(ctx, &call{outlastsCancel: true}, request, &take.RequestId)
	for _, taken := range response.GetTasks() {
		tasks = append(tasks, &Task{
			ID: taken.Id, Body: taken.Body, Attempt: taken.Attempt,
			queue: q, leaseEndMs: taken.LeaseEndMs, hold: &hold{receipt: taken.Receipt},
		})
	}
	return tasks, err
}

// send sends a request to the queue's leader. id is the request's field for its id.
func (q *Queue) send(
	ctx context.Context, call *call, request *v1.QueueRequest, id **v1.RequestId,
) (*v1.QueueResponse, error) {
	c := q.client.cluster
	call.keyspace, call.key, call.isWrite = q.store().keyspace, []byte(q.name+"/"), true
	response, err := c.pipelined(ctx, call, func() *v1.PipelineRequest {
		*id = c.requestID(call)
		return &v1.PipelineRequest{Operation: &v1.PipelineRequest_Queue{Queue: request}}
	})
	c.observeTime(response.GetQueue().GetServed().GetServerTimeMs())
	return response.GetQueue(), err
}

// wait returns once a take is worth trying, or the context has ended. It leaves failures to that
// take, so the silence of a wait counts against no node.
func (q *Queue) wait(ctx context.Context) {
	c := q.client.cluster
	c.watches.Add(1) // An idle client would be slow to learn of a new leader.
	defer c.watches.Add(-1)
	pause := pollInterval
	for {
		began := time.Now()
		isDue, err := q.waitAtLeader(ctx)
		if isDue {
			return
		} else if err != nil {
			e := statusError(err, "")
			if e.Kind != Unavailable && e.Kind != TimedOut {
				pause = max(waitlessPause, 2*e.RetryAfter)
			}
			break
		} else if !sleep(ctx, pollInterval-time.Since(began)) {
			return
		}
	}
	sleep(ctx, pause/2+rand.N(pause))
}

// waitAtLeader makes one call of Wait. It returns false as soon as the map names another leader,
// because the old one may hang.
func (q *Queue) waitAtLeader(ctx context.Context) (isDue bool, err error) {
	c, keyspace, key := q.client.cluster, q.store().keyspace, []byte(q.name+"/")
	leader := func(r *routes) uint64 { return r.shard(keyspace, key).GetLeaderNode() }
	known := c.routes.Load()
	n := c.choose(&call{keyspace: keyspace, key: key})
	ctx, cancel := context.WithTimeout(ctx, waitMax+c.attemptTimeout())
	defer cancel()
	answered := make(chan error, 1)
	var response *v1.WaitResponse
	go func() {
		var err error
		request := &v1.WaitRequest{Queue: q.name, Keyspace: q.wireKeyspace(), WaitMs: millis(waitMax)}
		response, err = v1.NewQueueServiceClient(n.connectionFor(ctx)).Wait(ctx, request)
		answered <- err
	}()
	for now := known; leader(now) == leader(known); now = c.routes.Load() {
		select {
		case err := <-answered:
			return response.GetIsDue(), err
		case <-now.replaced:
		}
	}
	return false, nil
}

// change sends an extension or an answer with the task's receipt.
func (t *Task) change(ctx context.Context, name string, request *v1.QueueRequest, id **v1.RequestId) error {
	h := t.hold
	h.mu.Lock()
	defer h.mu.Unlock()
	response, err := t.queue.send(ctx, &call{span: Span{name, t.queue.store().keyspace, 1}}, request, id)
	if err == nil && !response.GetApplied() {
		err = refusal(ConditionFailed, "task %s is no longer held: its lease has ended, or it "+
			"has been answered or purged", t.ID)
	}
	h.isAnswered = h.isAnswered || err == nil && request.GetExtend() == nil
	return err
}

func (t *Task) isAnswered() bool {
	t.hold.mu.Lock()
	defer t.hold.mu.Unlock()
	return t.hold.isAnswered
}

// Extend hides the task until timeout from now, so that long work does not run twice.
func (t *Task) Extend(ctx context.Context, timeout time.Duration) error {
	// A node takes 0 for its default.
	extend := &v1.ExtendRequest{Queue: t.queue.name, Receipt: t.hold.receipt, LeaseMs: max(millis(timeout), 1)}
	extend.Keyspace = t.queue.wireKeyspace()
	request := &v1.QueueRequest{Kind: &v1.QueueRequest_Extend{Extend: extend}}
	return t.change(ctx, "extend", request, &extend.RequestId)
}

// Done deletes the task.
func (t *Task) Done(ctx context.Context) error {
	finish := &v1.FinishRequest{Queue: t.queue.name, Keyspace: t.queue.wireKeyspace(), Receipt: t.hold.receipt}
	request := &v1.QueueRequest{Kind: &v1.QueueRequest_Finish{Finish: finish}}
	return t.change(ctx, "finish", request, &finish.RequestId)
}

// Fail is [Task.RetryAfter] with the queue's backoff.
func (t *Task) Fail(ctx context.Context) error { return t.FailWith(ctx, "") }

// FailWith is [Task.Fail] with a reason, of which a dead task keeps the first 1,024 bytes.
func (t *Task) FailWith(ctx context.Context, reason string) error {
	retries := t.queue.Retries.orDefaults()
	delay := retries.BackoffMin
	for attempt := uint32(1); attempt < t.Attempt && delay < retries.BackoffMax; attempt++ {
		delay *= 2
	}
	reason = strings.ToValidUTF8(reason[:min(len(reason), reasonBytesMax)], "")
	return t.fail(ctx, min(delay, retries.BackoffMax), &v1.FailRequest{Reason: reason})
}

// RetryAfter makes the task due again after the delay, or dead if this was its last attempt.
// `coracle queue` lists dead tasks and retries them.
func (t *Task) RetryAfter(ctx context.Context, delay time.Duration) error {
	return t.fail(ctx, delay, &v1.FailRequest{})
}

// Release hands the task back: it is due again after the delay, and this attempt does not count. It
// fails with [Unsupported] until an upgrade from 0.6.0 is finalized.
func (t *Task) Release(ctx context.Context, delay time.Duration) error {
	if t.queue.client.cluster.routes.Load().GetActiveVersion() < releaseVersion {
		return refusal(Unsupported, "a task's release needs active version %d: upgrade every node, "+
			"then run `coracle upgrade finalize`", releaseVersion)
	}
	return t.fail(ctx, delay, &v1.FailRequest{Release: true})
}

// fail completes and sends the request.
func (t *Task) fail(ctx context.Context, delay time.Duration, fail *v1.FailRequest) error {
	fail.Queue, fail.Receipt, fail.DelayMs = t.queue.name, t.hold.receipt, proto.Uint64(millis(delay))
	fail.Keyspace = t.queue.wireKeyspace()
	request := &v1.QueueRequest{Kind: &v1.QueueRequest_Fail{Fail: fail}}
	return t.change(ctx, "fail", request, &fail.RequestId)
}

// Runs handlers for the tasks of a queue, and extends and answers the tasks for them.

package coracle

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"runtime/debug"
	"time"
)

// extensionsPerLease is how often a worker extends a lease within its length, so that one may fail.
const extensionsPerLease = 3

// takePatience is how long a worker repeats a take under one request id: as long as a shard keeps
// its result. Under a new id, the tasks of the first would lose an attempt unseen.
const takePatience = 10 * time.Minute

// WorkOptions has the settings of [Queue.Work]. A zero field has its default.
type WorkOptions struct {
	// Concurrency is how many handlers run at a time. Default 1.
	Concurrency int
	// TimeLimit ends a handler's context, and fails its attempt. A handler that runs on no longer
	// counts as running. By default there is no limit.
	TimeLimit time.Duration
	// Drain ends the worker once no task is due and no handler runs. Tasks that are delayed, in a
	// backoff or held by other workers stay in the queue. A queue that does not exist is [NotFound].
	Drain bool

	_ struct{} // Keeps the fields named, so that a release can add one.
}

// Work calls handle for each task, and extends the task's lease meanwhile. If handle returns nil, the
// task is done. An error or a panic fails the attempt, and is logged through [log/slog]. A handler may
// also answer by itself, as with [Task.Release].
//
// When the context ends, the worker stops: it takes no further task, lets the running handlers end,
// answers their tasks and returns nil. So a handler's context does not end with it, but only at the
// time limit, or when the lease is lost.
//
// The worker waits out an outage, unless it drains. After any other failure of a take, it stops and
// returns the error.
func (q *Queue) Work(ctx context.Context, options WorkOptions, handle func(context.Context, *Task) error) error {
	if options.TimeLimit != 0 && options.TimeLimit < time.Millisecond {
		return refusal(InvalidArgument, "the time limit is %v, must be at least 1ms, such as "+
			"60*time.Second", options.TimeLimit)
	}
	if options.Drain && ctx.Err() == nil {
		if err := q.checkExists(ctx); err != nil && ctx.Err() == nil {
			return err
		}
	}
	slots, running := max(options.Concurrency, 1), 0
	ends := make(chan struct{}, slots)
	awaitEnd := func(limit <-chan time.Time) {
		select {
		case <-ends:
			running--
		case <-limit:
		}
	}
	var failure error
	for failure == nil && ctx.Err() == nil {
		if running == slots || len(ends) > 0 {
			awaitEnd(nil)
			continue
		}
		limited, cancel := context.WithTimeout(ctx, takePatience)
		if options.Drain {
			cancel()
			limited, cancel = context.WithTimeout(ctx, q.client.cluster.timeout())
		}
		slow := time.AfterFunc(q.client.cluster.timeout(), func() {
			slog.Warn("coracle: a take has no result yet, and the worker keeps trying", "queue", q.name)
		})
		tasks, err := q.take(limited, slots-running)
		slow.Stop()
		cancel()
		for _, task := range tasks {
			running++
			go func() {
				task.work(context.WithoutCancel(ctx), options.TimeLimit, handle)
				ends <- struct{}{}
			}()
		}
		switch {
		case ctx.Err() != nil:
		case isPassing(err) && !options.Drain:
			slog.Warn("coracle: the worker cannot take tasks, and keeps trying", "queue", q.name, "error", err)
			sleep(ctx, rand.N(waitlessPause))
		case err != nil:
			failure = err
		case len(tasks) > 0 && (running == slots || options.Drain):
		case !options.Drain:
			q.wait(ctx)
		case running == 0:
			return nil
		default:
			awaitEnd(time.After(waitlessPause))
		}
	}
	for running > 0 {
		awaitEnd(nil)
	}
	return failure
}

// withPatience lets a call last for a lease, so that a long failover costs no task an attempt.
func (q *Queue) withPatience(ctx context.Context) (context.Context, context.CancelFunc) {
	return context.WithTimeout(ctx, max(q.lease(), q.client.cluster.timeout()))
}

// work runs the handler, and answers the task unless the handler has done so.
func (t *Task) work(ctx context.Context, limit time.Duration, handle func(context.Context, *Task) error) {
	log := func(message string, err error) {
		slog.Warn("coracle: "+message, "queue", t.queue.name, "task", t.ID, "attempt", t.Attempt, "error", err)
	}
	answer := t.Done
	if err := t.supervise(ctx, limit, handle); err != nil {
		log("a task has failed", err)
		answer = func(ctx context.Context) error { return t.FailWith(ctx, err.Error()) }
	}
	ctx, cancel := t.queue.withPatience(ctx)
	defer cancel()
	if !t.isAnswered() {
		if err := answer(ctx); err != nil {
			log("a task could not be answered, and may run again", err)
		}
	}
}

// supervise extends the lease until the handler has ended or its time is over, and returns its error.
func (t *Task) supervise(ctx context.Context, limit time.Duration, handle func(context.Context, *Task) error) error {
	limited := ctx
	if limit > 0 {
		var cancel context.CancelFunc
		limited, cancel = context.WithTimeout(ctx, limit)
		defer cancel()
	}
	held, lose := context.WithCancelCause(limited)
	defer lose(nil)
	result := make(chan error, 1)
	go t.guard(held, handle, result)

	lease := t.queue.lease()
	interval := lease / extensionsPerLease
	// The take's answer may have been slow.
	left := time.Duration(int64(t.leaseEndMs-t.queue.client.cluster.nowMs())) * time.Millisecond
	timer := time.NewTimer(min(left-(lease-interval), interval))
	defer timer.Stop()
	for {
		select {
		case err := <-result:
			return err
		case <-limited.Done():
			if len(result) > 0 { // The handler may have ended during a slow extension.
				return <-result
			}
			return fmt.Errorf("the handler has exceeded its time limit of %v", limit)
		case <-timer.C:
		}
		if began := time.Now(); len(result) == 0 && limited.Err() == nil && !t.isAnswered() {
			patient, cancel := t.queue.withPatience(withoutSpans(ctx))
			err := t.Extend(patient, lease)
			if cancel(); !errors.Is(err, ConditionFailed) {
				timer.Reset(interval - time.Since(began))
			} else if !t.isAnswered() {
				lose(err)
			}
		}
	}
}

// guard sends the handler's error, also if the handler panics or ends its goroutine.
func (t *Task) guard(ctx context.Context, handle func(context.Context, *Task) error, result chan<- error) {
	err := errors.New("the handler has ended its goroutine")
	defer func() {
		if problem := recover(); problem != nil {
			err = fmt.Errorf("panic: %v\n%s", problem, debug.Stack())
		}
		result <- err
	}()
	err = handle(ctx, t)
}

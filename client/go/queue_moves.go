// Takes tasks from a cluster whose nodes do not hand them out yet, by scanning for due keys and
// moving them on the condition of their versions.

package coracle

import (
	"context"
	"errors"
	"math/rand/v2"
	"regexp"
	"slices"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	v1 "coracle/v1"
)

const (
	// candidatesMax is among how many tasks a worker draws after it has lost several races.
	candidatesMax = 256
	// resumeFor is how long scans skip the deleted keys before the last find. A task that is written
	// there waits for this long at most.
	resumeFor = 5 * time.Second
)

var dueKey = regexp.MustCompile(`/due/[0-9]{16}/([0-9a-f]{32})$`)

// search is what the takes of a queue have learned.
type search struct {
	isForced bool // Tests use moves on any cluster.

	mu    sync.Mutex
	from  string    // The first key of the last scan.
	until time.Time // When a scan must begin at the queue's start again.
	width int       // Among how many of the oldest tasks to draw.
}

// storedTask is a task's key. Its version is the lease.
type storedTask struct {
	queue   *Queue
	id, key string
	version Version
	record  *v1.TaskRecord
}

// takeByMove returns nil if no task is due.
func (q *Queue) takeByMove(ctx context.Context) (*Task, error) {
	s := &q.search
	s.mu.Lock()
	if time.Now().After(s.until) {
		s.from, s.until = "", time.Now().Add(resumeFor)
	}
	from, width := s.from, max(s.width/2, 1)
	s.mu.Unlock()
	for isResumed := from != ""; ; {
		due, err := q.scanDue(ctx, from, width)
		if err != nil || len(due) == 0 && !isResumed {
			return nil, err
		} else if len(due) == 0 {
			from, isResumed = "", false
			continue
		}
		from = due[0]
		key := due[rand.N(len(due))]
		if !dueKey.MatchString(key) { // Somebody has stored something else here.
			if width = 1; key == from {
				from += "\x00"
			}
			continue
		}
		task, err := q.takeKey(ctx, key)
		if errors.Is(err, ConditionFailed) {
			width = min(4*width, candidatesMax)
		} else if task != nil || err != nil {
			s.mu.Lock()
			defer s.mu.Unlock()
			s.from, s.width = from, width
			return task, err
		}
	}
}

// scanDue returns the first keys that are due.
func (q *Queue) scanDue(ctx context.Context, from string, count int) (due []string, err error) {
	nowMs, err := q.client.cluster.checkedNowMs(ctx)
	if err != nil {
		return nil, err
	}
	keys := Range{Start: max(from, q.name+"/due/"), End: taskKey(q.name, nowMs+millis(pushStepBackMax), "")}
	if keys.Start >= keys.End {
		return nil, nil
	}
	entries, version, err := q.store().collect(ctx, keys, KeysOnly(), Limit(count))
	for _, entry := range entries {
		due = append(due, entry.Key)
	}
	// The scan's version may be ahead of this client's estimate.
	end := taskKey(q.name, max(q.client.cluster.nowMs(), uint64(version>>logicalBits))+1, "")
	return slices.DeleteFunc(due, func(key string) bool { return key >= end }), err
}

// takeKey returns nil if the task has no attempt left, and [ConditionFailed] after a lost race.
func (q *Queue) takeKey(ctx context.Context, key string) (*Task, error) {
	entry, err := q.store().Get(ctx, key)
	if err != nil {
		return nil, err
	} else if entry == nil {
		return nil, ConditionFailed
	}
	s := &storedTask{q, dueKey.FindStringSubmatch(key)[1], key, entry.Version, &v1.TaskRecord{}}
	if proto.Unmarshal(entry.Value, s.record) != nil {
		s.record = &v1.TaskRecord{Body: entry.Value}
		return nil, s.bury(ctx)
	} else if s.record.TakenMs = 0; s.isUsedUp() {
		return nil, s.bury(ctx)
	}
	s.record.Attempts, s.record.TakenMs = s.record.Attempts+1, q.client.cluster.nowMs()
	if err := s.postpone(ctx, &call{outlastsCancel: true}, q.lease()); err != nil {
		return nil, err
	}
	return &Task{
		ID: s.id, Body: slices.Clone(s.record.Body), Attempt: s.record.Attempts,
		queue: q, leaseEndMs: s.record.TakenMs + millis(q.lease()), hold: &hold{stored: s},
	}, nil
}

func (s *storedTask) isUsedUp() bool {
	return s.record.Attempts >= s.queue.Retries.orDefaults().Attempts
}

func (s *storedTask) bury(ctx context.Context) error {
	return s.move(ctx, &call{}, s.queue.name+"/dead/"+s.id)
}

// postpone makes the task due after the delay.
func (s *storedTask) postpone(ctx context.Context, call *call, delay time.Duration) error {
	nowMs, err := s.queue.client.cluster.checkedNowMs(ctx)
	if err != nil {
		return err
	}
	return s.move(ctx, call, taskKey(s.queue.name, nowMs+millis(delay), s.id))
}

func (s *storedTask) move(ctx context.Context, call *call, to string) error {
	ops := []Op{Delete(s.key, IfVersion(s.version)), Put(to, encode(s.record))}
	if to == s.key {
		ops = []Op{Put(to, encode(s.record), IfVersion(s.version))}
	}
	result, err := s.queue.store().batch(ctx, call, ops)
	if err == nil {
		s.key, s.version = to, result.Version
	}
	return err
}

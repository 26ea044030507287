// Checks that a ring's keys stay on its nodes, against nodes that answer from a script.

package coracle_test

import (
	"context"
	"errors"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"

	"coracle"
	v1 "coracle/v1"
)

// twoRings starts a node of the ring "default" and one of "us", and connects through the first.
func twoRings(t *testing.T) (eu, us *scripted, kv *coracle.Client) {
	eu, us = startScripted(t, distant("default")), startScripted(t, distant("default"))
	addRing(eu, us)
	return eu, us, eu.connect(t, coracle.Config{})
}

// addRing gives both nodes a newer map, in which the second one has the ring "us".
func addRing(eu, us *scripted) {
	shardMap := func() *v1.ShardMap {
		m := distant("default")
		m.ActiveVersion, m.Epoch = 6, 2
		m.Nodes = []*v1.Node{{Id: 1, Address: eu.address, Region: "fra"}, {Id: 2, Address: us.address, Region: "iad"}}
		m.Rings = []*v1.Ring{
			{Name: "default", Regions: []*v1.RegionReplicas{{Region: "fra", Voters: 1}}},
			{Id: 2, Name: "us", Regions: []*v1.RegionReplicas{{Region: "iad", Voters: 1}}},
		}
		m.Shards = []*v1.Shard{{}, {Id: 1, LeaderNode: 1}, {Id: 2, Ring: 2}}
		m.Keyspaces = append(m.Keyspaces, &v1.Keyspace{Id: 2, Name: "queues"},
			&v1.Keyspace{Id: 3, Name: "users-us", Ring: 2}, &v1.Keyspace{Id: 4, Name: "queues-us", Ring: 2})
		return m
	}
	eu.set(func() { eu.shardMap = shardMap() })
	us.set(func() { us.shardMap = shardMap() })
}

func (s *scripted) received() (requests []*v1.PipelineRequest) {
	s.set(func() { requests = s.requests })
	return requests
}

func TestKeysStayInTheirRingWhileAllItsNodesAreDown(t *testing.T) {
	eu, us, kv := twoRings(t)
	eu.set(func() {
		eu.scan = func(v1.KvService_ScanServer) error { t.Error("a scan has left its ring"); return nil }
		eu.watch = func(v1.FeedService_WatchServer) error { t.Error("a watch has left its ring"); return nil }
	})
	users := kv.Keyspace("users-us")
	must(users.Put(ctx, "ann", nil))
	if users.Shard("ann") != 2 || kv.Shard("ann") != 1 || len(us.received()) != 1 {
		t.Fatalf("shards %d and %d, requests %v", users.Shard("ann"), kv.Shard("ann"), us.received())
	}
	us.server.Stop()
	short := func() context.Context {
		limited, cancel := context.WithTimeout(ctx, 300*time.Millisecond)
		t.Cleanup(cancel)
		return limited
	}
	if _, err := users.Put(short(), "ann", nil); err == nil {
		t.Error("a put has succeeded")
	}
	for range users.Scan(short(), coracle.All()) {
	}
	for range users.Watch(short(), coracle.All(), coracle.WatchOptions{}) {
	}
	if _, err := kv.Keyspace("unknown").Put(short(), "ann", nil); err == nil {
		t.Error("a put to an unknown keyspace has succeeded")
	}
	if len(eu.received()) != 0 {
		t.Errorf("the other ring has received %v", eu.received())
	}
	must(kv.Put(ctx, "bob", nil))
}

func TestABatchOverTwoRingsIsNotSent(t *testing.T) {
	eu, us, kv := twoRings(t)
	runs := 0
	_, ofBatch := kv.Batch(ctx, coracle.Put("a", nil), coracle.Put("b", nil).In("users-us"))
	ofTransaction := kv.Transact(ctx, func(tx *coracle.Tx) error {
		runs++
		tx.Keyspace("users-us").Apply(coracle.Put("b", nil))
		tx.Apply(coracle.Push("mail", nil))
		return nil
	})
	for _, err := range []error{ofBatch, ofTransaction} {
		var e *coracle.Error
		if !errors.As(err, &e) || e.Reason != "CROSS_RING" || e.Kind != coracle.InvalidArgument ||
			e.Outcome != coracle.NotApplied {
			t.Errorf("got %v", err)
		}
	}
	if sent := len(eu.received()) + len(us.received()); sent != 0 || runs != 1 {
		t.Errorf("%d requests in %d runs", sent, runs)
	}
}

func TestABatchIsNotSentByAMapFromBeforeItsRing(t *testing.T) {
	eu, us := startScripted(t, distant("default")), startScripted(t, distant("default"))
	kv := eu.connect(t, coracle.Config{})
	addRing(eu, us)
	_, err := kv.Batch(ctx, coracle.Put("a", nil), coracle.Put("b", nil).In("users-us"))
	var e *coracle.Error
	if !errors.As(err, &e) || e.Reason != "CROSS_RING" || len(eu.received())+len(us.received()) != 0 {
		t.Errorf("got %v after %v", err, eu.received())
	}
}

func TestAQueueIsInTheRingOfItsKeyspace(t *testing.T) {
	eu, us, kv := twoRings(t)
	mail := kv.Keyspace("users-us").Queue("mail")
	kv.KnowQueue("queues-us", "mail")
	must(mail.Push(ctx, nil))
	must(mail.TryTake(ctx))
	if got := us.received(); len(got) != 2 || got[0].GetWrite().GetKeyspace() != "queues-us" ||
		got[1].GetQueue().GetTake().GetKeyspace() != "queues-us" {
		t.Errorf("got %v", got)
	}
	must(kv.Queue("mail").TryTake(ctx))
	if got := eu.received(); len(got) != 1 || got[0].GetQueue().GetTake().GetKeyspace() != "" {
		t.Errorf("got %v", got)
	}
}

func TestANewQueueNeedsANamedRing(t *testing.T) {
	eu, _, kv := twoRings(t)
	eu.set(func() {
		eu.answer = func(_ *v1.PipelineRequest, response *v1.PipelineResponse) {
			response.Result = &v1.PipelineResponse_Error{
				Error: fault(codes.NotFound, "UNKNOWN_KEYSPACE", coracle.NotApplied),
			}
		}
	})
	fails(t, kv.Queue("mail").Create(ctx), coracle.InvalidArgument)
}

func TestCallsSayThatTheyKnowRings(t *testing.T) {
	_, us, kv := twoRings(t)
	headers := make(chan []string, 1)
	us.set(func() {
		us.scan = func(stream v1.KvService_ScanServer) error {
			headers <- metadata.ValueFromIncomingContext(stream.Context(), "coracle-rings")
			return stream.Send(&v1.ScanResponse{Done: true})
		}
	})
	for _, err := range kv.Keyspace("users-us").Scan(ctx, coracle.All()) {
		t.Fatal(err)
	}
	if len(<-headers) != 1 {
		t.Error("the header is missing")
	}
}

func TestAKeyspaceNeedsAKnownRing(t *testing.T) {
	_, _, kv := twoRings(t)
	if _, err := kv.CreateKeyspaceIn(ctx, "asia", "users", coracle.KeyspaceOptions{}); !errors.Is(err, coracle.NotFound) {
		t.Errorf("got %v", err)
	}
}

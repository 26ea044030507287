// Checks appends and absolute expiries, against a scripted node and as parts of TestOneNode.

package coracle_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"coracle"
	"coracle/coracletest"
	v1 "coracle/v1"
)

func message(number int) string { return must(coracle.JoinKey("a", "msg", number)) }

func post(options ...coracle.WriteOption) coracle.Op {
	return coracle.Append("a/msg/", []byte("hi"), "a/last", options...)
}

func operationsOf(request *v1.PipelineRequest) []*v1.Operation {
	operations := request.GetWrite().GetOperations()
	for _, item := range request.GetCommit().GetItems() {
		operations = append(operations, item.GetOperation())
	}
	return operations
}

// startNumbering starts a node that has no keys, and gives each operation its place in the request as
// its counter. Those on the keys "full/" and "taken" fail.
func startNumbering(t *testing.T) (*scripted, *coracle.Client) {
	shardMap := distant("default")
	shardMap.Keyspaces[0].EntityRule = &v1.EntityRule{Kind: &v1.EntityRule_Delimiter{Delimiter: '/'}}
	node := startScripted(t, shardMap)
	node.set(func() {
		node.scan = func(stream v1.KvService_ScanServer) error { return stream.Send(&v1.ScanResponse{Done: true}) }
		node.answer = func(request *v1.PipelineRequest, response *v1.PipelineResponse) {
			write := &v1.WriteResponse{Applied: true, Version: 7}
			for i, op := range operationsOf(request) {
				isFalse := string(op.GetKey()) == "full/" || string(op.GetKey()) == "taken"
				write.Results = append(write.Results, &v1.OperationResult{Counter: int64(i + 1), ConditionFailed: isFalse})
				write.Applied = write.Applied && !isFalse
			}
			if response.Result = (&v1.PipelineResponse_Write{Write: write}); request.GetCommit() != nil {
				commit := &v1.CommitResponse{Applied: write.Applied, Version: 7, Results: write.Results}
				response.Result = &v1.PipelineResponse_Commit{Commit: commit}
			}
		}
	})
	return node, node.connect(t, patient)
}

func (s *scripted) last() *v1.PipelineRequest { return s.seen()[len(s.seen())-1] }

func (s *scripted) lastKeys() (keys []string) {
	for _, op := range operationsOf(s.last()) {
		keys = append(keys, string(op.GetKey()))
	}
	return keys
}

func TestAnAppendIsAtHome(t *testing.T) {
	t.Parallel()
	node, kv := startNumbering(t)
	equal(t, must(kv.Append(ctx, "a/msg/", nil, "a/last")), 1)
	equal(t, node.last().GetWrite() != nil, true)

	ops := must(kv.Batch(ctx, coracle.Put("b/k", nil), coracle.Put("a/last", nil), post())).Ops
	equal(t, node.lastKeys(), "[a/last b/k a/msg/]")
	equal(t, []int64{ops[0].Counter, ops[1].Counter, ops[2].Counter}, "[2 1 3]")

	must(kv.Batch(ctx, coracle.Put("b/k", nil), coracle.Put("a/last", nil).In("unmapped"), post().In("unmapped")))
	equal(t, node.lastKeys(), "[a/last b/k a/msg/]")

	kv.KnowQueue("queues", "mails")
	var first, second *coracle.AppendNumber
	check(kv.Transact(ctx, func(tx *coracle.Tx) error {
		tx.Apply(coracle.Push("mails", nil))
		first = tx.Append("a/msg/", nil, "a/last")
		tx.Put("a/last", []byte("9"))
		tx.Put("b/k", nil)
		second = tx.Append("a/msg/", nil, "a/last")
		equal(t, first.Get(), 0)
		return nil
	}))
	equal(t, slices.Delete(node.lastKeys(), 1, 2), "[a/msg/ b/k a/last a/msg/]")
	equal(t, []uint64{first.Get(), second.Get()}, "[1 5]")
}

func TestAFailedAppendNamesItsCounter(t *testing.T) {
	t.Parallel()
	_, kv := startNumbering(t)
	full := coracle.Append("full/", nil, "full/last")
	var number *coracle.AppendNumber
	for _, err := range []error{
		errorOf(kv.Batch(ctx, full)),
		kv.Transact(ctx, func(tx *coracle.Tx) error {
			number = tx.Append("full/", nil, "full/last")
			return nil
		}),
	} {
		says(t, err, coracle.ConditionFailed, `the counter "full/last" is behind`)
	}
	equal(t, number.Get(), 0)
	says(t, errorOf(kv.Batch(ctx, full, coracle.Check("taken"))), coracle.ConditionFailed, `condition on "taken"`)
}

func TestARunReadsNothingThatItsAppendMayWrite(t *testing.T) {
	t.Parallel()
	_, kv := startNumbering(t)
	get := func(key string) func(*coracle.Tx) error {
		return func(tx *coracle.Tx) error { return errorOf(tx.Get(key)) }
	}
	scan := func(keys coracle.Range) func(*coracle.Tx) error {
		return func(tx *coracle.Tx) error { return errorOf(tx.Scan(keys)) }
	}
	afterAppend := func(read func(*coracle.Tx) error) error {
		return kv.Transact(ctx, func(tx *coracle.Tx) error {
			tx.Append("a/msg/", nil, "a/last")
			return read(tx)
		})
	}
	for _, read := range []func(*coracle.Tx) error{
		get("a/last"), get(message(3)), scan(coracle.Prefix("a/")), scan(coracle.Prefix("a/l")),
		scan(coracle.Range{Start: message(3), End: "a/n"}),
	} {
		says(t, afterAppend(read), coracle.InvalidArgument, "read it before the append")
	}
	for _, read := range []func(*coracle.Tx) error{
		get("a/msg/draft"), scan(coracle.Prefix("a/member/")), scan(coracle.Prefix("a/msg/d")),
		scan(coracle.Range{Prefix: "a/", End: "a/last"}),
	} {
		check(afterAppend(read))
	}
}

func TestAnExpiryGoesWithItsFeature(t *testing.T) {
	t.Parallel()
	node, kv := startNumbering(t)
	end := coracle.ExpiresAt(time.UnixMilli(1_900_000_000_123))
	for _, op := range []coracle.Op{
		coracle.Put("a/k", nil, end), coracle.Put("a/k", nil, end, coracle.KeepTTL()), coracle.Touch("a/k", 0, end),
		coracle.Increment("a/k", 1, end), coracle.Increment("a/k", 1, end, coracle.AtMost(1)), post(end),
	} {
		must(kv.Batch(ctx, op))
		check(kv.Transact(ctx, func(tx *coracle.Tx) error {
			tx.Put("b/k", nil)
			tx.Apply(op)
			return nil
		}))
	}
	for _, request := range node.seen() {
		equal(t, []any{request.Needs, strings.Contains(request.String(), "1900000000123")}, "[4 true]")
	}
	must(kv.Put(ctx, "a/k", nil, coracle.ExpiresAt(time.Time{}), coracle.TTL(time.Hour)))
	equal(t, node.last().Needs, 0)

	sent := len(node.seen())
	for _, op := range []coracle.Op{
		coracle.Put("a/k", nil, end, coracle.TTL(time.Hour)), coracle.Touch("a/k", time.Hour, end),
		coracle.Delete("a/k", end), coracle.Increment("a/k", 1, end, coracle.ClearTTL()),
		post(coracle.IfAbsent()), post(coracle.KeepTTL()), coracle.Put("a/k", nil, coracle.Replaced()),
		post(coracle.ExpiresAt(time.Unix(0, 0))), post(coracle.ExpiresAt(time.Unix(1_900_000_000_123, 0))),
	} {
		fails(t, errorOf(kv.Batch(ctx, op)), coracle.InvalidArgument)
		fails(t, kv.Transact(ctx, func(tx *coracle.Tx) error {
			tx.Apply(op)
			return nil
		}), coracle.InvalidArgument)
	}
	equal(t, len(node.seen()), sent)
}

func testAppends(t *testing.T, kv *coracle.Client, _ *coracletest.Node) {
	numbers := make([]uint64, 12)
	together(len(numbers), func(i int) {
		own := fmt.Sprint("user", i, "/posts")
		switch i % 3 {
		case 0:
			numbers[i] = must(kv.Append(ctx, "a/msg/", nil, "a/last"))
		case 1:
			numbers[i] = uint64(must(kv.Batch(ctx, coracle.Increment(own, 1), post())).Ops[1].Counter)
		default:
			var number *coracle.AppendNumber
			check(kv.Transact(ctx, func(tx *coracle.Tx) error {
				_, err := tx.Get(own)
				tx.Put(own, nil)
				number = tx.Append("a/msg/", nil, "a/last")
				return err
			}))
			numbers[i] = number.Get()
		}
	})
	slices.Sort(numbers)
	var before coracle.Version
	for i, number := range numbers {
		entry := must(kv.Get(ctx, message(i+1)))
		equal(t, []any{number, entry.Version > before}, []any{i + 1, true})
		before = entry.Version
	}
	must(kv.Put(ctx, "a/last", []byte("3")))
	says(t, errorOf(kv.Append(ctx, "a/msg/", nil, "a/last")), coracle.ConditionFailed, "is behind")
	equal(t, string(must(kv.Get(ctx, "a/last")).Value), 3)
	fails(t, errorOf(kv.Append(ctx, "a/msg/", nil, "b/last")), coracle.CrossEntity)
	fails(t, errorOf(kv.Batch(ctx, coracle.Append("b/", nil, "b/n"), coracle.Append("c/", nil, "c/n"))), coracle.InvalidArgument)
}

func testAbsoluteExpiries(t *testing.T, kv *coracle.Client, _ *coracletest.Node) {
	end := time.UnixMilli(time.Now().Add(time.Hour).UnixMilli())
	at := coracle.ExpiresAt(end)
	must(kv.Batch(ctx, coracle.Put("a/touched", nil), coracle.Put("a/old", []byte("1"))))
	must(kv.Batch(ctx, coracle.Put("b/put", nil, at), coracle.Increment("a/n", 1, at), post(at)))
	must(kv.Touch(ctx, "a/touched", 0, at))
	equal(t, must(kv.TryIncrement(ctx, "a/old", 1, at)).ExpiresAt, end)
	for _, entry := range must(kv.MultiGet(ctx, []string{"b/put", "a/n", message(1), "a/touched", "a/old"})) {
		equal(t, entry.ExpiresAt, end)
	}
	equal(t, must(kv.Get(ctx, "a/last")).ExpiresAt.IsZero(), true)
	must(kv.Put(ctx, "b/put", nil, coracle.ExpiresAt(end.Add(-2*time.Hour))))
	equal(t, must(kv.Get(ctx, "b/put")) == nil, true)
}

// Checks indexes, against a scripted node and as a part of TestOneNode.

package coracle_test

import (
	"context"
	"fmt"
	"iter"
	"math"
	"strings"
	"testing"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/prototext"
	"google.golang.org/protobuf/proto"

	"coracle"
	"coracle/coracletest"
	v1 "coracle/v1"
)

func refused(code codes.Code, reason string) error {
	return must(status.New(code, "").WithDetails(&errdetails.ErrorInfo{Domain: "coracle", Reason: reason})).Err()
}

func (s *scripted) CreateIndex(context.Context, *v1.CreateIndexRequest) (*v1.CreateIndexResponse, error) {
	return &v1.CreateIndexResponse{Index: &v1.Index{Id: 2}}, nil
}

func (s *scripted) ListIndexes(context.Context, *v1.ListIndexesRequest) (*v1.ListIndexesResponse, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	fill := s.fills[0]
	if len(s.fills) > 1 {
		s.fills = s.fills[1:]
	}
	if fill == nil {
		return nil, refused(codes.Unavailable, "NO_QUORUM")
	}
	return &v1.ListIndexesResponse{Indexes: []*v1.IndexStatus{fill}}, nil
}

func TestCreateIndexWaitsForItsOwnIndex(t *testing.T) {
	t.Parallel()
	own := &v1.Index{Id: 2}
	filling, filled := &v1.IndexStatus{Index: own, KeysRead: 5}, &v1.IndexStatus{Index: own, KeysRead: 9, Filled: true}
	namesake := &v1.IndexStatus{Index: &v1.Index{Id: 1}, Filled: true}
	create := func(ctx context.Context, fills ...*v1.IndexStatus) (read []uint64, err error) {
		node := startScripted(t, distant("default"))
		node.set(func() { node.fills = fills })
		progress := func(info coracle.IndexInfo) { read = append(read, info.KeysRead) }
		_, err = node.connect(t, coracle.Config{Timeout: 5 * time.Second}).CreateIndex(ctx, "i", coracle.IndexOptions{Progress: progress})
		return read, err
	}
	equal(t, must(create(ctx, namesake, filling, nil, filled)), "[5 9]")
	other := &v1.IndexStatus{Index: &v1.Index{Id: 3, Match: "*"}, Filled: true}
	says(t, errorOf(create(ctx, filling, other)), coracle.NotFound, "was dropped")

	limited, cancel := context.WithTimeout(ctx, 3*time.Second)
	defer cancel()
	_, err := create(limited, filling)
	fails(t, err, coracle.IndexNotFilled)
	fails(t, err, context.DeadlineExceeded)
	equal(t, err.(*coracle.Error).Retryable(), true)
}

func TestAQueryOnTheWire(t *testing.T) {
	t.Parallel()
	node := startScripted(t, distant("default"))
	index := node.connect(t, patient).Index("i")
	page := func(key, position string, isLast bool) *v1.ScanResponse {
		pair := &v1.KeyValue{Key: []byte(key), Entry: &v1.Entry{}, Position: []byte(position)}
		return &v1.ScanResponse{Entries: []*v1.KeyValue{pair}, ResumeToken: []byte("token"), Done: isLast}
	}
	node.set(func() {
		node.scan = func(stream v1.KvService_ScanServer) error {
			if needs := metadata.ValueFromIncomingContext(stream.Context(), "coracle-needs"); fmt.Sprint(needs) != "[2]" {
				return refused(codes.InvalidArgument, "INVALID_ARGUMENT")
			} else if len(node.lastScan().ResumeToken) > 0 {
				return stream.Send(page("y", "b", true))
			}
			check(stream.Send(page("z", "a", false)))
			return status.Error(codes.Unavailable, "a proxy has failed")
		}
	})
	list := func(query coracle.Query, cursor string, options ...coracle.ReadOption) string {
		entries, next, err := index.List(ctx, query, 1, cursor, options...)
		return fmt.Sprint(keysOf(entries), next, err)
	}
	sent := func(text string) {
		t.Helper()
		want := &v1.IndexQuery{}
		if check(prototext.Unmarshal([]byte(`name: "i" `+text), want)); !proto.Equal(node.lastScan().Index, want) {
			t.Fatalf("got %v, want %v", node.lastScan().Index, want)
		}
	}
	type name string
	base := coracle.Equal("\xff", name("ada"), []byte("b"), true)
	values := `equal {text: "\xff"} equal {text: "ada"} equal {text: "b"} equal {boolean: true} `
	equal(t, list(base.Gt(uint64(math.MaxUint64)).Lte(float32(0.1)), ""), "[z]AgBh<nil>")
	sent(values + `lower {value {number: "18446744073709551615"} exclusive: true} upper {value {number: "0.1"}}`)
	equal(t, list(base.Lt(-1), "AgFh", coracle.Reverse()), "[z]AgFh<nil>")
	sent(values + `upper {value {number: "-1"} exclusive: true} after: "a"`)
	list(coracle.LeftOut(), "")
	sent(`left_out: true`)

	for _, cursor := range []string{"AgFh", "AQBh", "AgA", "?", "AgBh" + strings.Repeat("A", 20_000)} {
		says(t, listError(index, base, cursor), coracle.InvalidArgument, "cursor")
	}
	for _, value := range []any{nil, math.NaN(), []string{"a"}, time.Now()} {
		fails(t, listError(index, coracle.Equal(value), ""), coracle.InvalidArgument)
		fails(t, listError(index, base.Gte(value), ""), coracle.InvalidArgument)
	}
	node.set(func() {
		node.scan = func(v1.KvService_ScanServer) error { return refused(codes.FailedPrecondition, "INDEX_NOT_FILLED") }
	})
	err := listError(index, base, "")
	fails(t, err, coracle.IndexNotFilled)
	equal(t, err.(*coracle.Error).Attempts, 1)
}

func (s *scripted) lastScan() (request *v1.ScanRequest) {
	s.set(func() { request = s.scanned })
	return request
}

func listError(index *coracle.Index, query coracle.Query, cursor string) error {
	_, _, err := index.List(ctx, query, 1, cursor)
	return err
}

func scanned(entries iter.Seq2[*coracle.Entry, error]) (keys []string) {
	for entry, err := range entries {
		keys = append(keys, must(entry, err).Key)
	}
	return keys
}

func testIndexes(t *testing.T, kv *coracle.Client, _ *coracletest.Node) {
	write := func(key, author string, sentAt int) {
		must(kv.Put(ctx, key, fmt.Appendf(nil, `{"author":%q,"sent_at":%d}`, author, sentAt)))
	}
	write("a/msg/1", "ada", 30)
	write("b/msg/1", "ada", 9)
	write("b/msg/2", "bob", 10)
	write("b/draft/1", "ada", 11)
	must(kv.Put(ctx, "c/msg/0", []byte("no JSON")))
	var last coracle.IndexInfo
	options := coracle.IndexOptions{Fields: []string{"$.author", "$.sent_at"}, Match: "*/msg/*"}
	options.Progress = func(info coracle.IndexInfo) { last = info }
	index := must(kv.CreateIndex(ctx, "by-author", options))
	equal(t, []any{last.Name, last.Fields, last.Match, last.IsFilled}, "[by-author [$.author $.sent_at] */msg/* true]")
	must(kv.CreateIndex(ctx, "by-author", options))
	fails(t, errorOf(kv.CreateIndex(ctx, "by-author", coracle.IndexOptions{Fields: []string{"$.x"}})), coracle.Conflict)
	fails(t, errorOf(kv.CreateIndex(ctx, "bad", coracle.IndexOptions{Fields: []string{"author"}})), coracle.InvalidArgument)
	equal(t, len(must(kv.Indexes(ctx))), 1)

	before, ada := must(kv.Snapshot(ctx)), coracle.Equal("ada")
	write("c/msg/1", "ada", 20)
	equal(t, scanned(index.Scan(ctx, coracle.Query{})), "[b/msg/1 c/msg/1 a/msg/1 b/msg/2]")
	equal(t, scanned(index.Scan(ctx, ada, coracle.At(before))), "[b/msg/1 a/msg/1]")
	equal(t, scanned(index.Scan(ctx, ada.Gt(9).Lte(30), coracle.Reverse())), "[a/msg/1 c/msg/1]")
	equal(t, scanned(index.Scan(ctx, ada.Gte(9).Lt(30), coracle.Limit(1))), "[b/msg/1]")
	equal(t, scanned(index.Scan(ctx, coracle.LeftOut())), "[c/msg/0]")
	fails(t, listError(index, ada.Gt(1).Lt("z"), ""), coracle.InvalidArgument)
	for want, options := range map[string][]coracle.ReadOption{
		"[b/msg/1 c/msg/1] [a/msg/1]": nil, "[a/msg/1 c/msg/1] [b/msg/1]": {coracle.Reverse()},
	} {
		first, cursor, err := index.List(ctx, ada, 2, "", options...)
		check(err)
		second, cursor, err := index.List(ctx, ada, 2, cursor, options...)
		check(err)
		equal(t, fmt.Sprint(keysOf(first), keysOf(second))+cursor, want)
	}
	equal(t, []bool{must(kv.DropIndex(ctx, "by-author")), must(kv.DropIndex(ctx, "by-author"))}, "[true false]")
	eventually(t, "the drop", func() bool { return listError(index, ada, "") != nil })
	fails(t, listError(kv.Index("unknown"), ada, ""), coracle.NotFound)
}

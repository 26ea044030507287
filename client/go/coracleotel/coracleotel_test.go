package coracleotel_test

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"go.opentelemetry.io/otel/propagation"
	sdk "go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/sdk/trace/tracetest"
	"go.opentelemetry.io/otel/trace"

	"coracle"
	"coracle/coracleotel"
	"coracle/coracletest"
)

func TestEachCallIsASpanThatTheNodesContinue(t *testing.T) {
	node := coracletest.StartNode(t)
	node.Run("init", "--nodes", "1", "--shards", "2")
	recorder := tracetest.NewSpanRecorder()
	provider := sdk.NewTracerProvider(sdk.WithSpanProcessor(recorder))
	config := coracleotel.Trace(coracle.Config{Timeout: time.Minute}, provider)
	var sent sync.Map
	traceparent := config.Traceparent
	config.Traceparent = func(ctx context.Context) string {
		sent.Store(traceparent(ctx), true)
		return traceparent(ctx)
	}
	kv := node.Connect(config)

	// The spans show which calls have failed.
	ctx, parent := provider.Tracer("shop").Start(context.Background(), "checkout")
	kv.Put(ctx, "a", nil)
	kv.Put(ctx, "a", nil, coracle.IfAbsent())
	kv.Get(ctx, "a")
	kv.MultiGet(ctx, []string{"a", "b", "c"})
	kv.Batch(ctx, coracle.Put("a", nil), coracle.Delete("b"))
	kv.Increment(ctx, "n", 1)
	kv.Delete(ctx, "a")
	kv.List(ctx, coracle.Key("a"), 1, "")
	kv.Snapshot(ctx)
	kv.Lock(ctx, "lock", time.Minute)
	kv.Keyspace("nowhere").Get(ctx, "a")

	var got []string
	for _, span := range recorder.Ended() {
		line := span.Name()
		for _, pair := range span.Attributes()[3:] {
			line += fmt.Sprintf(" %s=%s", pair.Key, pair.Value.Emit())
		}
		got = append(got, strings.TrimSuffix(line+" "+span.Status().Code.String(), " Unset"))
		header := propagation.MapCarrier{}
		propagation.TraceContext{}.Inject(trace.ContextWithSpanContext(ctx, span.SpanContext()), header)
		if _, ok := sent.Load(header["traceparent"]); !ok || !span.Parent().Equal(parent.SpanContext()) {
			t.Errorf("%s is not between the caller's span and the nodes'", line)
		}
	}
	want := []string{
		"put default", "put default", "get default", "batch_get default db.operation.batch.size=3",
		"commit default db.operation.batch.size=2", "write default", "delete default", "scan default",
		"snapshot default",
		"get nowhere db.response.status_code=UNKNOWN_KEYSPACE error.type=UNKNOWN_KEYSPACE Error",
	}
	if !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}

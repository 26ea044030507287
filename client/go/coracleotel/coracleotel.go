// Package coracleotel gives the calls of a Coracle client OpenTelemetry spans. It is a module of
// its own, so that other programs do not depend on OpenTelemetry.
package coracleotel

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/codes"
	"go.opentelemetry.io/otel/trace"

	"coracle"
)

// Trace returns the settings with spans from the provider, such as otel.GetTracerProvider(). The
// nodes add their spans below them.
func Trace(config coracle.Config, provider trace.TracerProvider) coracle.Config {
	tracer := provider.Tracer("coracle")
	config.Traceparent = traceparent
	config.StartSpan = func(ctx context.Context, call coracle.Span) (context.Context, func(error)) {
		attributes := []attribute.KeyValue{
			attribute.String("db.system.name", "coracle"),
			attribute.String("db.namespace", call.Keyspace),
			attribute.String("db.operation.name", call.Operation),
		}
		if call.Items > 1 {
			attributes = append(attributes, attribute.Int("db.operation.batch.size", call.Items))
		}
		ctx, span := tracer.Start(ctx, call.Operation+" "+call.Keyspace,
			trace.WithSpanKind(trace.SpanKindClient), trace.WithAttributes(attributes...))
		return ctx, func(err error) { end(span, err) }
	}
	return config
}

// end records no message, because those quote keys.
func end(span trace.Span, err error) {
	if e := (*coracle.Error)(nil); errors.As(err, &e) {
		if e.Reason != "" {
			span.SetAttributes(attribute.String("db.response.status_code", e.Reason))
		}
		span.SetAttributes(attribute.String("error.type", cmp.Or(e.Reason, string(e.Kind))))
		span.SetStatus(codes.Error, "")
	}
	span.End()
}

func traceparent(ctx context.Context) string {
	ids := trace.SpanContextFromContext(ctx)
	if !ids.IsValid() {
		return ""
	}
	return fmt.Sprintf("00-%s-%s-%s", ids.TraceID(), ids.SpanID(), ids.TraceFlags())
}

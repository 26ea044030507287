// Tells a program's tracer of each call, without depending on any tracer.

package coracle

import "context"

// Span describes a call to [Config.StartSpan]. It never holds a key or a value.
type Span struct {
	Operation string // Such as "get", "put", "write", "commit" or "scan".
	Keyspace  string
	Items     int // The keys of a MultiGet, or the operations of a batch; otherwise 1.
}

// untraced marks the context of calls that the client repeats by itself while it waits or renews.
type untraced struct{}

func withoutSpans(ctx context.Context) context.Context {
	return context.WithValue(ctx, untraced{}, true)
}

// startSpan returns the context for a call's attempts, and what ends its span. A call without an
// operation has none.
func (c *cluster) startSpan(ctx context.Context, span Span) (context.Context, func(error)) {
	if c.config.StartSpan == nil || span.Operation == "" || ctx.Value(untraced{}) != nil {
		return ctx, func(error) {}
	}
	return c.config.StartSpan(ctx, span)
}

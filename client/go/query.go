// Queries an index, which is a scan in the index's order. The nodes compare and sort the fields.

package coracle

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"iter"
	"slices"
	"time"

	v1 "coracle/v1"
)

// Query selects keys by the fields of an index. Its zero value selects all keys in the index.
//
// A value is a string or []byte for text, or whatever encoding/json writes as a string, number or
// boolean. It matches only fields of its own type, so 17 does not find "17".
type Query struct {
	equal        []*v1.FieldValue
	lower, upper *v1.FieldBound
	leftOut      bool
	err          error
}

// Equal returns the query for the keys whose first fields have these values.
func Equal(values ...any) (q Query) {
	for _, value := range values {
		field, err := fieldValueOf(value)
		q.equal, q.err = append(q.equal, field), cmp.Or(q.err, err)
	}
	return q
}

// LeftOut returns the query for the keys that an index cannot hold, because the value is no JSON, or a
// field is an array or an object.
func LeftOut() Query { return Query{leftOut: true} }

// Gt keeps the keys whose next field, after those of [Equal], is greater than the value.
func (q Query) Gt(value any) Query { return q.with(&q.lower, value, true) }

// Gte is [Query.Gt] that includes the value. The later of the two calls holds.
func (q Query) Gte(value any) Query { return q.with(&q.lower, value, false) }

// Lt keeps the keys whose next field, after those of [Equal], is less than the value.
func (q Query) Lt(value any) Query { return q.with(&q.upper, value, true) }

// Lte is [Query.Lt] that includes the value. The later of the two calls holds.
func (q Query) Lte(value any) Query { return q.with(&q.upper, value, false) }

// with sets one of the query's own bounds.
func (q *Query) with(bound **v1.FieldBound, value any, isExclusive bool) Query {
	field, err := fieldValueOf(value)
	*bound, q.err = &v1.FieldBound{Value: field, Exclusive: isExclusive}, cmp.Or(q.err, err)
	return *q
}

func fieldValueOf(value any) (*v1.FieldValue, error) {
	switch value := value.(type) {
	case string:
		return &v1.FieldValue{Kind: &v1.FieldValue_Text{Text: []byte(value)}}, nil
	case []byte:
		return fieldValueOf(string(value))
	case bool:
		return &v1.FieldValue{Kind: &v1.FieldValue_Boolean{Boolean: value}}, nil
	case json.Number:
		return &v1.FieldValue{Kind: &v1.FieldValue_Number{Number: string(value)}}, nil
	case time.Time, *time.Time:
		return nil, refusal(InvalidArgument, "the JSON of a time.Time does not sort by time: store its "+
			"UnixMilli, and query with that")
	}
	// This gives any other type the form that it has in a stored value.
	encoded, err := json.Marshal(value)
	decoder := json.NewDecoder(bytes.NewReader(encoded))
	decoder.UseNumber()
	var plain any
	if err == nil && decoder.Decode(&plain) == nil {
		switch plain.(type) {
		case string, bool, json.Number:
			return fieldValueOf(plain)
		}
	}
	return nil, refusal(InvalidArgument, "a query cannot take the %T %v: pass text, a finite number or a "+
		"boolean for each field", value, value)
}

// Index queries one index of a keyspace. It is safe for concurrent use.
//
// A query returns what a scan at its version would return, filtered, and sorted by the fields and then
// by key. It takes the options of a scan, such as [Reverse], [Limit], [Resume], and [At] for a snapshot.
// It fails with [NotFound] if there is no such index, and with [IndexNotFilled] at a version before the
// end of its fill. It empties the keyspace's cache, because it may show that any key has changed.
type Index struct {
	client *Client
	name   string
}

// Index returns a handle of an index. It sends nothing.
func (c *Client) Index(name string) *Index { return &Index{c, name} }

// Scan is [Client.Scan] for the keys of a query.
func (i *Index) Scan(ctx context.Context, query Query, options ...ReadOption) iter.Seq2[*Entry, error] {
	return i.client.Scan(ctx, Range{}, i.options(query, options)...)
}

// Pages is [Client.Pages] for the keys of a query.
func (i *Index) Pages(ctx context.Context, query Query, options ...ReadOption) iter.Seq2[Page, error] {
	return i.client.Pages(ctx, Range{}, i.options(query, options)...)
}

// List is [Client.List] for the keys of a query. A cursor reveals the last key and its fields. A key
// whose fields change between two calls may be listed twice, or not at all.
func (i *Index) List(
	ctx context.Context, query Query, limit int, cursor string, options ...ReadOption,
) (entries []*Entry, next string, err error) {
	return i.client.List(ctx, Range{}, limit, cursor, i.options(query, options)...)
}

// options adds the option that makes a scan this query.
func (i *Index) options(q Query, options []ReadOption) []ReadOption {
	return append(slices.Clip(options), func(r *reading) {
		r.query = &v1.IndexQuery{Name: i.name, Equal: q.equal, Lower: q.lower, Upper: q.upper, LeftOut: q.leftOut}
		r.err = cmp.Or(r.err, q.err)
	})
}

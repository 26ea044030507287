// Holds the writes of one key in one run of a transaction, and computes what they leave.

package coracle

import (
	"cmp"
	"slices"
	"strconv"

	v1 "coracle/v1"
)

// keyWrites are puts, deletes, touches and increments, in the caller's order.
type keyWrites []*v1.Operation

// putOf returns the put of either kind, or nil.
func putOf(write *v1.Operation) *v1.PutOperation {
	return cmp.Or(write.GetPut(), write.GetPutKeepTtl())
}

func replaces(write *v1.Operation) bool { return putOf(write) != nil || write.GetDelete() != nil }

// mayFail returns whether a write can fail like a condition.
func mayFail(write *v1.Operation) bool {
	return write.GetIncrementWithin() != nil || write.GetTouch() != nil || write.GetAppend() != nil
}

// with adds a write. An increment or a touch stays even if a put follows, because it may fail the
// commit. A put that keeps the TTL depends on the write before it.
func (w keyWrites) with(write *v1.Operation) keyWrites {
	if len(w) > 0 && replaces(write) && write.GetPutKeepTtl() == nil && replaces(w[len(w)-1]) {
		w = w[:len(w)-1]
	}
	return append(w, write)
}

// appliedTo returns what the writes make of a stored entry. It ignores bounds, and skips an increment
// that has no sum. Only the commit may fail for those, since the entry may be old.
func (w keyWrites) appliedTo(entry *Entry) *Entry {
	for _, write := range w {
		value := []byte("0")
		if entry != nil {
			value = entry.Value
		}
		if write.GetDelete() != nil || (write.GetTouch() != nil && entry == nil) {
			entry = nil
			continue
		} else if put := putOf(write); put != nil {
			value = put.Value
		} else if number, err := strconv.ParseInt(string(value), 10, 64); err == nil && write.GetTouch() == nil {
			by := write.GetIncrementClearTtl().GetBy() + write.GetIncrementKeepTtl().GetBy() + write.GetIncrementWithin().GetBy()
			if sum := number + by; (sum < number) == (by < 0) {
				value = strconv.AppendInt(nil, sum, 10)
			}
		}
		entry = &Entry{Key: string(write.Key), Value: slices.Clone(value)}
	}
	return entry
}

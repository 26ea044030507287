// Defines the client's error, and converts the errors of nodes to it.

package coracle

import (
	"cmp"
	"errors"
	"fmt"
	"strconv"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// Kind classifies an error by what the caller can do. Test it with errors.Is(err, NotFound).
type Kind string

// The kinds of errors.
const (
	InvalidArgument     Kind = "InvalidArgument"     // The message says why.
	TooLarge            Kind = "TooLarge"            // The request exceeds a limit.
	CrossEntity         Kind = "CrossEntity"         // The range or append must lie within one entity.
	NotFound            Kind = "NotFound"            // No such keyspace or index. An absent key is no error.
	Conflict            Kind = "Conflict"            // The object exists with other settings.
	VersionGone         Kind = "VersionGone"         // The state at that version is no longer kept.
	NotAllowed          Kind = "NotAllowed"          // The caller has no grant.
	Unsupported         Kind = "Unsupported"         // The cluster's version is too old.
	NotInitialized      Kind = "NotInitialized"      // Run `coracle init`.
	Unavailable         Kind = "Unavailable"         // No quorum, or no reachable node.
	Overloaded          Kind = "Overloaded"          // The cluster sheds load.
	DiskFull            Kind = "DiskFull"            // Only reads and deletes are served.
	TimedOut            Kind = "TimedOut"            // No response arrived in time.
	RetryWindowPassed   Kind = "RetryWindowPassed"   // The write is too old to be deduplicated.
	Corruption          Kind = "Corruption"          // Data on disk is damaged.
	Closed              Kind = "Closed"              // The client has been closed.
	Canceled            Kind = "Canceled"            // The context has been canceled.
	Internal            Kind = "Internal"            // A bug in the client, a node or a proxy.
	Unauthenticated     Kind = "Unauthenticated"     // The credential is missing or invalid.
	RateLimited         Kind = "RateLimited"         // The caller stayed over its rate limit.
	QuotaExceeded       Kind = "QuotaExceeded"       // Only reads and deletes are served.
	KeyspaceClosed      Kind = "KeyspaceClosed"      // An operator or a restore has closed it.
	TransactionConflict Kind = "TransactionConflict" // Others kept changing the same keys.
	ConditionFailed     Kind = "ConditionFailed"     // A condition is false, or a lease is lost.
	IndexNotFilled      Kind = "IndexNotFilled"      // The index answers no query at this version.
)

func (k Kind) Error() string { return string(k) }

// Outcome says whether a failed write took effect.
type Outcome string

// The outcomes. That of a read is always NotApplied.
const (
	NotApplied Outcome = "not_applied" // The write was not applied, and never will be.
	Applied    Outcome = "applied"     // Only the response failed.
	Unknown    Outcome = "unknown"     // The write may have been applied, or still may be.
)

// Error is the error of a call whose retries have ended. If the context ended them, it also wraps
// the context's error.
type Error struct {
	Kind       Kind
	Outcome    Outcome
	Message    string
	Reason     string            // The node's reason, such as NO_QUORUM; otherwise empty.
	Metadata   map[string]string // The node's details, such as "shard" and "limit".
	RetryAfter time.Duration     // The delay that the node asked for.
	Attempts   int               // 0 if the call was never sent.

	isWrite bool
	isBreak bool // The connection has failed, or leads to another cluster.
	cause   error
}

func (e *Error) Error() string {
	text := "coracle: " + e.Message
	if e.Reason != "" {
		text += " (" + e.Reason + ")"
	}
	if e.isWrite {
		words := map[Outcome]string{NotApplied: "was not", Applied: "was", Unknown: "may have been"}
		text += "; the write " + words[e.Outcome] + " applied"
	}
	if e.Attempts > 1 {
		text += fmt.Sprintf(", %d attempts", e.Attempts)
	}
	return text
}

// Is reports whether target is the error's kind.
func (e *Error) Is(target error) bool { return target == e.Kind }

// Unwrap returns the context's error, if that ended the call.
func (e *Error) Unwrap() error { return e.cause }

// Retryable reports whether repeating the call is safe and may succeed. It is false for a write
// that may have been applied, because a new call is a new write.
func (e *Error) Retryable() bool {
	return e.Outcome == NotApplied && (isPassing(e) || e.Kind == TransactionConflict || e.Kind == IndexNotFilled)
}

func (e *Error) number(name string) uint64 {
	number, _ := strconv.ParseUint(e.Metadata[name], 10, 64)
	return number
}

// isAbort reports whether a commit or a check of reads was aborted, whatever the cause.
func (e *Error) isAbort() bool { return e.Reason == "TRANSACTION_ABORTED" }

// isFullOfWatches reports whether a node has all the watches that it allows.
func (e *Error) isFullOfWatches() bool {
	return e.Kind == Overloaded && e.Metadata["limit"] == "WATCHES_MAX"
}

// refusesCaller reports whether a node has objected to the caller, which shows that it serves others.
func (e *Error) refusesCaller() bool {
	return e.Reason != "" &&
		(e.Kind == Unauthenticated || e.Kind == NotAllowed || e.Kind == RateLimited || e.Kind == QuotaExceeded)
}

// addsLoad reports whether a retry would worsen what has caused the error. A lock passes by itself,
// a node that reports an unknown outcome waits for a quorum, and one that is not serving is left.
func (e *Error) addsLoad(node verdict) bool {
	return e.Kind == Overloaded && e.Reason != "KEY_LOCKED" ||
		e.Kind == TimedOut && e.Reason != "OUTCOME_UNKNOWN" && node == serving
}

// isPassing reports whether a caller that waits anyway should wait for this error to pass.
func isPassing(err error) bool {
	return errors.Is(err, Unavailable) || errors.Is(err, Overloaded) || errors.Is(err, TimedOut) ||
		errors.Is(err, RateLimited) || errors.Is(err, RetryWindowPassed)
}

func refusal(kind Kind, format string, args ...any) *Error {
	return &Error{Kind: kind, Outcome: NotApplied, Message: fmt.Sprintf(format, args...)}
}

// reasonKinds has the reasons whose gRPC code does not give their kind.
var reasonKinds = map[string]Kind{
	"TOO_LARGE": TooLarge, "CROSS_ENTITY": CrossEntity, "NOT_INITIALIZED": NotInitialized,
	"DISK_FULL": DiskFull, "RETRY_WINDOW_PASSED": RetryWindowPassed, "RATE_LIMITED": RateLimited,
	"QUOTA_EXCEEDED": QuotaExceeded, "KEYSPACE_CLOSED": KeyspaceClosed,
	"TRANSACTION_ABORTED": TransactionConflict, "INDEX_NOT_FILLED": IndexNotFilled,
}

var codeKinds = map[codes.Code]Kind{
	codes.InvalidArgument: InvalidArgument, codes.NotFound: NotFound, codes.AlreadyExists: Conflict,
	codes.Aborted: Conflict, codes.OutOfRange: VersionGone, codes.PermissionDenied: NotAllowed,
	codes.Unimplemented: Unsupported, codes.Unavailable: Unavailable, codes.DataLoss: Corruption,
	codes.ResourceExhausted: Overloaded, codes.DeadlineExceeded: TimedOut, codes.Canceled: TimedOut,
	codes.Unauthenticated: Unauthenticated,
}

func nodeError(code codes.Code, message, reason string, metadata map[string]string) *Error {
	kind := cmp.Or(reasonKinds[reason], codeKinds[code], Internal)
	outcome := Outcome(metadata["outcome"])
	if outcome != NotApplied && outcome != Applied {
		outcome = Unknown
	}
	return &Error{Kind: kind, Outcome: outcome, Message: message, Reason: reason, Metadata: metadata}
}

// statusError converts the error of a gRPC call to the node at address.
func statusError(err error, address string) *Error {
	if own, ok := err.(*Error); ok {
		return own
	}
	received := status.Convert(err)
	var info *errdetails.ErrorInfo
	var delay time.Duration
	for _, detail := range received.Details() {
		switch detail := detail.(type) {
		case *errdetails.ErrorInfo:
			info = detail
		case *errdetails.RetryInfo:
			delay = detail.GetRetryDelay().AsDuration()
		}
	}
	if info.GetDomain() != "coracle" {
		e := nodeError(received.Code(), address+": "+received.Message(), "", nil)
		if e.Kind == Internal { // The stream broke, or ended early.
			e.Kind = Unavailable
		}
		e.isBreak = e.Kind == Unavailable
		return e
	}
	e := nodeError(received.Code(), received.Message(), info.Reason, info.Metadata)
	e.RetryAfter, e.isBreak = delay, e.Reason == "WRONG_CLUSTER"
	return e
}

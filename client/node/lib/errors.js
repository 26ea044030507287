// Defines the error of a failed call.
"use strict";

/**
 * Category of an error, by what the caller can do about it.
 * @typedef {"InvalidArgument" | "TooLarge" | "CrossEntity" | "NotFound" | "Conflict"
 *   | "VersionGone" | "NotAllowed" | "Unsupported" | "NotInitialized" | "Unavailable"
 *   | "Overloaded" | "DiskFull" | "TimedOut" | "RetryWindowPassed" | "Corruption" | "Closed"
 *   | "Internal" | "Unauthenticated" | "RateLimited" | "QuotaExceeded" | "KeyspaceClosed"
 *   | "BucketUnusable" | "TransactionConflict" | "ConditionFailed" | "IndexNotFilled"
 *   | "Aborted"} ErrorKind
 */

/**
 * Whether a failed write took effect. "not_applied" means that it never will.
 * @typedef {"not_applied" | "applied" | "unknown"} Outcome
 */

/**
 * The fields of a new error. See {@link CoracleError} for their meaning.
 * @typedef {object} Failure
 * @property {ErrorKind} kind
 * @property {string} message
 * @property {Outcome} [outcome]
 * @property {boolean} [retryable]
 * @property {string | null} [reason]
 * @property {number | null} [retryAfterMs]
 * @property {string | null} [limit]
 * @property {string | null} [key]
 * @property {number | null} [shard]
 * @property {number | null} [node]
 * @property {number} [attempts]
 * @property {string | null} [requestId]
 * @property {unknown} [cause]
 */

/** The error of a failed call, after the client's own retries. A failed condition is no error. */
class CoracleError extends Error {
  /** @param {Failure} failure */
  constructor(failure) {
    super(failure.message, "cause" in failure ? { cause: failure.cause } : undefined);
    // Code that handles cancellation looks for this name.
    this.name = failure.kind === "Aborted" ? "AbortError" : "CoracleError";
    /** Category of the error. @type {ErrorKind} */
    this.kind = failure.kind;
    /** Whether the write took effect; "not_applied" for a read. @type {Outcome} */
    this.outcome = failure.outcome ?? "not_applied";
    /** Whether repeating the call is safe and may succeed. @type {boolean} */
    this.retryable = failure.retryable ?? false;
    /** The service's reason, such as "NO_QUORUM". @type {string | null} */
    this.reason = failure.reason ?? null;
    /** Delay that the server requested before a retry. @type {number | null} */
    this.retryAfterMs = failure.retryAfterMs ?? null;
    /** Name of the exceeded limit, if a node reported one. @type {string | null} */
    this.limit = failure.limit ?? null;
    /** Key of a false condition, or counter of a failed write. @type {string | null} */
    this.key = failure.key ?? null;
    /** Shard of the last attempt. @type {number | null} */
    this.shard = failure.shard ?? null;
    /** Node of the last attempt. @type {number | null} */
    this.node = failure.node ?? null;
    /** Number of attempts; 0 if the call was never sent, or was aborted. @type {number} */
    this.attempts = failure.attempts ?? 0;
    /** The write's request id, for searching server logs. @type {string | null} */
    this.requestId = failure.requestId ?? null;
  }
}

/**
 * Creates the error for an argument that the client refuses to send.
 * @param {string} message
 */
function invalid(message) {
  return new CoracleError({ kind: "InvalidArgument", message });
}

/**
 * Returns a counter. The native module sends text if a number would lose digits.
 * @param {number | string} counter
 */
function exact(counter) {
  if (typeof counter === "number") return counter;
  const message =
    `the counter is now ${counter}, which a number cannot hold exactly; the write was applied: ` +
    "read the counter with BigInt(entry.text)";
  throw new CoracleError({ kind: "TooLarge", message, outcome: "applied" });
}

exports.CoracleError = CoracleError;
exports.exact = exact;
exports.invalid = invalid;

// Declares the arguments of calls. `checks.js` enforces them at run time.
"use strict";

/**
 * A key of 1 to 4,096 bytes. Text is stored as UTF-8.
 * @typedef {string | Uint8Array} Key
 */

/**
 * A value of at most 1 MiB. Text is stored as UTF-8, and a number as its decimal text.
 * @typedef {string | Uint8Array | number | bigint} Value
 */

/**
 * A Date or milliseconds since 1970, such as an entry's `expiresAtMs`. Null is no expiry.
 * @typedef {Date | number | null} Moment
 */

/**
 * A value in a query of an index. It matches only fields of its kind: text, number or boolean.
 * @typedef {string | Uint8Array | number | bigint | boolean} FieldValue
 */

/**
 * Options of every call.
 * @typedef {object} CallOptions
 * @property {number | undefined} [timeoutMs] Timeout, retries included. Default: the client's.
 * @property {AbortSignal | undefined} [signal] Ends the call. A write's outcome is then unknown.
 */

/**
 * How fresh a read must be, and which replica may answer.
 * @typedef {object} Freshness
 * @property {"linearizable" | "session" | "any" | undefined} [consistency] "linearizable" (default)
 *   sees every acknowledged write, "session" all that this client has seen; "any" may be stale.
 * @property {number | undefined} [maxStalenessMs] Instead: miss no write older than this.
 * @property {boolean | undefined} [anyReplica] Send even linearizable reads to the nearest replica.
 */

/**
 * A read of an earlier state.
 * @typedef {object} History
 * @property {string | undefined} [at] Read as of this version, within the keyspace's history.
 */

/**
 * A read that includes a given write.
 * @typedef {object} AfterWrite
 * @property {string | null | undefined} [afterWrite] A write's `mark`. The nearest replica that
 *   has it answers. If the mark is missing or damaged, the leader does. It replaces the client's
 *   consistency. Marks are not signed: an old or forged one allows a read as stale as `"any"`, so
 *   pass no user's mark when reading their permissions.
 */

/**
 * At most one condition on the key. `undefined` and `null` are refused, because ignoring them would
 * make the write unconditional.
 * @typedef {object} Condition
 * @property {boolean} [ifAbsent] Only if the key is absent or expired.
 * @property {boolean} [ifPresent] Only if the key is present.
 * @property {string} [ifVersion] Only if the key has this version.
 * @property {Value} [ifValue] Only if the key has this value.
 */

/**
 * Expiry of a value.
 * @typedef {object} Expiry
 * @property {number | undefined} [ttlMs] Time to live. Without it the value never expires.
 * @property {Moment | undefined} [expiresAtMs] Instead: when it expires. If that time has passed,
 *   the key is absent at once.
 */

/**
 * Expiry of a counter.
 * @typedef {object} CounterExpiry
 * @property {number | undefined} [ttlMs] Time to live of a counter that this increment creates.
 * @property {Moment | undefined} [expiresAtMs] Instead: when such a counter expires.
 * @property {boolean | undefined} [keepTtl] False removes the counter's time to live. Default true.
 */

/**
 * The place of an operation's key.
 * @typedef {object} Place
 * @property {string | undefined} [keyspace] Default: the keyspace that runs the batch.
 */

/**
 * A range of keys in byte order.
 * @typedef {object} Range
 * @property {Key} [prefix] Only keys with this prefix.
 * @property {Key} [start] First key, inclusive.
 * @property {Key} [end] Last key, exclusive.
 */

/**
 * The form of a scan.
 * @typedef {object} ScanShape
 * @property {number | undefined} [limit] Greatest number of keys.
 * @property {boolean | undefined} [reverse] Descending key order.
 * @property {boolean | undefined} [keysOnly] Omit the values.
 * @property {number | undefined} [pageBytes] Approximate page size. Default 1 MiB; at least 16 KiB.
 * @property {string | null | undefined} [resume] The `resumeToken` of a page of an equal scan.
 */

/**
 * The form of a delete-range.
 * @typedef {object} DeleteShape
 * @property {boolean | undefined} [all] Allows a range that is open. Alone, it selects every key.
 * @property {boolean | undefined} [atomic] Delete up to 10,000 keys of one entity at one version.
 * @property {number | undefined} [stepKeys] Keys that one step deletes on a shard. Default 1,000.
 * @property {string | null | undefined} [resume] The `resumeToken` of a step of an equal call.
 */

/**
 * Expiry of a lock.
 * @typedef {object} LockExpiry
 * @property {number | undefined} [ttlMs] Time for which the lock outlasts a dead holder. Default
 *   30,000; at least 5,000.
 */

/**
 * Limits of the wait for a lock. Neither affects a lock that has been acquired.
 * @typedef {object} WaitOptions
 * @property {number | undefined} [timeoutMs] Longest wait, after which the call rejects with
 *   "TimedOut". Default: none.
 * @property {AbortSignal | undefined} [signal] Ends the wait.
 */

/**
 * A read from memory.
 * @typedef {object} Cached
 * @property {number | undefined} [cachedMs] Allows an answer from this process's memory, which
 *   lacks no write older than this (at least 1,000) and none of this client. The first such read
 *   opens a watch of the keyspace, which needs the role "scan".
 */

/**
 * A put that keeps the expiry.
 * @typedef {object} KeepTtl
 * @property {boolean | undefined} [keepTtl] A new expiry then applies only if the key was absent.
 */

/**
 * Limits of a counter.
 * @typedef {object} Bounds
 * @property {number | bigint} [min] Lowest sum, inclusive.
 * @property {number | bigint} [max] Highest sum, inclusive.
 * @property {number | undefined} [ttlMs] Time to live of a counter that this increment creates.
 * @property {Moment | undefined} [expiresAtMs] Instead: when such a counter expires.
 */

/**
 * One page of a list. A get's options for freshness apply to up to 1,000 keys on one shard, and
 * only if the call itself has them.
 * @typedef {object} ListShape
 * @property {number} limit Greatest number of keys, from 1 to 10,000.
 * @property {boolean | undefined} [reverse] Descending key order.
 * @property {boolean | undefined} [keysOnly] Omit the values.
 * @property {string | null | undefined} [cursor] That of the previous page. It does not expire.
 */

/**
 * The source of an append's number.
 * @typedef {object} Numbering
 * @property {Key} counter The key that holds the last number. It must share the prefix's entity,
 *   and keeps its own expiry.
 */

/**
 * Bounds of the field after a query's values. They match only values of their own kind. `undefined`
 * and `null` are refused, because ignoring them would widen the query.
 * @typedef {object} FieldBounds
 * @property {FieldValue} [gt] Only greater values.
 * @property {FieldValue} [gte] Instead: greater or equal ones.
 * @property {FieldValue} [lt] Only lesser values.
 * @property {FieldValue} [lte] Instead: lesser or equal ones.
 */

/**
 * Settings of a new index, and the wait until it is filled. The filling outlasts that wait.
 * @typedef {object} IndexOptions
 * @property {string | undefined} [match] Only keys of this pattern of parts between slashes, in
 *   which an asterisk is any one part.
 * @property {((info: import("./results.js").IndexInfo) => unknown) | undefined} [onProgress] Called
 *   and awaited after each look at the index.
 * @property {number | undefined} [timeoutMs] Longest wait, after which the call rejects with
 *   "IndexNotFilled". Default: none.
 * @property {AbortSignal | undefined} [signal] Ends the wait.
 */

/**
 * Settings of a new keyspace.
 * @typedef {object} NewKeyspace
 * @property {string | undefined} [entity] The part of a key that selects its shard: "whole"
 *   (default), "delimiter:/" or "prefix:8".
 * @property {number | undefined} [historyMs] How long old versions stay readable.
 * @property {string | undefined} [ring] The ring that holds its keys. A new keyspace needs it if
 *   there are several.
 */

/**
 * The changes of a watch or a subscription.
 * @typedef {object} Changes
 * @property {Key} [prefix] Only keys with this prefix.
 * @property {string | undefined} [after] Start above this version, instead of now.
 * @property {boolean | undefined} [withSnapshot] Start with the existing entries, as puts.
 * @property {boolean | undefined} [withBefore] Also report the entry that each change replaced.
 */

/**
 * The attempts at a task or a change.
 * @typedef {object} Retries
 * @property {number | undefined} [attempts] Attempts after which it is dead. By default a task has
 *   100, which last for seven hours, and a change has no limit.
 * @property {number | undefined} [backoffMinMs] First wait, which then doubles. Default 100.
 * @property {number | undefined} [backoffMaxMs] Longest wait. Default 300,000 for a task, and
 *   30,000 for a change.
 */

/**
 * Time limits of a subscription.
 * @typedef {object} SubscriptionTimes
 * @property {number | undefined} [keepMs] How long unacknowledged changes are kept. Default a day.
 * @property {number | undefined} [ackTimeoutMs] Time for a delivery's answer. Default none.
 */

/**
 * Options of a subscription's member.
 * @typedef {object} MemberOptions
 * @property {AbortSignal | undefined} [signal] Ends the loop, which rejects with "Aborted".
 * @property {((gap: import("./results.js").Gap) => unknown) | undefined} [onGap] Called and
 *   awaited if changes were lost. The gap comes again unless it succeeds. Without it, a gap ends
 *   the loop with "VersionGone".
 */

/**
 * Options of a queue's worker.
 * @typedef {object} Worker
 * @property {AbortSignal | undefined} [signal] Ends the loop, which rejects with "Aborted". That
 *   may cost a task an attempt, so prefer the queue's `stop()`.
 * @property {boolean | undefined} [drain] End the loop once no task is due; reject in an outage.
 * @property {number | undefined} [timeLimitMs] Time after which an attempt fails, the task's
 *   `signal` aborts, and `run` rejects with "TimedOut". Default none.
 * @property {number | undefined} [leaseMs] Time for which a task outlasts a dead worker. Default
 *   30,000; at least 1,000.
 */

/**
 * The wait of a task.
 * @typedef {object} Delay
 * @property {number | undefined} [delayMs] Time until it is due.
 */

/** @typedef {Worker & Retries} ConsumeOptions */
/** @typedef {CallOptions & NewKeyspace} KeyspaceOptions */
/** @typedef {CallOptions & Changes & Retries & SubscriptionTimes} SubscriptionOptions */
/** @typedef {Range & Changes & Pick<ScanOptions, "keysOnly" | "signal">} WatchOptions */
/** @typedef {CallOptions & Range & ListShape & Freshness & AfterWrite} ListOptions */
/** @typedef {CallOptions & FieldBounds & ListShape & Freshness & AfterWrite} QueryListOptions */
/** @typedef {CallOptions & FieldBounds & Omit<ScanShape, "resume">} QueryScanOptions */
/** @typedef {CallOptions & Numbering & Expiry} AppendOptions */
/** @typedef {WaitOptions & LockExpiry} LockOptions */
/** @typedef {CallOptions & Freshness & History & AfterWrite & Cached} GetOptions */
/** @typedef {CallOptions & Freshness & History} MultiGetOptions */
/** @typedef {CallOptions & Condition & Expiry & KeepTtl} PutOptions */
/** @typedef {CallOptions & Omit<Condition, "ifAbsent">} DeleteOptions */
/** @typedef {CallOptions & CounterExpiry} IncrementOptions */
/** @typedef {CallOptions & Range & History & ScanShape} ScanOptions */
/** @typedef {CallOptions & Range & DeleteShape} DeleteRangeOptions */

/**
 * Settings of a client's connections.
 * @typedef {object} Settings
 * @property {string | undefined} [name] Application name that servers display.
 * @property {string | undefined} [credentials] Turns on TLS: path of a PEM file with the CA and
 *   perhaps certificate and key, or of a directory with `ca.crt`, `tls.crt` and `tls.key`. The
 *   client follows changes of the files.
 * @property {string | Uint8Array | undefined} [credentialsPem] Instead: the content of such a file.
 * @property {string | undefined} [nodeName] The nodes' `tls.node_name`, if it is not the default.
 * @property {string | undefined} [token] A token or JWT. Needs credentials with at least the CA.
 * @property {string | undefined} [tokenFile] Instead: its file, whose changes the client follows.
 * @property {number | undefined} [timeoutMs] Timeout of a call, retries included. Default 5,000.
 * @property {number | undefined} [attemptTimeoutMs] Wait before trying another node. Default 1,000.
 * @property {number | undefined} [connectTimeoutMs] Wait for a connection. Default 250; TLS 1,000.
 * @property {number | undefined} [maxInFlightPerNode] Concurrency limit, up to 1,024 (default).
 * @property {"wait" | "refuse" | undefined} [whenFull] What calls do at that limit. Default "wait".
 * @property {string | undefined} [zone] The client's zone, which reads from any replica prefer.
 * @property {string | undefined} [region] The region that they prefer next. Default CORACLE_REGION.
 * @property {boolean | undefined} [hedgeReads] Repeat such a read elsewhere if slow. Default true.
 * @property {Record<string, string> | undefined} [addressMap] Addresses to dial in place of
 *   advertised ones, behind NAT or port forwarding.
 * @property {number | undefined} [idleTimeoutMs] Time without calls after which the connections
 *   close until the next call. Default five minutes.
 */

/** @typedef {Settings & Freshness} ClientOptions */

// Defines the calls on the keys of one keyspace.
"use strict";

const { RULES, bytes, list, own, positiveDuration, storable } = require("./checks.js");
const { base64url, text, withOptions } = require("./checks.js");
const { exact, invalid } = require("./errors.js");
const { Queue, Subscription, follow, named, watch } = require("./feed.js");
const { Index } = require("./indexes.js");
const { Election, acquire } = require("./locks.js");
const { mailbox, unwrap } = require("./mailbox.js");
const { appendFields, incrementFields, operationFields } = require("./operations.js");
const { Snapshot } = require("./snapshot.js");
const { transact } = require("./transaction.js");

/** @import { Fields } from "./checks.js" */
/** @import { CoracleError } from "./errors.js" */
/** @import { Lock } from "./locks.js" */
/** @import { Handle } from "./native.js" */
/** @import { Operation } from "./operations.js" */
/** @import { CallOptions, DeleteOptions, DeleteRangeOptions, Freshness } from "./options.js" */
/** @import { GetOptions, IncrementOptions, Key, MultiGetOptions } from "./options.js" */
/** @import { LockExpiry, LockOptions, PutOptions, ScanOptions, Value } from "./options.js" */
/** @import { BatchResult, DeletedRange, Entry, KeyValue, Page, WriteResult } from "./results.js" */
/** @import { Bounds, Expiry, KeyspaceOptions, ListOptions, WatchOptions } from "./options.js" */
/** @import { AppendOptions, History, IndexOptions } from "./options.js" */
/** @import { Change, Counted, IndexInfo, Listing, Resolved } from "./results.js" */
/** @import { Transaction } from "./transaction.js" */

/**
 * Time after which a reader that is still within a page asks for a small one, and drops it. Shards
 * keep a scan's version for five minutes after each page.
 */
const RENEW_AFTER_MS = 30_000;

/**
 * The calls on one keyspace. A `Client` is the keyspace "default"; `keyspace()` returns others.
 *
 * Calls run concurrently, and take effect in order only if each is awaited before the next. They
 * reject with a {@link CoracleError}. A buffer may be reused as soon as the method returns.
 */
class Keyspace {
  #handle;
  #name;
  #freshness;
  #isNamed;

  /**
   * Not for applications: use `new Client()` and `keyspace()`.
   * @param {Handle} handle
   * @param {string} name
   * @param {Freshness} freshness
   * @param {boolean} [isNamed] False for a client, whose keyspace nobody has chosen.
   */
  constructor(handle, name, freshness, isNamed = true) {
    this.#handle = handle;
    this.#name = name;
    this.#freshness = freshness;
    this.#isNamed = isNamed;
  }

  /**
   * The keyspace's name.
   * @returns {string}
   */
  get name() {
    return this.#name;
  }

  /**
   * Returns a keyspace of the same client. Its existence is checked on use.
   * @param {string} name
   * @param {Freshness} [freshness] Default for its reads, in place of this one's.
   * @returns {Keyspace}
   */
  keyspace(name, freshness) {
    const defaults = freshness ? withOptions({}, freshness, RULES.keyspace) : this.#freshness;
    return new Keyspace(this.#handle, text(name, "the keyspace's name"), defaults);
  }

  /**
   * Reads a key. By default the read sees every acknowledged write.
   * @example
   * const user = (await kv.get("user/42"))?.json();
   * @param {Key} key
   * @param {GetOptions} [options]
   * @returns {Promise<Entry | null>} Null if the key is absent or expired.
   */
  async get(key, options) {
    const fields = { kind: "get", keyspace: this.#name, key: bytes(key, "the key") };
    withOptions(fields, options, RULES.get);
    if ("cachedMs" in fields) return this.#named("cachedGet", fields, false);
    return unwrap(await this.#read(fields));
  }

  /**
   * Reads many keys at one version, unless the consistency allows stale reads.
   * @param {Iterable<Key>} keys
   * @param {MultiGetOptions} [options]
   * @returns {Promise<(Entry | null)[]>} One result for each key, in order.
   */
  async multiGet(keys, options) {
    const checked = list(keys, "the keys").map((key) => bytes(key, "a key"));
    const fields = { kind: "multiGet", keyspace: this.#name, keys: checked };
    return unwrap(await this.#read(withOptions(fields, options, RULES.multiGet)));
  }

  /**
   * Writes a value, and replaces the key's time to live. The write is durable when this resolves.
   * @example
   * const { applied } = await kv.put("seat/7", "Ada", { ifAbsent: true, ttlMs: 30_000 });
   * @param {Key} key
   * @param {Value} value
   * @param {PutOptions} [options]
   * @returns {Promise<WriteResult>}
   */
  async put(key, value, options) {
    const fields = { kind: "put", key: bytes(key, "the key"), value: storable(value, "the value") };
    return unwrap(await this.#send(withOptions(fields, options, RULES.put), true));
  }

  /**
   * Deletes a key. Deleting an absent key counts as applied.
   * @param {Key} key
   * @param {DeleteOptions} [options]
   * @returns {Promise<WriteResult>}
   */
  async delete(key, options) {
    const fields = { kind: "delete", key: bytes(key, "the key") };
    return unwrap(await this.#send(withOptions(fields, options, RULES.delete), true));
  }

  /**
   * Adds to a counter, once even if the client retries. An absent key counts as 0. A counter keeps
   * its time to live. Beyond ±(2⁵³ − 1) the call rejects with the outcome "applied".
   * @example
   * if ((await kv.increment(`rate/${ip}`, 1, { ttlMs: 60_000 })) > 100) reject();
   * @param {Key} key
   * @param {number | bigint} [by] The amount. Default: 1.
   * @param {IncrementOptions} [options]
   * @returns {Promise<number>} The new value.
   */
  async increment(key, by = 1, options) {
    const fields = incrementFields(by, options, RULES.increment);
    fields.key = bytes(key, "the key");
    return exact(unwrap(await this.#send(fields, true)));
  }

  /**
   * Stores a value under the prefix and the counter's next number, which gets 20 digits as from
   * `key()`. Numbers have no gaps, and rise in the order of the commits. If the new key exists, the
   * counter is behind its keys: nothing is written, and the call rejects with "ConditionFailed".
   * @example
   * const number = await channels.append("general/msg/", body, { counter: "general/last" });
   * @param {Key} prefix
   * @param {Value} value
   * @param {AppendOptions} options
   * @returns {Promise<number>} The number.
   */
  async append(prefix, value, options) {
    const fields = appendFields(storable(value, "the value"), options, RULES.append);
    fields.key = bytes(prefix, "the prefix");
    return exact(unwrap(await this.#send(fields, true)));
  }

  /**
   * Applies up to 1,000 operations on any keys and keyspaces atomically: all, or none if a
   * condition fails. A batch within one entity is the fastest.
   * @example
   * await orders.batch([new Put("7/state", "paid", { ifValue: "open" }), new Increment("7/n")]);
   * @param {Iterable<Operation>} operations
   * @param {CallOptions} [options]
   * @returns {Promise<BatchResult>}
   */
  async batch(operations, options) {
    const checked = list(operations, "the operations").map(operationFields);
    const fields = withOptions({ kind: "batch", operations: checked }, options, RULES.call);
    /** @type {BatchResult} */
    const batch = unwrap(await this.#send(fields, true));
    for (const result of batch.results) exact(result.counter);
    return batch;
  }

  /**
   * Runs a function as a transaction on any keys, and returns its result. The function
   * runs again if a key that it read has changed, so it must have no other effects. At most one run
   * commits. If the function throws, nothing is written. Rejects with "TransactionConflict" after
   * 32 runs, or if the timeout passes between runs. If a shard has not answered the last run, it
   * rejects with "Unavailable" instead.
   * @example
   * await orders.transact(async (tx) => tx.put("7/stock", Number(await tx.get("7/stock")) - 1));
   * @template T
   * @param {(tx: Transaction) => T | PromiseLike<T>} body
   * @param {CallOptions} [options] The timeout covers all runs. Default: six times the client's.
   * @returns {Promise<T>}
   */
  async transact(body, options) {
    const fields = withOptions({ kind: "begin", keyspace: this.#name }, options, RULES.call);
    return transact(this.#handle, fields, body);
  }

  /**
   * Waits for a lock, and renews it until it is released, even while the event loop is blocked.
   * Waiters have no order. The lock is not reentrant.
   * @example
   * const lock = await kv.lock("lock/report");
   * await lock.run(() => lock.put("report", "done")); // rejects if the lock is lost
   * @param {Key} name The key that stores the lock. Use it for nothing else.
   * @param {LockOptions} [options]
   * @returns {Promise<Lock>}
   */
  async lock(name, options) {
    const fields = { kind: "lock", keyspace: this.#name, key: bytes(name, "the name") };
    return acquire(this.#handle, this, withOptions(fields, options, RULES.lock));
  }

  /**
   * Acquires a lock like `lock`, but does not wait for its holder.
   * @param {Key} name
   * @param {CallOptions & LockExpiry} [options]
   * @returns {Promise<Lock | null>} Null if the lock is held.
   */
  async tryLock(name, options) {
    const fields = { kind: "tryLock", keyspace: this.#name, key: bytes(name, "the name") };
    return acquire(this.#handle, this, withOptions(fields, options, RULES.lock));
  }

  /**
   * Returns an election, to campaign in or to observe.
   * @param {Key} name The key that stores the leader. Use it for nothing else.
   * @param {LockExpiry} [options]
   * @returns {Election}
   */
  election(name, options) {
    const fields = { keyspace: this.#name, key: own(bytes(name, "the name")) };
    return new Election(this.#handle, this, withOptions(fields, options, RULES.expiry));
  }

  /**
   * Reads a range in key order, at one version. The timeout applies to each page.
   * @example
   * for await (const item of kv.scan({ prefix: "user/" })) console.log(item.key, item.text);
   * @param {ScanOptions} [options]
   * @returns {AsyncGenerator<KeyValue, void, undefined>}
   */
  scan(options) {
    return this.#scan(withOptions({}, options, RULES.scan));
  }

  /**
   * Reads a range page by page. Any client can continue from a page's `resumeToken`.
   * @param {ScanOptions} [options]
   * @returns {AsyncGenerator<Page, void, undefined>}
   */
  scanPages(options) {
    return this.#follow(withOptions({ kind: "scanPage" }, options, RULES.scan), false);
  }

  /**
   * Deletes every key of a range that is not written meanwhile. Unless `atomic`, it runs in steps.
   * `timeoutMs` covers them all; without it, each step has the client's timeout. The range needs a
   * prefix, both bounds, or `all: true`.
   * @example
   * await kv.deleteRange({ prefix: "cache/" });
   * @param {DeleteRangeOptions} options
   * @returns {Promise<DeletedRange>}
   */
  async deleteRange(options) {
    return unwrap(await this.#send(rangeFields("deleteRange", options), true));
  }

  /**
   * Deletes a range as it is iterated, and reports progress. The first report has deleted nothing,
   * and writes after it survive. Any client can continue from a report's `resumeToken`.
   * The node runs ahead of the reports, and stops a second after the last one was taken.
   * @param {DeleteRangeOptions} options
   * @returns {AsyncGenerator<DeletedRange, void, undefined>}
   */
  deleteRangeSteps(options) {
    return summed(this.#follow(rangeFields("deleteStep", options), true));
  }

  /**
   * Sets a key's time to live. The key keeps its value, and gets a new version.
   * @param {Key} key
   * @param {number | null} ttlMs Null removes the expiry, or leaves it to `expiresAtMs`.
   * @param {CallOptions & Pick<Expiry, "expiresAtMs">} [options]
   * @returns {Promise<WriteResult>} Not applied if the key is absent.
   */
  async touch(key, ttlMs, options) {
    const expiry = ttlMs === null ? {} : { ttlMs: positiveDuration(ttlMs, "ttlMs") };
    const fields = { kind: "touch", key: bytes(key, "the key"), ...expiry };
    return unwrap(await this.#send(withOptions(fields, options, RULES.touch), true));
  }

  /**
   * Writes like `put`, and returns the entry that it replaced.
   * @param {Key} key
   * @param {Value} value
   * @param {CallOptions & Expiry} [options]
   * @returns {Promise<Entry | null>}
   */
  async getAndPut(key, value, options) {
    const fields = { key: bytes(key, "the key"), value: storable(value, "the value") };
    return this.#named("getAndPut", withOptions(fields, options, RULES.getAndPut), true);
  }

  /**
   * Deletes a key, and returns its entry. Of concurrent callers, only one gets it.
   * @param {Key} key
   * @param {CallOptions} [options]
   * @returns {Promise<Entry | null>}
   */
  async getAndDelete(key, options) {
    const fields = { key: bytes(key, "the key") };
    return this.#named("getAndDelete", withOptions(fields, options, RULES.call), true);
  }

  /**
   * Adds like `increment`, unless the sum would be below `min` or above `max`.
   * @example
   * if ((await kv.incrementWithin("stock", -1, { min: 0 })) === null) soldOut();
   * @param {Key} key
   * @param {number | bigint} by
   * @param {CallOptions & Bounds} options
   * @returns {Promise<number | null>} The new value; null if nothing changed.
   */
  async incrementWithin(key, by, options) {
    const fields = incrementFields(by === undefined ? 1 : by, options, RULES.incrementWithin);
    fields.key = bytes(key, "the key");
    const sum = await this.#named("incrementWithin", fields, true);
    return sum === null ? null : exact(sum);
  }

  /**
   * Adds like `incrementWithin`, and also returns the key's expiry, as a rate limiter needs. A key
   * without an expiry gets `ttlMs` too, even if nothing is added, so a limit always ends.
   * @example
   * const { applied, expiresAtMs } = await kv.tryIncrement(ip, 1, { max: 100, ttlMs: 60_000 });
   * @param {Key} key
   * @param {number | bigint} [by] The amount. Default: 1.
   * @param {CallOptions & Bounds} [options]
   * @returns {Promise<Counted>}
   */
  async tryIncrement(key, by = 1, options) {
    const fields = incrementFields(by, options, RULES.incrementWithin);
    fields.key = bytes(key, "the key");
    const counted = await this.#named("tryIncrement", fields, true);
    if (counted.applied) exact(counted.value);
    return counted;
  }

  /**
   * Reads one page of a range, at the newest version.
   * @example
   * const { items, cursor } = await kv.list({ prefix: "order/", limit: 50, cursor: query.next });
   * @param {ListOptions} options
   * @returns {Promise<Listing>}
   */
  async list(options) {
    return this.#list(withOptions({}, options, RULES.list));
  }

  /**
   * Declares an index of this keyspace, and waits until it is filled. Writes go on meanwhile. A
   * program may repeat this at every start. Another definition under the same name rejects with
   * "Conflict". A keyspace has at most eight indexes.
   * @example
   * await channels.createIndex("by-author", ["$.author", "$.sentAt"]);
   * @param {string} name
   * @param {readonly string[]} fields One to four, each a member of the JSON value as in
   *   "$.author", a part of the key as in "key[2]", or "entity". A key that lacks one is not in the
   *   index.
   * @param {IndexOptions} [options]
   * @returns {Promise<IndexInfo>}
   */
  async createIndex(name, fields, options) {
    const { onProgress, ...create } = withOptions({}, options, RULES.newIndex);
    create.name = text(name, "the index's name");
    create.fields = list(fields, "the fields").map((field) => text(field, "a field"));
    const opening = { ...create, call: "createIndex", keyspace: this.#name };
    let last;
    for await (last of follow(this.#handle, opening, (info) => [info])) {
      await onProgress?.(last);
      if (last.filled) break;
    }
    return last;
  }

  /**
   * Returns an index of this keyspace, to query. The name is checked on use.
   * @param {string} name
   * @param {History} [options]
   * @returns {Index}
   */
  index(name, options) {
    const source = { scan: this.#scan.bind(this), list: this.#list.bind(this) };
    return new Index(source, name, withOptions({}, options, RULES.history).at);
  }

  /**
   * Returns the indexes of this keyspace, and how far each is filled.
   * @param {CallOptions} [options]
   * @returns {Promise<IndexInfo[]>}
   */
  async indexes(options) {
    return this.#named("indexes", withOptions({}, options, RULES.call), false);
  }

  /**
   * Drops an index, and leaves the keys as they are.
   * @param {string} name
   * @param {CallOptions} [options]
   * @returns {Promise<boolean>} False if it does not exist.
   */
  async dropIndex(name, options) {
    const fields = { name: text(name, "the index's name") };
    return this.#named("dropIndex", withOptions(fields, options, RULES.call), true);
  }

  /**
   * Yields the changes of a range, and the versions up to which all have arrived. The watch opens
   * when you iterate, and the first "resolved" names its start. It waits out outages, after which
   * changes above the last "resolved" may come again. Leaving the loop ends it.
   * @example
   * for await (const event of kv.watch({ prefix: "user/", signal })) {
   *   if (event.type === "change") console.log(event.key, event.entry?.text);
   * }
   * @param {WatchOptions} [options]
   * @returns {AsyncGenerator<Change | Resolved, void, undefined>}
   */
  watch(options) {
    const fields = { call: "watch", keyspace: this.#name };
    return watch(this.#handle, withOptions(fields, options, RULES.watch));
  }

  /**
   * Returns a subscription, to create or to iterate over. The name is checked on use.
   * @param {string} name
   * @returns {Subscription}
   */
  subscribe(name) {
    const fields = { keyspace: this.#name, isNamed: this.#isNamed, name: text(name, "the name") };
    return new Subscription(this.#handle, fields);
  }

  /**
   * Returns a queue, to create, to push to or to iterate over. The name is checked on use. In a
   * cluster with several rings, it is in the ring of this keyspace.
   * @param {string} name
   * @returns {Queue}
   */
  queue(name) {
    const fields = { keyspace: this.#name, isNamed: this.#isNamed, name: text(name, "the name") };
    return new Queue(this.#handle, fields);
  }

  /**
   * Fixes a version that includes every acknowledged write, for reads of any keyspaces. On another
   * keyspace than "default", that holds only for the keyspaces of its ring.
   * @param {CallOptions} [options]
   * @returns {Promise<Snapshot>}
   */
  async snapshot(options) {
    const version = await this.#named("snapshot", withOptions({}, options, RULES.call), false);
    return new Snapshot(this, version);
  }

  /**
   * Creates a keyspace, which needs the role "operate". Rejects with "Conflict" if it exists with
   * another entity rule, or with a shorter history or another ring than you name.
   * @param {string} name
   * @param {KeyspaceOptions} [options]
   * @returns {Promise<boolean>} False if it exists.
   */
  async createKeyspace(name, options) {
    const fields = { name: text(name, "the keyspace's name"), entity: "whole" };
    return this.#named("createKeyspace", withOptions(fields, options, RULES.newKeyspace), true);
  }

  /**
   * Estimates the cluster time, by which keys expire. May be slightly behind.
   * @returns {Promise<number>} Milliseconds since 1970.
   */
  async serverTimeMs() {
    return unwrap(await this.#send({ kind: "serverTime" }, false));
  }

  /** @param {Fields} fields A range or a query. */
  #scan(fields) {
    const pages = (/** @type {Fields} */ changes) =>
      this.#follow({ ...fields, ...changes, kind: "scanPage", toEnd: true }, false);
    const small = (/** @type {string} */ token) =>
      pages({ pageBytes: 1, resume: base64url(token, "the token") });
    return itemsOf(pages({}), small);
  }

  /**
   * @param {Fields} fields A range or a query.
   * @returns {Promise<Listing>}
   */
  async #list(fields) {
    return unwrap(await this.#send({ ...fields, kind: "list" }, false));
  }

  /**
   * Repeats a call with the resume token of its last answer.
   * @param {Fields} fields
   * @param {boolean} isWrite
   * @returns {AsyncGenerator<any, void, undefined>}
   */
  async *#follow(fields, isWrite) {
    let mayHaveDeleted = false;
    do {
      const answer = unwrap(await this.#send(fields, isWrite), mayHaveDeleted);
      // A step without a token only fixes the version.
      mayHaveDeleted = isWrite && fields.resume?.length > 0;
      fields.resume = answer.resumeToken;
      yield { ...answer, resumeToken: answer.resumeToken?.toString("base64url") ?? null };
    } while (fields.resume);
  }

  /**
   * @param {string} call
   * @param {Fields} fields
   * @param {boolean} isWrite
   */
  #named(call, fields, isWrite) {
    return named(this.#handle, { ...fields, call, keyspace: this.#name }, isWrite);
  }

  /** @param {Fields} fields */
  #read(fields) {
    const { consistency, maxStalenessMs, anyReplica } = this.#freshness;
    if (anyReplica && !("afterWrite" in fields)) fields.anyReplica ??= true;
    if ((consistency ?? maxStalenessMs) !== undefined && !choosesFreshness(fields)) {
      Object.assign(fields, consistency ? { consistency } : { maxStalenessMs });
    }
    return mailbox().send(this.#handle, fields, false);
  }

  /**
   * @param {Fields} fields
   * @param {boolean} isWrite
   */
  #send(fields, isWrite) {
    fields.keyspace = this.#name;
    return mailbox().send(this.#handle, fields, isWrite);
  }
}

/** @param {Fields} fields */
function choosesFreshness(fields) {
  return ["consistency", "maxStalenessMs", "at", "afterWrite"].some((name) => name in fields);
}

/**
 * @param {string} kind
 * @param {unknown} options
 */
function rangeFields(kind, options) {
  const fields = withOptions({ kind }, options, RULES.deleteRange);
  if (!(fields.all || fields.prefix?.length || (fields.start?.length && "end" in fields))) {
    throw invalid(
      "a delete-range needs a prefix, or both start and end, none of them empty: pass all: true " +
        "to delete a range that is open, or the whole keyspace",
    );
  }
  return fields;
}

/**
 * @param {AsyncIterable<Page>} pages
 * @param {(resume: string) => AsyncIterator<Page>} pagesAfter
 */
async function* itemsOf(pages, pagesAfter) {
  for await (const { items, resumeToken } of pages) {
    let renewedAt = Date.now();
    for (const item of items) {
      if (resumeToken && Math.abs(Date.now() - renewedAt) >= RENEW_AFTER_MS) {
        try {
          await pagesAfter(resumeToken).next();
        } catch {
          // The next page reports an error that persists.
        }
        renewedAt = Date.now();
      }
      yield item;
    }
  }
}

/** @param {AsyncIterable<DeletedRange>} steps */
async function* summed(steps) {
  let deleted = 0;
  for await (const step of steps) yield { ...step, deleted: (deleted += step.deleted) };
}

exports.Keyspace = Keyspace;

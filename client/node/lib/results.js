// Defines the values that successful calls return.
// The reference gives every entry point `Buffer`: TypeScript loads no global types by itself.
/// <reference types="node" preserve="true" />
"use strict";

const { Buffer } = require("node:buffer");

/** A stored value with its metadata. */
class Entry {
  /**
   * @param {Buffer} value
   * @param {string} version
   * @param {number | null} expiresAtMs
   */
  constructor(value, version, expiresAtMs) {
    /** The value's bytes. @type {Buffer} */
    this.value = value;
    /** Version of the write that stored the value, for `ifVersion` and `at`. @type {string} */
    this.version = version;
    /** Expiry in milliseconds since 1970; null for never. @type {number | null} */
    this.expiresAtMs = expiresAtMs;
  }

  /**
   * The value as text. Throws a TypeError unless it is UTF-8.
   * @returns {string}
   */
  get text() {
    return decode(this.value, "value", "value");
  }

  /**
   * Parses the value as JSON. Nothing checks that it is a `T`.
   * @template [T=unknown]
   * @returns {T}
   */
  json() {
    return JSON.parse(this.text);
  }

  /**
   * Gives `JSON.stringify` the value as text, or as bytes unless it is UTF-8. `Buffer.from` reads
   * both forms back.
   * @returns {{ value: string | Buffer, version: string, expiresAtMs: number | null }}
   */
  toJSON() {
    return { ...this, value: utf8(this.value) ?? this.value };
  }

  /**
   * Lets the entry stand for its value in `Number(entry)`, `entry > 3` and templates. `+` and `==`
   * throw a TypeError, since they do not say whether they mean text or a number.
   * @param {string} hint
   * @returns {string | number}
   */
  [Symbol.toPrimitive](hint) {
    if (hint === "default") {
      throw new TypeError("an entry is no number or text: write Number(entry) or entry.text");
    }
    const text = this.value.toString();
    // A larger counter stays text, so that `BigInt(entry)` loses no digits.
    const isNumber = hint === "number" && Math.abs(Number(text)) <= Number.MAX_SAFE_INTEGER;
    return isNumber ? Number(text) : text;
  }
}

/** An entry with its key, from a scan. With `keysOnly`, the value is empty. */
class KeyValue extends Entry {
  /**
   * @param {Buffer} keyBytes
   * @param {Buffer} value
   * @param {string} version
   * @param {number | null} expiresAtMs
   */
  constructor(keyBytes, value, version, expiresAtMs) {
    super(value, version, expiresAtMs);
    /** The key's bytes. @type {Buffer} */
    this.keyBytes = keyBytes;
  }

  /**
   * The key as text. Throws a TypeError unless it is UTF-8.
   * @returns {string}
   */
  get key() {
    return decode(this.keyBytes, "key", "keyBytes");
  }

  /**
   * Adds the key as text; null unless it is UTF-8.
   * @returns {ReturnType<Entry["toJSON"]> & { key: string | null }}
   */
  toJSON() {
    return { key: utf8(this.keyBytes), ...super.toJSON() };
  }
}

/** A put or a deletion. Those of one entity come in order. Expiry is no change. */
class Change {
  /** @param {Record<string, any>} fields */
  constructor(fields) {
    /** Tells it from a watch's other events. @type {"change"} */
    this.type = "change";
    /** The key's bytes. @type {Buffer} */
    this.keyBytes = fields.key;
    /** Version of the write. All changes of a batch share it. @type {string} */
    this.version = fields.version;
    /** The new entry; null for a deletion. @type {Entry | null} */
    this.entry = fields.entry;
    /** The replaced entry, if `withBefore` asked for it and there was one. @type {Entry | null} */
    this.before = fields.before;
    /** Whether `before` lacks its value, as in a very large response. @type {boolean} */
    this.beforeLeftOut = fields.beforeLeftOut;
  }

  /**
   * The key as text. Throws a TypeError unless it is UTF-8.
   * @returns {string}
   */
  get key() {
    return decode(this.keyBytes, "key", "keyBytes");
  }
}

/**
 * @param {Buffer} bytes
 * @param {string} what
 * @param {string} property
 */
function decode(bytes, what, property) {
  const text = utf8(bytes);
  if (text !== null) return text;
  throw new TypeError(`the ${what} is not UTF-8: read its bytes from .${property}`);
}

/**
 * Returns null unless the bytes are UTF-8.
 * @param {Buffer} bytes
 */
function utf8(bytes) {
  const text = bytes.toString();
  // Decoding puts U+FFFD in place of invalid bytes, but valid text may contain it too.
  return text.includes("\ufffd") && !Buffer.from(text).equals(bytes) ? null : text;
}

/**
 * Result of a put or delete. Like any object it is truthy, so test `applied`.
 * @typedef {object} WriteResult
 * @property {boolean} applied False if the condition failed and nothing was changed.
 * @property {string | null} version Version of the write; null unless applied.
 * @property {string | null} mark URL-safe name of the write for `afterWrite`; null unless applied.
 * @property {Entry | null} current The entry that failed the condition; null if the key was absent.
 */

/**
 * Result of one operation in a batch.
 * @typedef {object} OperationResult
 * @property {boolean} conditionFailed Whether this operation's condition failed.
 * @property {Entry | null} current The entry that failed the condition; null if the key was absent.
 * @property {boolean} valueLeftOut Whether `current` lacks its value, as in a very large response.
 * @property {number} counter New value of the counter after an applied increment or append, or 0.
 * @property {number | null} [expiresAtMs] That counter's expiry, as in an entry. Always null in a
 *   batch over several entities.
 */

/**
 * Result of `tryIncrement`. Like any object it is truthy, so test `applied`.
 * @typedef {object} Counted
 * @property {boolean} applied False if the sum was out of bounds and nothing was changed.
 * @property {number | null} value New value of the counter; null unless applied.
 * @property {number | null} expiresAtMs The key's expiry, applied or not; null if it has none.
 */

/**
 * Result of an atomic batch.
 * @typedef {object} BatchResult
 * @property {boolean} applied False if a condition failed and nothing was changed.
 * @property {string | null} version Version of all its writes; null unless applied.
 * @property {string | null} mark URL-safe name of the write for `afterWrite`; null unless applied.
 * @property {OperationResult[]} results One result for each operation, in order.
 */

/**
 * Consecutive entries of a scan.
 * @typedef {object} Page
 * @property {KeyValue[]} items Entries in scan order. May be empty even before the last page.
 * @property {string} version The version at which the whole scan reads.
 * @property {string | null} resumeToken URL-safe value for `resume`; null on the last page.
 */

/**
 * Result or progress of a delete-range.
 * @typedef {object} DeletedRange
 * @property {number} deleted Keys deleted so far. Can be too low in steps, or after a retry.
 * @property {string} version Version of the last step; "0" if none was needed.
 * @property {string | null} resumeToken URL-safe value for `resume`; null when all is deleted.
 */

/**
 * Counters of a client, summed over its keyspaces.
 * @typedef {object} Stats
 * @property {number} calls Gets, writes, and each shard's part of a `multiGet`.
 * @property {number} requests Requests sent for those calls, including retries and hedges.
 * @property {number} nearest Calls routed to the nearest replica.
 * @property {number} movedOn Times that such a call went to another replica.
 * @property {number} hedges Hedged requests sent to a second replica.
 * @property {number} hedgesWon Hedged requests that finished first.
 * @property {number} queuedMs Total time that requests waited before they were sent.
 */

/**
 * One page of `list`.
 * @typedef {object} Listing
 * @property {KeyValue[]} items Entries in the order of their keys, or of the index.
 * @property {string | null} cursor URL-safe text for the next page; null if no key follows.
 */

/**
 * The definition of an index, and how far it is filled.
 * @typedef {object} IndexInfo
 * @property {string} name The index's name in its keyspace.
 * @property {string[]} fields The fields by which it orders keys.
 * @property {string | null} match The pattern of its keys; null for all.
 * @property {boolean} filled Whether it answers queries.
 * @property {number} shards Number of shards that hold the keyspace.
 * @property {number} shardsFilled Number of those that have filled their part.
 * @property {number} keysRead Keys that the shards have read to fill it.
 */

/**
 * A watch's report that every change up to a version has arrived.
 * @typedef {object} Resolved
 * @property {"resolved"} type Tells it from a change.
 * @property {string} version Pass it as `after` to resume.
 */

/**
 * Changes that a subscription may have lost. The gap ends once `onGap` has returned.
 * @typedef {object} Gap
 * @property {number} partition From 0 to 63. Each reports its own gap.
 * @property {string} after The lost changes lie above this version.
 * @property {string} oldest Deliveries go on above this version.
 */

/**
 * The numbers of a queue's tasks.
 * @typedef {object} QueueInfo
 * @property {number} due Tasks that wait for a worker.
 * @property {number} later Tasks that are delayed or taken.
 * @property {number} dead Tasks that have used up their attempts.
 */

/**
 * A task that has used up its attempts.
 * @typedef {object} DeadTask
 * @property {string} id The id that `push` returned.
 * @property {Buffer} body The body, as pushed.
 * @property {number} attempts How often it was taken.
 * @property {number} createdMs When it was pushed, in milliseconds since 1970.
 * @property {string} reason Why its last attempt has failed; empty if that is not known.
 */

/**
 * A change that has used up its attempts.
 * @typedef {object} DeadLetter
 * @property {string} id The id of its task in the queue `NAME-failed`.
 * @property {Buffer} keyBytes The change's key.
 * @property {string} version The change's version.
 * @property {number} createdMs When the member gave up, in milliseconds since 1970.
 * @property {Change | null} change Null if its value has nearly 1 MiB, or it was not stored.
 */

exports.Change = Change;
exports.Entry = Entry;
exports.KeyValue = KeyValue;

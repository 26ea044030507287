// Defines named locks and elections. The native module keeps and renews the locks.
"use strict";

const { RULES, list, storable, withOptions } = require("./checks.js");
const { CoracleError } = require("./errors.js");
const { mailbox, unwrap } = require("./mailbox.js");
const { Check, Delete, Put } = require("./operations.js");

/** @import { Fields } from "./checks.js" */
/** @import { Keyspace } from "./keyspace.js" */
/** @import { Handle } from "./native.js" */
/** @import { Operation } from "./operations.js" */
/** @import { CallOptions, Expiry, KeepTtl, Key, Value, WaitOptions } from "./options.js" */
/** @import { BatchResult } from "./results.js" */

/** The `reason` of the error that reports a lost lock. */
const LOCK_LOST = "LOCK_LOST";

/** An acquired lock. It is renewed until it is released, its client closes or the program ends. */
class Lock {
  #handle;
  #grant;
  #keyspace;
  #ended = new AbortController();
  #isReleasing = false;

  /**
   * Not for applications: use `lock()` or `campaign()`.
   * @param {Handle} handle
   * @param {{ number: number, token: string, key: Buffer, value: Buffer }} grant
   * @param {Keyspace} keyspace
   */
  constructor(handle, grant, keyspace) {
    this.#keyspace = keyspace;
    this.#handle = handle;
    this.#grant = grant;
    const lost = mailbox().sendInBackground(handle, { kind: "waitLost", number: grant.number });
    lost.then(() => this.#end("is no longer held"));
  }

  /**
   * The fencing token, which rises with each acquisition: compare `BigInt(token)`. A holder can
   * pause right after `isHeld`, so a resource outside Coracle must refuse tokens below the highest
   * that it has seen.
   * @returns {string}
   */
  get token() {
    return this.#grant.token;
  }

  /**
   * Whether the lock is still held, without a request. Once false, it stays false.
   * @returns {boolean}
   */
  get isHeld() {
    return !this.#ended.signal.aborted && this.#handle.isHeld(this.#grant.number);
  }

  /**
   * Aborts when the lock is lost or released. Pass it to the work that needs the lock.
   * @returns {AbortSignal}
   */
  get signal() {
    return this.#ended.signal;
  }

  /**
   * Returns a check that fails once the lock has passed on, for a batch or a transaction.
   * @returns {Check}
   */
  guard() {
    const { key, value } = this.#grant;
    return new Check(key, { ifValue: value, keyspace: this.#keyspace.name });
  }

  /**
   * Writes a value in the lock's keyspace. See `batch` for the guard.
   * @param {Key} key
   * @param {Value} value
   * @param {CallOptions & Expiry & KeepTtl} [options]
   * @returns {Promise<BatchResult>}
   */
  async put(key, value, options) {
    const { ttlMs, expiresAtMs, keepTtl, ...call } = withOptions({}, options, RULES.guardedPut);
    return this.batch([new Put(key, value, { ttlMs, expiresAtMs, keepTtl })], call);
  }

  /**
   * Deletes a key in the lock's keyspace. See `batch` for the guard.
   * @param {Key} key
   * @param {CallOptions} [options]
   * @returns {Promise<BatchResult>}
   */
  async delete(key, options) {
    return this.batch([new Delete(key)], options);
  }

  /**
   * Applies a batch together with the lock's `guard()`. Once the lock has passed on, it writes
   * nothing, and rejects with "ConditionFailed" and the reason "LOCK_LOST".
   * @param {Iterable<Operation>} operations
   * @param {CallOptions} [options]
   * @returns {Promise<BatchResult>}
   */
  async batch(operations, options) {
    const own = /** @type {Operation[]} */ (list(operations, "the operations"));
    const result = await this.#keyspace.batch([...own, this.guard()], options);
    if (!result.results.pop()?.conditionFailed) return result;
    throw this.#loss("is no longer held, so nothing was written: acquire it, and repeat the work");
  }

  /**
   * Runs a function, releases the lock, and returns the function's result. Rejects with the
   * function's error, or else like `release` if the lock was lost.
   * @template T
   * @param {(lock: Lock) => T | PromiseLike<T>} work
   * @returns {Promise<T>}
   */
  async run(work) {
    let result;
    try {
      result = await work(this);
    } catch (error) {
      await this.release().catch(() => {});
      throw error;
    }
    await this.#endBlock();
    return result;
  }

  /**
   * Waits until the lock is lost or released. Unlike `signal`, this keeps the process alive.
   * @returns {Promise<void>}
   */
  async lost() {
    // The call fails only if the client has closed, which also ends the lock.
    await mailbox().send(this.#handle, { kind: "waitLost", number: this.#grant.number }, false);
    this.#end("is no longer held");
  }

  /**
   * Releases the lock. If it was lost, this rejects with "ConditionFailed" and the reason
   * "LOCK_LOST". After any other error, the lock expires after its TTL.
   * @returns {Promise<boolean>} False if it had been released, or its client closed.
   */
  async release() {
    if (this.#isReleasing) return false;
    this.#isReleasing = true;
    const { number, token } = this.#grant;
    this.#end("has been released");
    try {
      const wasHeld = unwrap(await mailbox().send(this.#handle, { kind: "release", number }, true));
      if (wasHeld !== false) return wasHeld === true;
      throw this.#loss(
        `with the token ${token} was lost before its release, so another holder may have had it: ` +
          "check what the work did meanwhile, and write through the lock, as in lock.put(key, value)",
      );
    } catch (error) {
      if (Object(error).kind !== "Closed") throw error;
      return false;
    } finally {
      this.#handle.cancel(number);
    }
  }

  /**
   * Releases the lock for `await using`. It rejects only if the lock was lost.
   * @returns {Promise<void>}
   */
  async [Symbol.asyncDispose]() {
    await this.#endBlock();
  }

  /** Ignores other errors than a loss: the lock was held to the end, and its TTL frees it. */
  async #endBlock() {
    await this.release().catch((error) => {
      if (error.reason === LOCK_LOST) throw error;
    });
  }

  /** @param {string} text */
  #loss(text) {
    const message = `the lock ${JSON.stringify(this.#grant.key.toString())} ${text}`;
    return new CoracleError({ kind: "ConditionFailed", reason: LOCK_LOST, message });
  }

  /** @param {string} state */
  #end(state) {
    const name = JSON.stringify(this.#grant.key.toString());
    const message = `the lock ${name} ${state}: stop the work, or acquire it again`;
    this.#ended.abort(new CoracleError({ kind: "Aborted", message }));
  }
}

/** An election. Its leader holds a lock that carries a value. */
class Election {
  #handle;
  #keyspace;
  #fields;

  /**
   * Not for applications: use `election()`.
   * @param {Handle} handle
   * @param {Keyspace} keyspace
   * @param {Fields} fields
   */
  constructor(handle, keyspace, fields) {
    this.#handle = handle;
    this.#keyspace = keyspace;
    this.#fields = fields;
  }

  /**
   * Waits until this caller leads. Releasing the lock resigns.
   * @param {Value} value What observers see, such as the leader's address.
   * @param {WaitOptions} [options]
   * @returns {Promise<Lock>}
   */
  async campaign(value, options) {
    const fields = { ...this.#fields, kind: "lock", value: storable(value, "the value") };
    return acquire(this.#handle, this.#keyspace, withOptions(fields, options, RULES.call));
  }

  /**
   * Reads the leader's value.
   * @param {CallOptions} [options]
   * @returns {Promise<Buffer | null>} Null if nobody leads.
   */
  async leader(options) {
    const fields = withOptions({ ...this.#fields, kind: "leader" }, options, RULES.call);
    return unwrap(await mailbox().send(this.#handle, fields, false));
  }

  /**
   * Yields `leader()` now, and whenever it differs. It may skip leaders, but never goes back.
   * @param {Pick<CallOptions, "signal">} [options]
   * @returns {AsyncGenerator<Buffer | null, void, undefined>}
   */
  async *observe(options) {
    const fields = withOptions({ ...this.#fields, kind: "nextLeader" }, options, RULES.signal);
    let value = await this.leader(options);
    for (;;) {
      const next = value === null ? fields : { ...fields, known: Buffer.from(value) };
      yield value;
      value = unwrap(await mailbox().send(this.#handle, next, false));
    }
  }
}

/**
 * Makes a call that acquires a lock.
 * @param {Handle} handle
 * @param {Keyspace} keyspace
 * @param {Fields} fields
 * @returns {Promise<any>} The lock. Null only if the call does not wait.
 */
async function acquire(handle, keyspace, fields) {
  mailbox().releaseLocksAtExit();
  // An abort gives the lock up, so it leaves no unknown outcome.
  const grant = unwrap(await mailbox().send(handle, fields, false));
  return grant && new Lock(handle, grant, keyspace);
}

exports.Election = Election;
exports.Lock = Lock;
exports.acquire = acquire;

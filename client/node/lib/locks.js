// Defines named locks and elections. The native module keeps and renews the locks.
"use strict";

const { RULES, storable, withOptions } = require("./checks.js");
const { CoracleError } = require("./errors.js");
const { mailbox, unwrap } = require("./mailbox.js");
const { Check } = require("./operations.js");

/** @import { Fields } from "./checks.js" */
/** @import { Handle } from "./native.js" */
/** @import { CallOptions, Value, WaitOptions } from "./options.js" */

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
   * @param {string} keyspace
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
    return new Check(this.#grant.key, { ifValue: this.#grant.value, keyspace: this.#keyspace });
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
   * Releases the lock. One that was lost causes a process warning. If this rejects, the lock
   * expires after its TTL.
   * @returns {Promise<boolean>} Whether it was still held.
   */
  async release() {
    if (this.#isReleasing) return false;
    this.#isReleasing = true;
    const { number, key, token } = this.#grant;
    this.#end("has been released");
    try {
      const wasHeld = unwrap(await mailbox().send(this.#handle, { kind: "release", number }, true));
      // Only a warning, because programs for 0.3.0 expect no rejection here.
      if (wasHeld === false) {
        process.emitWarning(
          `the lock ${JSON.stringify(key.toString())} with the token ${token} was lost before ` +
            "its release: another holder may have had it, so check that your work took effect",
        );
      }
      return wasHeld === true;
    } catch (error) {
      if (Object(error).kind !== "Closed") throw error;
      return false;
    } finally {
      this.#handle.cancel(number);
    }
  }

  /**
   * Releases the lock for `await using`. It never rejects, which would hide the work's result.
   * @returns {Promise<void>}
   */
  async [Symbol.asyncDispose]() {
    await this.release().catch(() => {});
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
  #fields;

  /**
   * Not for applications: use `election()`.
   * @param {Handle} handle
   * @param {Fields} fields
   */
  constructor(handle, fields) {
    this.#handle = handle;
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
    return acquire(this.#handle, withOptions(fields, options, RULES.call));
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
 * @param {Fields} fields
 * @returns {Promise<any>} The lock. Null only if the call does not wait.
 */
async function acquire(handle, fields) {
  mailbox().releaseLocksAtExit();
  // An abort gives the lock up, so it leaves no unknown outcome.
  const grant = unwrap(await mailbox().send(handle, fields, false));
  return grant && new Lock(handle, grant, fields.keyspace);
}

module.exports = { Election, Lock, acquire };

// Runs the functions of transactions. The native module keeps each run's reads, and decides whether
// another run follows.
"use strict";

// Not the global, which a test's fake timers replace.
const { setImmediate } = require("node:timers/promises");
const { isGeneratorObject } = require("node:util").types;
const { RULES, bytes, list, text, withOptions } = require("./checks.js");
const { exact, invalid } = require("./errors.js");
const { mailbox, unwrap } = require("./mailbox.js");
const { Append, Check, Delete, Increment, Push, Put, Touch } = require("./operations.js");
const { operationFields } = require("./operations.js");

/** @import { Fields } from "./checks.js" */
/** @import { Handle } from "./native.js" */
/** @import { Operation } from "./operations.js" */
/** @import { Bounds, Condition, CounterExpiry, Delay, Numbering, Place } from "./options.js" */
/** @import { Expiry, KeepTtl, Key, Range, ScanShape, Value } from "./options.js" */
/** @import { Entry, KeyValue } from "./results.js" */

/**
 * The number of an append in a transaction, which only the commit draws. Return it from the
 * function, and read its `value` after `transact`.
 */
class AppendNumber {
  #drawn;

  /**
   * Not for applications: use a transaction's `append()`.
   * @param {() => number | string | undefined} drawn
   */
  constructor(drawn) {
    this.#drawn = drawn;
  }

  /**
   * The number. Throws unless the append's run has committed.
   * @returns {number}
   */
  get value() {
    const number = this.#drawn();
    if (number !== undefined) return exact(number);
    throw invalid(
      "an append has no number before its run commits: return it from the function, and read it " +
        "after transact",
    );
  }

  /**
   * Gives `JSON.stringify` the number, so that a value that is built from it within the run fails.
   * @returns {number}
   */
  toJSON() {
    return this.value;
  }

  /**
   * Does the same for templates and arithmetic.
   * @returns {number}
   */
  [Symbol.toPrimitive]() {
    return this.value;
  }
}

/** One run of a function. Its writes travel with its next call. */
class Run {
  #handle;
  #shared;
  /** @type {Fields[]} */
  #writes = [];
  /** The number of writes that the native module is known to have. */
  #delivered = 0;
  #openReads = 0;
  #hasEnded = false;
  #appends = 0;
  /** The numbers of the appends, once the run has committed. @type {(number | string)[]} */
  #numbers = [];

  /**
   * @param {Handle} handle
   * @param {Fields} shared The fields of all calls of the transaction.
   */
  constructor(handle, shared) {
    this.#handle = handle;
    this.#shared = shared;
  }

  /**
   * @param {string} keyspace Applies unless the operation names one.
   * @param {Operation} operation
   */
  add(keyspace, operation) {
    this.#checkRunning();
    this.#writes.push({ inKeyspace: keyspace, ...operationFields(operation) });
  }

  /**
   * @param {string} keyspace
   * @param {Append} append
   */
  addAppend(keyspace, append) {
    this.add(keyspace, append);
    const position = this.#appends++;
    return new AppendNumber(() => this.#numbers[position]);
  }

  /**
   * @param {Fields} fields
   * @returns {Promise<any>}
   */
  async read(fields) {
    this.#checkRunning();
    const delivered = this.#writes.length;
    this.#openReads += 1;
    try {
      const entries = unwrap(await this.#send(fields, false));
      this.#delivered = delivered;
      return entries;
    } finally {
      this.#openReads -= 1;
    }
  }

  /** Fails the run if a part of it still reads, since its writes would miss the commit. */
  async refuseOpenReads() {
    // A part that has just got its answer runs on to its next read or its end.
    if (this.#openReads === 0) await setImmediate();
    if (this.#openReads === 0) return;
    throw invalid(
      "the transaction's function returned while it still read, so nothing was written: await " +
        "all uses of tx, with for…of or Promise.all instead of forEach",
    );
  }

  /**
   * @param {boolean} hasFailed
   * @returns {Promise<boolean>} Whether another run follows.
   */
  async finish(hasFailed) {
    this.#hasEnded = true;
    const numbers = unwrap(await this.#send({ kind: "finish", hasFailed }, !hasFailed));
    this.#numbers = numbers ?? [];
    return numbers === null;
  }

  /**
   * @param {Fields} fields
   * @param {boolean} isWrite
   */
  #send(fields, isWrite) {
    const step = { skipped: this.#delivered, operations: this.#writes.slice(this.#delivered) };
    return mailbox().send(this.#handle, { ...this.#shared, ...step, ...fields }, isWrite);
  }

  #checkRunning() {
    if (!this.#hasEnded) return;
    throw invalid("this run of the transaction has ended: await all uses of tx in the function");
  }
}

/** The reads and writes of one run. Reads see one version, and the run's own writes. */
class Transaction {
  #run;
  #keyspace;

  /**
   * Not for applications: use `transact()`.
   * @param {Run} run
   * @param {string} keyspace
   */
  constructor(run, keyspace) {
    this.#run = run;
    this.#keyspace = keyspace;
  }

  /**
   * Returns the same run for the keys of another keyspace.
   * @param {string} name
   * @returns {Transaction}
   */
  keyspace(name) {
    return new Transaction(this.#run, text(name, "the keyspace"));
  }

  /**
   * Reads a key. The run's own write has the version "0".
   * @param {Key} key
   * @returns {Promise<Entry | null>} Null if the key is absent or expired.
   */
  async get(key) {
    return (await this.multiGet([bytes(key, "the key")]))[0];
  }

  /**
   * Reads many keys concurrently.
   * @param {Iterable<Key>} keys
   * @returns {Promise<(Entry | null)[]>} One result for each key, in order.
   */
  async multiGet(keys) {
    const checked = list(keys, "the keys").map((key) => bytes(key, "a key"));
    return this.#run.read({ kind: "readIn", keyspace: this.#keyspace, keys: checked });
  }

  /**
   * Reads a range within one entity. A key that appears in it starts another run.
   * @param {Range & Pick<ScanShape, "limit" | "reverse">} options
   * @returns {Promise<KeyValue[]>}
   */
  async scan(options) {
    const fields = { kind: "scanIn", keyspace: this.#keyspace };
    return this.#run.read(withOptions(fields, options, RULES.scanIn));
  }

  /**
   * Writes a value at the commit, and replaces the key's time to live unless `keepTtl` is set. See
   * `check` for conditions.
   * @param {Key} key
   * @param {Value} value
   * @param {Condition & Expiry & KeepTtl & Place} [options]
   * @returns {void}
   */
  put(key, value, options) {
    this.#run.add(this.#keyspace, new Put(key, value, options));
  }

  /**
   * Sets a key's time to live at the commit. If the key is absent then, `transact` rejects with
   * "ConditionFailed".
   * @param {Key} key
   * @param {number | null} ttlMs Null removes the expiry, or leaves it to `expiresAtMs`.
   * @param {Pick<Expiry, "expiresAtMs"> & Place} [options]
   * @returns {void}
   */
  touch(key, ttlMs, options) {
    this.#run.add(this.#keyspace, new Touch(key, ttlMs, options));
  }

  /**
   * Deletes a key at the commit. See `check` for conditions.
   * @param {Key} key
   * @param {Condition & Place} [options]
   * @returns {void}
   */
  delete(key, options) {
    this.#run.add(this.#keyspace, new Delete(key, options));
  }

  /**
   * Adds to a counter at the commit. It does not read the key, so other writers cause no further
   * run. A later `get` or `scan` shows the sum, and does read it. If the sum at the commit is out
   * of bounds, or a condition is false, `transact` rejects with "ConditionFailed".
   * @param {Key} key
   * @param {number | bigint} [by] The amount. Default: 1.
   * @param {Bounds & Condition & CounterExpiry & Place} [options]
   * @returns {void}
   */
  increment(key, by = 1, options) {
    this.#run.add(this.#keyspace, new Increment(key, by, options));
  }

  /**
   * Appends at the commit, like a keyspace's `append`. All appends of a run must share an entity.
   * Other appends cause no further run. This run can no longer read the counter or its keys.
   * @example
   * const { value } = await kv.transact((tx) => tx.append("a/msg/", body, { counter: "a/last" }));
   * @param {Key} prefix
   * @param {Value} value
   * @param {Numbering & Expiry & Place} options
   * @returns {AppendNumber}
   */
  append(prefix, value, options) {
    return this.#run.addAppend(this.#keyspace, new Append(prefix, value, options));
  }

  /**
   * Throws, because a commit cannot check that a query still holds.
   * @param {string} name
   * @returns {never}
   */
  index(name) {
    throw invalid(
      `a transaction cannot query the index ${JSON.stringify(name)}: query before it, or from ` +
        "snapshot(), and get the keys in the transaction",
    );
  }

  /**
   * Adds a task to a queue at the commit. It is due then, or after `delayMs`.
   * @param {string} queue
   * @param {Value} body
   * @param {Delay} [options]
   * @returns {void}
   */
  push(queue, body, options) {
    this.#run.add(this.#keyspace, new Push(queue, body, options));
  }

  /**
   * Commits only if the condition holds. Otherwise `transact` rejects with "ConditionFailed". The
   * run's own writes do not count.
   * @param {Check} condition Such as a lock's `guard()`.
   * @returns {void}
   */
  check(condition) {
    if (!(condition instanceof Check)) throw invalid("check takes a Check, such as lock.guard()");
    this.#run.add(this.#keyspace, condition);
  }
}

/**
 * Runs a function until a run commits, or its error is known to rest on current data.
 * @template T
 * @param {Handle} handle
 * @param {Fields} begin The fields of the first call.
 * @param {(tx: Transaction) => T | PromiseLike<T>} body
 * @returns {Promise<T>}
 */
async function transact(handle, begin, body) {
  if (typeof body !== "function") throw invalid("transact takes a function: async (tx) => …");
  const number = unwrap(await mailbox().send(handle, begin, false));
  const shared = begin.signal ? { number, signal: begin.signal } : { number };
  try {
    for (;;) {
      const run = new Run(handle, shared);
      let result;
      try {
        result = await body(new Transaction(run, begin.keyspace));
        if (isGeneratorObject(result)) {
          throw invalid(
            "transact does not iterate over a generator, so nothing was written: return an array " +
              "instead of yielding",
          );
        }
        await run.refuseOpenReads();
      } catch (error) {
        if (await run.finish(true)) continue;
        throw error;
      }
      if (!(await run.finish(false))) return result;
    }
  } finally {
    handle.cancel(number);
  }
}

exports.AppendNumber = AppendNumber;
exports.Transaction = Transaction;
exports.transact = transact;

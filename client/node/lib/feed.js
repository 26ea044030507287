// Defines watches, queues and subscriptions. The native module keeps their streams and leases.
"use strict";

// Not the globals, which a test's fake timers replace.
const { clearTimeout, setTimeout } = require("node:timers");
const { inspect } = require("node:util");
const { RULES, storable, text, withOptions } = require("./checks.js");
const { CoracleError } = require("./errors.js");
const { mailbox, unwrap } = require("./mailbox.js");
const { Change } = require("./results.js");

/** @import { Fields } from "./checks.js" */
/** @import { Handle } from "./native.js" */
/** @import { CallOptions, ConsumeOptions, Delay, MemberOptions } from "./options.js" */
/** @import { SubscriptionOptions, Value } from "./options.js" */
/** @import { DeadLetter, DeadTask, QueueInfo, Resolved } from "./results.js" */

/**
 * Ends a stream that the program has dropped, and likewise fails a task or delivery.
 * @type {FinalizationRegistry<{ handle: Handle, number: number }>}
 */
const forgotten = new FinalizationRegistry(({ handle, number }) => handle.cancel(number));

/**
 * Makes a call by name.
 * @param {Handle} handle
 * @param {Fields} fields
 * @param {boolean} isWrite
 * @returns {Promise<any>}
 */
async function named(handle, fields, isWrite) {
  return unwrap(await mailbox().send(handle, { ...fields, kind: "named" }, isWrite));
}

/** The `reason` of the error with which a lost lease aborts a task's signal. */
const LEASE_LOST = "LEASE_LOST";

/** The open streams of one queue or subscription. */
class Loops {
  areStopped = false;
  /** @type {Set<number>} */
  numbers = new Set();

  /** @param {Handle} handle */
  stop(handle) {
    this.areStopped = true;
    for (const number of this.numbers) handle.cancel(number);
  }
}

/**
 * Opens a stream, yields the items of each answer, and gives the stream up at the end.
 * @template T
 * @param {Handle} handle
 * @param {Fields} fields
 * @param {(answer: any) => T[] | Promise<T[]>} convert
 * @returns {AsyncGenerator<T, void, undefined>}
 */
async function* follow(handle, fields, convert, loops = new Loops()) {
  mailbox().releaseLocksAtExit();
  const { signal } = fields;
  const number = await named(handle, fields, false);
  const next = { call: "next", number, ...(signal && { signal }) };
  const end = () => handle.cancel(number);
  // The program may abort between two items, and never ask for another.
  signal?.addEventListener("abort", end);
  // A generator that is garbage collected runs no `finally`. Only its frame refers to this object.
  const frame = {};
  forgotten.register(frame, { handle, number }, frame);
  loops.numbers.add(number);
  try {
    while (!loops.areStopped) {
      let answer = null;
      try {
        answer = await named(handle, next, false);
      } catch (error) {
        if (!loops.areStopped || Object(error).kind !== "Closed") throw error;
      }
      if (answer === null) return;
      for (const item of await convert(answer)) {
        yield item;
        if (signal?.aborted) break;
      }
    }
  } finally {
    loops.numbers.delete(number);
    forgotten.unregister(frame);
    signal?.removeEventListener("abort", end);
    end();
  }
}

/**
 * @param {Handle} handle
 * @param {Fields} fields
 * @returns {AsyncGenerator<Change | Resolved, void, undefined>}
 */
function watch(handle, fields) {
  /** @type {(event: any) => Change | Resolved} */
  const convert = (event) =>
    typeof event === "string" ? { type: "resolved", version: event } : new Change(event);
  return follow(handle, fields, (batch) => batch.map(convert));
}

/** @type {(work: Work, fields: Fields) => Promise<boolean>} */
let ask;

/** Resolves with true if a task's lease is lost. @type {(work: Work) => Promise<unknown>} */
let whenLost;

/**
 * Describes why a handler has failed, in well-formed text.
 * @param {unknown} error
 * @returns {string}
 */
function reasonOf(error) {
  const reason = error instanceof Error ? `${error.name}: ${error.message}` : inspect(error);
  return Buffer.from(reason).toString();
}

/** The timers of the tasks with a time limit. @type {WeakMap<Work, NodeJS.Timeout>} */
const timers = new WeakMap();

/** What a task and a delivery share: they take one answer. Dropping one without it fails it. */
class Work {
  #handle;
  #number;

  /**
   * Not for applications: iterate over a queue or a subscription.
   * @param {Handle} handle
   * @param {{ number: number, attempt: number }} taken
   */
  constructor(handle, { number, attempt }) {
    this.#handle = handle;
    this.#number = number;
    /** The number of this attempt, from 1. @type {number} */
    this.attempt = attempt;
    forgotten.register(this, { handle, number }, this);
  }

  /**
   * Runs a function, and answers with success. If it throws, fails the attempt and rethrows. An
   * answer that cannot be stored is no error: the work then comes again.
   * @template T
   * @param {() => T | PromiseLike<T>} body
   * @returns {Promise<T>}
   */
  async run(body) {
    /** @type {Fields} */
    let answer = { call: "fail" };
    try {
      const result = await body();
      answer = { call: "done" };
      return result;
    } catch (error) {
      answer.reason = reasonOf(error);
      throw error;
    } finally {
      await ask(this, answer).catch(() => {});
    }
  }

  /**
   * Fails the attempt for `await using`, unless it has had an answer. It never rejects.
   * @returns {Promise<void>}
   */
  async [Symbol.asyncDispose]() {
    await ask(this, { call: "fail" }).catch(() => {});
  }

  static {
    whenLost = (work) => {
      const fields = { kind: "named", call: "lost", number: work.#number };
      return mailbox().sendInBackground(work.#handle, fields);
    };
    ask = async (work, fields) => {
      const isAnswer = fields.call !== "extend";
      clearTimeout(timers.get(work));
      try {
        return await named(work.#handle, { ...fields, number: work.#number }, isAnswer);
      } finally {
        if (isAnswer && forgotten.unregister(work)) work.#handle.cancel(work.#number);
      }
    };
  }
}

/**
 * Aborts a task's signal at its time limit. It is apart from the task, which a timer must not keep
 * from being garbage collected.
 * @param {AbortController} controller
 * @param {string} id
 */
function overrun(controller, id) {
  const message = `task ${id} has passed its time limit, so this attempt has failed`;
  controller.abort(new CoracleError({ kind: "TimedOut", message, outcome: "unknown" }));
}

/**
 * Aborts a task's signal if its lease is lost. Like `overrun`, it does not refer to the task.
 * @param {AbortController} controller
 * @param {string} id
 * @param {Promise<unknown>} lost
 */
async function abortIfLost(controller, id, lost) {
  if ((await lost) !== true) return;
  const message = `the lease of task ${id} was lost, so another worker may run it`;
  controller.abort(new CoracleError({ kind: "ConditionFailed", reason: LEASE_LOST, message }));
}

/**
 * A task that this worker has taken. A native thread extends its lease until it has an answer, or
 * until its time limit.
 */
class Task extends Work {
  /**
   * Not for applications: iterate over a queue.
   * @param {Handle} handle
   * @param {{ number: number, attempt: number, id: string, body: Buffer,
   *   timeLimitMs: number | null }} taken
   */
  constructor(handle, taken) {
    super(handle, taken);
    /** The id that `push` returned. @type {string} */
    this.id = taken.id;
    /** The body, as pushed. @type {Buffer} */
    this.body = taken.body;
    const controller = new AbortController();
    /** Aborts at the time limit or a lost lease, unless it is answered. @type {AbortSignal} */
    this.signal = controller.signal;
    handle.accept(taken.number);
    void abortIfLost(controller, this.id, whenLost(this));
    if (taken.timeLimitMs === null) return;
    timers.set(this, setTimeout(overrun, taken.timeLimitMs, controller, this.id).unref());
  }

  /**
   * Runs a function, and finishes the task. If the function throws or passes the time limit, fails
   * the attempt and throws. An answer that cannot be stored is no error: the task then comes again.
   * Nor is a lost lease: if the function then throws the abort of `signal`, the result is undefined.
   * @template T
   * @param {() => T | PromiseLike<T>} body Runs on after an abort, unless it obeys `signal`.
   * @returns {Promise<T>}
   * @override
   */
  async run(body) {
    const { signal } = this;
    // A body that hangs may leave nothing else to keep the process alive.
    timers.get(this)?.ref();
    const isLost = () => signal.reason?.reason === LEASE_LOST;
    /** @type {() => Promise<T>} */
    const limited = () =>
      new Promise((resolve, reject) => {
        signal.throwIfAborted();
        // Without a time limit, the function is awaited also after a lost lease.
        if (timers.has(this)) signal.addEventListener("abort", () => reject(signal.reason));
        Promise.resolve(body()).then(resolve, reject);
      });
    try {
      return await super.run(limited);
    } catch (error) {
      // A rejection would end the loop of a worker that has set no time limit.
      const isAbort = [error, Object(error).cause].includes(signal.reason);
      if (isLost() && isAbort) return /** @type {T} */ (undefined);
      throw error;
    }
  }

  /**
   * Deletes the task.
   * @returns {Promise<boolean>} False if it has had an answer, or its lease is lost.
   */
  async done() {
    return ask(this, { call: "done" });
  }

  /**
   * Makes the task due after the delay or the backoff, or dead after its last attempt.
   * @param {Delay & { reason?: string | undefined }} [options] A dead task keeps the `reason`.
   * @returns {Promise<boolean>} False if it has had an answer, or its lease is lost.
   */
  async fail(options) {
    return ask(this, withOptions({ call: "fail" }, options, RULES.fail));
  }

  /**
   * Hands the task back, so that this attempt does not count. It is due after the delay.
   * @param {Delay} [options]
   * @returns {Promise<boolean>} False if it has had an answer, or its lease is lost.
   */
  async release(options) {
    return ask(this, withOptions({ call: "release" }, options, RULES.delay));
  }
}

/** One attempt to deliver a change. The entity's next change waits for its answer. */
class Delivery extends Work {
  /**
   * Not for applications: iterate over a subscription.
   * @param {Handle} handle
   * @param {{ number: number, attempt: number, change: any, isDeadLetter: boolean }} taken
   */
  constructor(handle, taken) {
    super(handle, taken);
    /** The put or deletion. @type {Change} */
    this.change = new Change(taken.change);
    /** Whether `redeliver` asked for it. Other keys may be further ahead. @type {boolean} */
    this.isDeadLetter = taken.isDeadLetter;
  }

  /**
   * Acknowledges the change, which the member stores within 2 s.
   * @returns {Promise<void>}
   */
  async ack() {
    await ask(this, { call: "done" });
  }

  /**
   * Has the change come again after the backoff, or makes it a dead letter at the last attempt.
   * @returns {Promise<void>}
   */
  async fail() {
    await ask(this, { call: "fail" });
  }

  /**
   * Allows this time from now for the answer.
   * @param {number} leaseMs
   * @returns {Promise<boolean>} False if it is too late.
   */
  async extend(leaseMs) {
    return ask(this, withOptions({ call: "extend" }, { leaseMs }, RULES.extend));
  }
}

/** A work queue. Iterating over it is `consume()`. Each task is handed out at least once. */
class Queue {
  #handle;
  #fields;
  #loops = new Loops();

  /**
   * Not for applications: use `queue()`.
   * @param {Handle} handle
   * @param {{ keyspace: string, isNamed: boolean, name: string }} fields
   */
  constructor(handle, fields) {
    this.#handle = handle;
    this.#fields = fields;
  }

  /**
   * Creates the queue unless it exists. A cluster's first one needs the role "operate".
   * @param {CallOptions} [options]
   * @returns {Promise<void>}
   */
  async create(options) {
    await this.#call({ call: "createQueue" }, options, true);
  }

  /**
   * Adds a task that is due now, or after `delayMs`. Rejects unless the queue was created.
   * @param {Value} body
   * @param {CallOptions & Delay} [options]
   * @returns {Promise<string>} Its id.
   */
  async push(body, options) {
    const fields = { call: "enqueue", body: storable(body, "the body") };
    return this.#call(fields, options, true, RULES.push);
  }

  /**
   * Takes one task at a time, as you iterate. It waits for tasks and through outages.
   * @example
   * for await (const task of queue.consume()) await task.run(() => shrink(task.body));
   * @param {ConsumeOptions} [options]
   * @returns {AsyncGenerator<Task, void, undefined>}
   */
  consume(options) {
    const fields = withOptions({ ...this.#fields, call: "consume" }, options, RULES.consume);
    return follow(this.#handle, fields, (taken) => [new Task(this.#handle, taken)], this.#loops);
  }

  /**
   * Ends this object's loops, also later ones, without an error. A loop first yields a task that it
   * has already taken, so a stop costs no attempt.
   * @example
   * process.once("SIGTERM", () => queue.stop());
   */
  stop() {
    this.#loops.stop(this.#handle);
  }

  /** @returns {AsyncGenerator<Task, void, undefined>} */
  [Symbol.asyncIterator]() {
    return this.consume();
  }

  /**
   * Counts the tasks, by reading all their keys. Rejects unless the queue was created.
   * @param {CallOptions} [options]
   * @returns {Promise<QueueInfo>}
   */
  async info(options) {
    return this.#call({ call: "queueInfo" }, options, false);
  }

  /**
   * Returns the first tasks that have used up their attempts; 100 by default.
   * @param {CallOptions & { limit?: number }} [options]
   * @returns {Promise<DeadTask[]>}
   */
  async dead(options) {
    return this.#call({ call: "deadTasks", limit: 100 }, options, false, RULES.limited);
  }

  /**
   * Makes a dead task due, with all its attempts.
   * @param {string} id
   * @param {CallOptions} [options]
   * @returns {Promise<boolean>} False if no such task is dead.
   */
  async retryDead(id, options) {
    return this.#call({ call: "retryDead", id: text(id, "the id") }, options, true);
  }

  /**
   * Deletes a dead task.
   * @param {string} id
   * @param {CallOptions} [options]
   * @returns {Promise<boolean>} False if no such task is dead.
   */
  async discardDead(id, options) {
    return this.#call({ call: "discardDead", id: text(id, "the id") }, options, true);
  }

  /**
   * Deletes the queue with all its tasks.
   * @param {CallOptions} [options]
   * @returns {Promise<boolean>} False if it does not exist.
   */
  async remove(options) {
    return this.#call({ call: "removeQueue" }, options, true);
  }

  /**
   * @param {Fields} fields
   * @param {unknown} options
   * @param {boolean} isWrite
   */
  #call(fields, options, isWrite, allowed = RULES.call) {
    Object.assign(fields, this.#fields);
    return named(this.#handle, withOptions(fields, options, allowed), isWrite);
  }
}

/** A group whose members share the changes of a keyspace. Iterating over it is `consume()`. */
class Subscription {
  #handle;
  #fields;
  #loops = new Loops();

  /**
   * Not for applications: use `subscribe()`.
   * @param {Handle} handle
   * @param {{ keyspace: string, isNamed: boolean, name: string }} fields
   */
  constructor(handle, fields) {
    this.#handle = handle;
    this.#fields = fields;
  }

  /**
   * Subscribes to the keyspace on which `subscribe()` was called. A cluster's first subscription
   * needs the role "operate". Rejects if one of this name has another keyspace, `prefix` or
   * `withBefore`, or a shorter `keepMs` or `ackTimeoutMs` than you name.
   * @param {SubscriptionOptions} [options]
   * @returns {Promise<boolean>} False, without any change, if it exists.
   */
  async create(options) {
    return this.#call({ call: "createSubscription" }, options, true, RULES.subscription);
  }

  /**
   * Joins as a member, and yields its share of the changes. It leaves when the loop ends.
   * @param {MemberOptions} [options]
   * @returns {AsyncGenerator<Delivery, void, undefined>}
   */
  consume(options) {
    const given = withOptions({ ...this.#fields, call: "subscribe" }, options, RULES.member);
    const { onGap, ...fields } = given;
    /** @type {(answer: any) => Promise<Delivery[]>} */
    const convert = async (answer) => {
      if ("change" in answer) return [new Delivery(this.#handle, answer)];
      if (!onGap) {
        const message =
          `subscription "${fields.name}" has lost changes (${JSON.stringify(answer)}): rebuild ` +
          "what depends on them from a snapshot. The gap stays until you pass onGap to " +
          "consume(), or skip to the present with " +
          `\`coracle subscription seek ${fields.name} --now\``;
        throw new CoracleError({ kind: "VersionGone", message });
      }
      await onGap(answer);
      return [];
    };
    return follow(this.#handle, fields, convert, this.#loops);
  }

  /** Ends this object's loops, also later ones, without an error. Their members leave. */
  stop() {
    this.#loops.stop(this.#handle);
  }

  /** @returns {AsyncGenerator<Delivery, void, undefined>} */
  [Symbol.asyncIterator]() {
    return this.consume();
  }

  /**
   * Returns the oldest changes that have used up their attempts; 100 by default.
   * @param {CallOptions & { limit?: number }} [options]
   * @returns {Promise<DeadLetter[]>}
   */
  async deadLetters(options) {
    const fields = { call: "deadLetters", limit: 100 };
    /** @type {any[]} */
    const all = await this.#call(fields, options, false, RULES.limited);
    return all.map((letter) => ({ ...letter, change: letter.change && new Change(letter.change) }));
  }

  /**
   * Asks the members to deliver each dead letter whose key has not changed since.
   * @param {CallOptions} [options]
   * @returns {Promise<void>}
   */
  async redeliver(options) {
    await this.#call({ call: "redeliver" }, options, true);
  }

  /**
   * Removes the subscription, which ends its members.
   * @param {CallOptions} [options]
   * @returns {Promise<boolean>} False if it does not exist.
   */
  async remove(options) {
    return this.#call({ call: "removeSubscription" }, options, true);
  }

  /**
   * @param {Fields} fields
   * @param {unknown} options
   * @param {boolean} isWrite
   */
  #call(fields, options, isWrite, allowed = RULES.call) {
    const all = withOptions({ ...this.#fields, ...fields }, options, allowed);
    return named(this.#handle, all, isWrite);
  }
}

exports.Delivery = Delivery;
exports.Queue = Queue;
exports.Subscription = Subscription;
exports.Task = Task;
exports.Work = Work;
exports.follow = follow;
exports.named = named;
exports.watch = watch;

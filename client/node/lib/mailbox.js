// Sends calls to the native module and resolves them with its answers. The calls of one turn of the
// microtask queue cross Node-API together, and so do all answers of one wake-up.
"use strict";

// Not the globals, which a test's fake timers replace.
const { setInterval } = require("node:timers");
const { Reader, Writer } = require("./encoding.js");
const { CoracleError } = require("./errors.js");
const { callNative, load } = require("./native.js");
const { beginSpan } = require("./tracing.js");

/** @import { Fields } from "./checks.js" */
/** @import { Failure } from "./errors.js" */
/** @import { Cluster, Handle } from "./native.js" */

/**
 * A call without an answer.
 * @typedef {object} Pending
 * @property {number} id
 * @property {(answer: unknown) => void} resolve
 * @property {Handle} handle Keeps the client from being garbage collected.
 * @property {boolean} isWrite
 * @property {AbortSignal | undefined} signal
 */

/** Unsent bytes at which calls cross at once, so that the writer's buffer seldom grows. */
const UNSENT_BYTES_MAX = 64 * 1024;
/** Longest interval of a timer. */
const TIMER_MS_MAX = 2 ** 31 - 1;
/** Latest calls that have a slot. A call that is still pending then moves to a map. */
const SLOTS = 4096;
const RESOLVED = Promise.resolve();

/** The answer of a failed call. */
class Failed {
  /** @param {Failure} failure */
  constructor(failure) {
    this.failure = failure;
  }
}

/**
 * The pending calls by id. A map alone would be slow: V8 links each of its discarded tables to the
 * next, so that every call and answer would survive until a full garbage collection.
 */
class PendingCalls {
  /** @type {(Pending | undefined)[]} */
  #slots = new Array(SLOTS).fill(undefined);
  /** @type {Map<number, Pending>} */
  #older = new Map();
  size = 0;

  /** @param {Pending} call */
  add(call) {
    const older = this.#slots[call.id % SLOTS];
    if (older) this.#older.set(older.id, older);
    this.#slots[call.id % SLOTS] = call;
    this.size += 1;
  }

  /** @param {number} id */
  get(id) {
    const call = this.#slots[id % SLOTS];
    return call?.id === id ? call : this.#older.get(id);
  }

  /** @param {Pending} call One that `get` has returned. */
  remove(call) {
    if (this.#slots[call.id % SLOTS] === call) this.#slots[call.id % SLOTS] = undefined;
    else this.#older.delete(call.id);
    this.size -= 1;
  }
}

class Mailbox {
  #port = new (load().Port)(() => this.#deliver(this.#port.take()));
  /** Referenced only while calls are pending: nothing else keeps the process alive. */
  #keepAlive = setInterval(() => {}, TIMER_MS_MAX).unref();
  #writer = new Writer();
  /** Apart from the calls, so that building a key sends none early. @type {Writer | undefined} */
  #keyWriter;
  /** The client of the calls in the writer. @type {Handle | null} */
  #unsentOf = null;
  #lastId = 0;
  #pending = new PendingCalls();
  /** The pending calls that do not keep the process alive. @type {Set<number>} */
  #background = new Set();
  #releasesAtExit = false;
  /**
   * One listener for all calls of a signal, since Node.js warns of more than ten.
   * @type {Map<AbortSignal, { ids: Set<number>, listener: () => void }>}
   */
  #signals = new Map();

  /**
   * Creates a client.
   * @param {Fields} settings
   * @param {Cluster | undefined} cluster Undefined for a cluster on the network.
   * @returns {Handle}
   */
  open(settings, cluster) {
    this.#flush();
    this.#writer.value(settings);
    return callNative(() => (cluster ?? this.#port).open(this.#writer.take()));
  }

  /** @returns {Cluster} */
  startCluster() {
    return callNative(() => this.#port.startCluster());
  }

  /**
   * Joins the `parts` among the fields, or splits their `key`.
   * @param {Fields} fields
   * @returns {any}
   */
  convertKey(fields) {
    const writer = (this.#keyWriter ??= new Writer());
    writer.value(fields);
    return new Reader(callNative(() => this.#port.convertKey(writer.take()))).value();
  }

  /**
   * Starts a call, and copies its fields before it returns. Pass the answer to {@link unwrap}.
   * @param {Handle} handle
   * @param {Fields} fields
   * @param {boolean} isWrite
   * @returns {Promise<unknown>}
   */
  send(handle, fields, isWrite) {
    const span = beginSpan(fields);
    if (span) {
      const traced = { ...fields, traceparent: span.traceparent };
      return this.send(handle, traced, isWrite).then((answer) => {
        span.end(answer instanceof Failed ? answer.failure : undefined);
        return answer;
      });
    }
    /** @type {AbortSignal | undefined} */
    const signal = fields.signal;
    if (signal) {
      if (signal.aborted) return Promise.resolve(aborted(signal, isWrite, false));
      fields = { ...fields };
      delete fields.signal;
    }
    const id = ++this.#lastId;
    this.#write(handle, id, fields);
    return new Promise((resolve) => {
      if (this.#pending.size === this.#background.size) this.#keepAlive.ref();
      this.#pending.add({ id, resolve, handle, isWrite, signal });
      if (signal) this.#watch(signal, id);
      if (this.#writer.length >= UNSENT_BYTES_MAX) this.#flush();
    });
  }

  /**
   * Starts a call that neither writes nor keeps the process alive.
   * @param {Handle} handle
   * @param {Fields} fields Without a signal.
   * @returns {Promise<unknown>}
   */
  sendInBackground(handle, fields) {
    const answer = this.send(handle, fields, false);
    if (this.#pending.get(this.#lastId)) this.#background.add(this.#lastId);
    if (this.#pending.size === this.#background.size) this.#keepAlive.unref();
    return answer;
  }

  /** Has all locks released at the end, also by `process.exit`, which runs no native hooks. */
  releaseLocksAtExit() {
    if (!this.#releasesAtExit) process.once("exit", () => this.#port.releaseLocks());
    this.#releasesAtExit = true;
  }

  /**
   * @param {Handle} handle
   * @param {number} id
   * @param {Fields} fields
   */
  #write(handle, id, fields) {
    if (this.#unsentOf !== handle) {
      this.#flush();
      this.#unsentOf = handle;
      RESOLVED.then(() => this.#flush());
    }
    const start = this.#writer.length;
    try {
      this.#writer.value(id);
      this.#writer.value(fields);
    } catch (cause) {
      this.#writer.length = start;
      const message = `cannot encode the call (${cause}): send less data at once`;
      throw new CoracleError({ kind: "TooLarge", message, cause });
    }
  }

  #flush() {
    const handle = this.#unsentOf;
    if (!handle) return;
    this.#unsentOf = null;
    const refused = handle.submit(this.#writer.take());
    if (refused) this.#deliver(refused);
  }

  /** @param {Buffer} answers */
  #deliver(answers) {
    const reader = new Reader(answers);
    while (!reader.isDone) {
      const id = reader.value();
      const succeeded = reader.value();
      this.#finish(id, succeeded ? reader.value() : new Failed(reader.value()));
    }
  }

  /**
   * @param {number} id
   * @param {unknown} answer
   */
  #finish(id, answer) {
    const call = this.#pending.get(id);
    // An answer may arrive after its call was aborted.
    if (!call) return;
    this.#pending.remove(call);
    this.#background.delete(id);
    if (this.#pending.size === this.#background.size) this.#keepAlive.unref();
    if (call.signal) this.#unwatch(call.signal, id);
    call.resolve(answer);
  }

  /**
   * @param {AbortSignal} signal
   * @param {number} id
   */
  #watch(signal, id) {
    const known = this.#signals.get(signal);
    if (known) {
      known.ids.add(id);
      return;
    }
    const ids = new Set([id]);
    const listener = () => this.#abort(signal, ids);
    this.#signals.set(signal, { ids, listener });
    signal.addEventListener("abort", listener);
  }

  /**
   * @param {AbortSignal} signal
   * @param {number} id
   */
  #unwatch(signal, id) {
    const known = this.#signals.get(signal);
    known?.ids.delete(id);
    if (known?.ids.size !== 0) return;
    this.#signals.delete(signal);
    signal.removeEventListener("abort", known.listener);
  }

  /**
   * @param {AbortSignal} signal
   * @param {Set<number>} ids
   */
  #abort(signal, ids) {
    // The native module can cancel only calls that it has.
    this.#flush();
    for (const id of ids) {
      const call = this.#pending.get(id);
      if (!call) continue;
      call.handle.cancel(id);
      this.#finish(id, aborted(signal, call.isWrite, true));
    }
  }
}

/**
 * @param {AbortSignal} signal
 * @param {boolean} isWrite
 * @param {boolean} wasSent
 */
function aborted(signal, isWrite, wasSent) {
  const effect = wasSent ? "; the write may have been applied" : "; the write was not applied";
  return new Failed({
    kind: "Aborted",
    message: `the call was aborted${isWrite ? effect : ""}`,
    outcome: isWrite && wasSent ? "unknown" : "not_applied",
    cause: signal.reason,
  });
}

/**
 * Returns an answer, or throws its error. Creating the error only here, after the `await`, puts the
 * caller into its stack.
 * @param {unknown} answer
 * @param {boolean} [followsWrites] Whether earlier steps of the same call may have changed data.
 * @returns {any}
 */
function unwrap(answer, followsWrites) {
  if (!(answer instanceof Failed)) return answer;
  const { failure } = answer;
  if (!followsWrites || failure.outcome === "unknown") throw new CoracleError(failure);
  const message = `${failure.message}, but earlier steps may have been applied`;
  throw new CoracleError({ ...failure, message, outcome: "unknown", retryable: false });
}

/** @type {Mailbox | undefined} */
let shared;

/** Returns this thread's mailbox. The first use loads the native module. */
function mailbox() {
  return (shared ??= new Mailbox());
}

exports.mailbox = mailbox;
exports.unwrap = unwrap;

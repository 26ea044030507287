// Defines the operations of an atomic batch.
"use strict";

const { RULES, amount, bytes, own, positiveDuration, storable } = require("./checks.js");
const { text, withOptions } = require("./checks.js");
const { invalid } = require("./errors.js");

/** @import { Bounds, Condition, CounterExpiry, Delay, Expiry, KeepTtl } from "./options.js" */
/** @import { Key, Numbering, Place, Value } from "./options.js" */

/** @type {(operation: unknown) => Record<string, unknown> | undefined} */
let readFields;

/** One operation of a batch, such as a {@link Put} or a {@link Delete}. */
class Operation {
  /** @type {Record<string, unknown>} */
  #fields;

  /**
   * @param {Key} key
   * @param {Record<string, unknown>} fields
   */
  constructor(key, fields) {
    const { keyspace, ...rest } = fields;
    this.#fields = { ...rest, key: own(bytes(key, "the key")) };
    if (keyspace !== undefined) this.#fields.inKeyspace = keyspace;
  }

  static {
    readFields = (operation) => (operation instanceof Operation ? operation.#fields : undefined);
  }
}

/** Writes a value in a batch. */
class Put extends Operation {
  /**
   * @param {Key} key
   * @param {Value} value
   * @param {Condition & Expiry & KeepTtl & Place} [options]
   */
  constructor(key, value, options) {
    const fields = { kind: "put", value: own(storable(value, "the value")) };
    super(key, withOptions(fields, options, RULES.putOperation));
  }
}

/** Deletes a key in a batch. */
class Delete extends Operation {
  /**
   * @param {Key} key
   * @param {Condition & Place} [options]
   */
  constructor(key, options) {
    super(key, withOptions({ kind: "delete" }, options, RULES.condition));
  }
}

/** Adds to a counter in a batch. An absent key counts as 0. Bounds act like a condition. */
class Increment extends Operation {
  /**
   * @param {Key} key
   * @param {number | bigint} [by] The amount. Default: 1.
   * @param {Bounds & Condition & CounterExpiry & Place} [options]
   */
  constructor(key, by = 1, options) {
    super(key, incrementFields(by, options, RULES.incrementOperation));
  }
}

/**
 * Stores a value under the next number in a batch, like `append`. Its result's `counter` is that
 * number. All appends of a batch must lie in one entity, and are numbered in the order given.
 */
class Append extends Operation {
  /**
   * @param {Key} prefix
   * @param {Value} value
   * @param {Numbering & Expiry & Place} options
   */
  constructor(prefix, value, options) {
    const fields = appendFields(own(storable(value, "the value")), options, RULES.appendOperation);
    super(bytes(prefix, "the prefix"), fields);
  }
}

/** Makes a batch depend on a key that it does not write. */
class Check extends Operation {
  /**
   * @param {Key} key
   * @param {Condition & Place} condition
   */
  constructor(key, condition) {
    const fields = withOptions({ kind: "check" }, condition, RULES.condition);
    if (!["ifAbsent", "ifPresent", "ifVersion", "ifValue"].some((name) => name in fields)) {
      throw invalid("a Check needs a condition: give ifAbsent, ifVersion or ifValue");
    }
    super(key, fields);
  }
}

/** Sets a key's time to live in a batch, which fails if the key is absent. */
class Touch extends Operation {
  /**
   * @param {Key} key
   * @param {number | null} ttlMs Null removes the expiry, or leaves it to `expiresAtMs`.
   * @param {Pick<Expiry, "expiresAtMs"> & Place} [options]
   */
  constructor(key, ttlMs, options) {
    const expiry = ttlMs === null ? {} : { ttlMs: positiveDuration(ttlMs, "ttlMs") };
    super(key, withOptions({ kind: "touch", ...expiry }, options, RULES.touchOperation));
  }
}

/** Adds a task to a queue in a batch. The queue must have been created. */
class Push extends Operation {
  /**
   * @param {string} queue
   * @param {Value} body
   * @param {Delay} [options]
   */
  constructor(queue, body, options) {
    const fields = { kind: "push", value: own(storable(body, "the body")) };
    super(text(queue, "the queue"), withOptions(fields, options, RULES.delay));
  }
}

/**
 * Returns the fields of an increment. An object is never taken for the options in the amount's
 * place, since an amount may come from a request, which could then make the counter expire.
 * @param {unknown} by
 * @param {unknown} options
 * @param {import("./checks.js").Rules} allowed
 */
function incrementFields(by, options, allowed) {
  if (Object.prototype.toString.call(by) === "[object Object]") {
    throw invalid(
      "the amount of an increment is an object: options follow the amount, as in (key, 1, options)",
    );
  }
  return withOptions({ kind: "increment", by: amount(by) }, options, allowed);
}

/**
 * Returns the fields of an append, without its prefix.
 * @param {string | Uint8Array} value
 * @param {unknown} options
 * @param {import("./checks.js").Rules} allowed
 */
function appendFields(value, options, allowed) {
  const fields = withOptions({ kind: "append", value }, options, allowed);
  if ("counter" in fields) return fields;
  throw invalid("an append needs the key that holds its last number: give the option counter");
}

/** @param {unknown} operation */
function operationFields(operation) {
  const fields = readFields(operation);
  if (fields) return fields;
  throw invalid("a batch takes operations such as new Put(key, value) and new Delete(key)");
}

exports.Append = Append;
exports.Check = Check;
exports.Delete = Delete;
exports.Increment = Increment;
exports.Operation = Operation;
exports.Push = Push;
exports.Put = Put;
exports.Touch = Touch;
exports.appendFields = appendFields;
exports.incrementFields = incrementFields;
exports.operationFields = operationFields;

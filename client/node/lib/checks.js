// Checks the arguments of calls, and turns them into the fields that the native module reads.
"use strict";

const { Buffer } = require("node:buffer");
// Unlike `instanceof`, this accepts arrays of other realms, such as those of a Jest test.
const { isDate, isUint8Array } = require("node:util").types;
const { invalid } = require("./errors.js");

/** @typedef {Record<string, any>} Fields */
/** @typedef {(value: unknown, name: string) => unknown} Check Returns undefined for no field. */
/** @typedef {Map<string, Check>} Rules */

/** Longest duration: 100 years. A longer one is a mistake, and may overflow a clock. */
const DURATION_MS_MAX = 100 * 365 * 86_400_000;
/** The nodes take a lower expiry for a mistake, such as seconds. This one passed in 2001. */
const EXPIRY_MS_MIN = 1e12;

/**
 * Describes a refused argument. Text is not quoted, since it may be a secret.
 * @param {string} name
 * @param {string} expected
 * @param {unknown} value
 */
function refuse(name, expected, value) {
  let found = value === "" ? "an empty string" : `this ${typeof value}`;
  if (value == null || ["number", "bigint", "boolean"].includes(typeof value)) found = `${value}`;
  return invalid(`${name} must be ${expected}, not ${found}`);
}

/** @type {(value: unknown, name: string) => string} */
function text(value, name) {
  if (typeof value !== "string") throw refuse(name, "a string", value);
  // Encoding would replace it, so that different keys would become the same.
  if (!value.isWellFormed()) {
    throw invalid(`${name} has a lone surrogate, which UTF-8 cannot hold: pass a Buffer`);
  }
  return value;
}

/** @type {(value: unknown, name: string) => string | Uint8Array} */
function bytes(value, name) {
  if (typeof value === "string") return text(value, name);
  if (isUint8Array(value)) return value;
  throw refuse(name, "a string, Buffer or Uint8Array", value);
}

/** @type {(value: unknown, name: string) => string | Uint8Array} */
function storable(value, name) {
  if (typeof value === "string" || isUint8Array(value)) return bytes(value, name);
  if (typeof value === "bigint" || Number.isFinite(value)) return String(value);
  throw refuse(name, "a string, Buffer or finite number (use JSON.stringify for objects)", value);
}

/**
 * Copies bytes that are sent later, so that the caller may reuse its buffer.
 * @param {string | Uint8Array} value
 */
function own(value) {
  return typeof value === "string" ? value : Buffer.from(value);
}

/** @type {Check} */
function flag(value, name) {
  if (typeof value !== "boolean") throw refuse(name, "true or false", value);
  return value;
}

/** @type {(value: unknown, name: string) => number} */
function duration(value, name) {
  if (typeof value === "number" && value >= 0 && value <= DURATION_MS_MAX) return value;
  throw refuse(name, "a number of milliseconds, from 0 to 100 years", value);
}

/**
 * Checks the time until a moment, which may just have become negative.
 * @type {(value: unknown, name: string) => number}
 */
function delay(value, name) {
  return typeof value === "number" && value < 0 ? 0 : duration(value, name);
}

/** @type {(value: unknown, name: string) => number} */
function positiveDuration(value, name) {
  if (typeof value === "number" && value > 0 && value <= DURATION_MS_MAX) return Math.ceil(value);
  throw refuse(name, "a number of milliseconds, above 0 and up to 100 years", value);
}

/** @type {Check} Null is no expiry, as in an entry. */
function moment(value, name) {
  if (value === null) return undefined;
  const ms = isDate(value) ? Math.max(value.getTime(), EXPIRY_MS_MIN) : value;
  if (typeof ms === "number" && ms >= EXPIRY_MS_MIN && ms < Infinity) return Math.floor(ms);
  throw refuse(name, "a valid Date, or milliseconds since 1970 (seconds times 1000)", value);
}

/**
 * Checks a value or bound of a query. A number travels as the digits that JSON has for it.
 * @type {Check}
 */
function fieldValue(value, name) {
  if (typeof value === "boolean") return value;
  if (typeof value === "string" || isUint8Array(value)) return own(bytes(value, name));
  if (typeof value === "bigint" || Number.isFinite(value)) return { decimal: String(value) };
  if (value == null) {
    throw invalid(
      `${name} is ${value}, but a key whose field is null or missing is in no index: leave it ` +
        "out to match every value",
    );
  }
  if (Object.prototype.toString.call(value) === "[object Object]") {
    throw invalid(
      `${name} is an object, which no field can be: options go in scan(value).with(options), ` +
        "list(value, options), scanAll(options) or listAll(options)",
    );
  }
  const advice = Array.isArray(value)
    ? "pass one argument for each field, and make one query for each alternative"
    : "pass it in the form that the keys' JSON has";
  throw refuse(name, `a string, Buffer, finite number, bigint or boolean (${advice})`, value);
}

/** @type {Check} A number travels as its digits. */
function keyPart(value, name) {
  if (typeof value === "string" || isUint8Array(value)) return bytes(value, name);
  const isExact = typeof value === "bigint" || Number.isSafeInteger(value);
  const number = isExact ? BigInt(/** @type {number | bigint} */ (value)) : -1n;
  if (BigInt.asUintN(64, number) === number) return { decimal: String(number) };
  throw refuse(name, "a string, a Buffer, or a safe integer or 64-bit bigint from 0", value);
}

/** @type {(least: number, most: number) => (value: unknown, name: string) => number} */
const whole = (least, most) => (value, name) => {
  const fits = typeof value === "number" && value >= least && value <= most;
  if (fits && Number.isInteger(value)) return value;
  throw refuse(name, `an integer from ${least} to ${most}`, value);
};

/** @type {(...choices: string[]) => Check} */
const oneOf =
  (...choices) =>
  (value, name) => {
    if (typeof value === "string" && choices.includes(value)) return value;
    throw refuse(name, `one of "${choices.join('", "')}"`, value);
  };

/** @type {Check} */
function version(value, name) {
  if (typeof value === "string" && /^\d{1,20}$/.test(value) && BigInt(value) < 2n ** 64n) {
    return value;
  }
  throw refuse(name, "the version of an entry or write, which is a string of digits", value);
}

/** @type {Check} */
function expectedVersion(value, name) {
  if (value === "0") {
    throw invalid(`${name} "0" never holds: pass ifAbsent: true to require an absent key`);
  }
  return version(value, name);
}

/**
 * Returns the amount of an increment as decimal text.
 * @param {unknown} by
 */
function amount(by, name = "the amount of an increment") {
  if (Number.isSafeInteger(by)) return String(by);
  if (typeof by === "bigint" && BigInt.asIntN(64, by) === by) return String(by);
  throw refuse(name, "a safe integer or a 64-bit bigint", by);
}

/** @type {Check} */
function signal(value, name) {
  const { aborted, addEventListener } = Object(value);
  if (typeof aborted === "boolean" && typeof addEventListener === "function") return value;
  throw refuse(name, "an AbortSignal", value);
}

/** @type {(value: unknown, name: string) => Buffer} */
function base64url(value, name) {
  if (typeof value === "string" && /^[\w-]*$/.test(value)) return Buffer.from(value, "base64url");
  throw refuse(name, "the unchanged text that a client returned", value);
}

/** @type {Check} */
const resume = (value, name) => (value === null ? undefined : base64url(value, name));

/** @type {Check} */
function addressMap(value, name) {
  if (Object.prototype.toString.call(value) !== "[object Object]") {
    throw refuse(name, 'an object such as { "n1:7400": "localhost:17400" }', value);
  }
  return Object.entries(Object(value)).map(([from, to]) => ({ from, to: text(to, name) }));
}

/** @type {(check: Check) => Check} */
const required = (check) => (value, name) => {
  if (value != null) return check(value, name);
  throw invalid(`${name} is ${value}, and ignoring it could change other data: leave it out`);
};

/**
 * Builds rules. Options of the first table may be undefined; those of the second see every value.
 * @param {Record<string, Check>} optional
 * @param {Record<string, Check>} [strict]
 * @returns {Rules}
 */
function rules(optional, strict = {}) {
  const all = new Map(Object.entries(strict));
  for (const [option, check] of Object.entries(optional)) {
    all.set(option, (value, name) => (value === undefined ? undefined : check(value, name)));
  }
  return all;
}

/** @type {Check} */
const bound = (value, name) => own(bytes(value, name));
/** @type {Check} A mark often comes from a cookie, so anything else counts as a damaged one. */
const afterWrite = (value) => (typeof value === "string" ? value : "");

/** @type {Check} */
function callback(value, name) {
  if (typeof value !== "function") throw refuse(name, "a function", value);
  return value;
}

/** @type {Check} False is a put's default, so it excludes no other option. */
const keptTtl = (value, name) => flag(value, name) || undefined;
/** @type {Check} */
const cursor = (value, name) => (value === null ? undefined : text(value, name));

const CALL = { timeoutMs: positiveDuration, signal };
const FRESHNESS = {
  consistency: oneOf("linearizable", "session", "any"),
  maxStalenessMs: duration,
  anyReplica: flag,
};
const IF_PRESENT = {
  ifPresent: required((value, name) => flag(value, name) || undefined),
  ifVersion: required(expectedVersion),
  ifValue: required((value, name) => own(storable(value, name))),
};
const CONDITION = {
  ifAbsent: required((value, name) => flag(value, name) || undefined),
  ...IF_PRESENT,
};
const EXPIRY = { ttlMs: positiveDuration, expiresAtMs: moment };
const COUNTER = { ...EXPIRY, keepTtl: flag };
const BOUNDS = { min: required(amount), max: required(amount) };
const STEPS = { all: flag, atomic: flag, stepKeys: whole(1, 10_000), resume };
const SHAPE = {
  limit: whole(1, Number.MAX_SAFE_INTEGER),
  reverse: flag,
  keysOnly: flag,
  pageBytes: whole(1, 2 ** 32 - 1),
};
const SCAN = { ...SHAPE, resume };

const PAGE = { limit: whole(1, 10_000), cursor, reverse: flag, keysOnly: flag };
const RANGE = { prefix: bound, start: bound, end: bound };
const FIELD_BOUNDS = { gt: fieldValue, gte: fieldValue, lt: fieldValue, lte: fieldValue };
const FEED = { prefix: bound, after: version, withSnapshot: flag, withBefore: flag };
const RETRIES = {
  attempts: whole(1, 2 ** 32 - 1),
  backoffMinMs: positiveDuration,
  backoffMaxMs: positiveDuration,
};

const RULES = {
  call: rules(CALL),
  keyspace: rules(FRESHNESS),
  lock: rules({ ...CALL, ttlMs: positiveDuration }),
  expiry: rules({ ttlMs: positiveDuration }),
  signal: rules({ signal }),
  get: rules({ ...CALL, ...FRESHNESS, at: version, cachedMs: positiveDuration }, { afterWrite }),
  multiGet: rules({ ...CALL, ...FRESHNESS, at: version }),
  put: rules({ ...CALL, ...EXPIRY, keepTtl: keptTtl }, CONDITION),
  delete: rules(CALL, IF_PRESENT),
  increment: rules({ ...CALL, ...COUNTER }),
  putOperation: rules({ ...EXPIRY, keepTtl: keptTtl, keyspace: text }, CONDITION),
  incrementOperation: rules({ ...COUNTER, keyspace: text }, { ...BOUNDS, ...CONDITION }),
  append: rules({ ...CALL, ...EXPIRY, counter: bound }),
  appendOperation: rules({ ...EXPIRY, counter: bound, keyspace: text }),
  touch: rules({ ...CALL, expiresAtMs: moment }),
  touchOperation: rules({ expiresAtMs: moment, keyspace: text }),
  guardedPut: rules({ ...CALL, ...EXPIRY, keepTtl: keptTtl }),
  condition: rules({ keyspace: text }, CONDITION),
  scanIn: rules({ limit: SCAN.limit, reverse: flag, prefix: bound, start: bound, end: bound }),
  scan: rules({ ...CALL, ...SCAN, at: version, prefix: bound, start: bound, end: bound }),
  getAndPut: rules({ ...CALL, ...EXPIRY }),
  incrementWithin: rules({ ...CALL, ...EXPIRY }, BOUNDS),
  list: rules({ ...CALL, ...RANGE, ...PAGE, ...FRESHNESS }, { afterWrite }),
  history: rules({ at: version }),
  newIndex: rules({ ...CALL, match: text, onProgress: callback }),
  queryScan: rules({ ...CALL, ...SHAPE }, FIELD_BOUNDS),
  queryList: rules({ ...CALL, ...PAGE, ...FRESHNESS }, { ...FIELD_BOUNDS, afterWrite }),
  leftOut: rules({ ...CALL, limit: SCAN.limit, keysOnly: flag }),
  limited: rules({ ...CALL, limit: SCAN.limit }),
  newKeyspace: rules({ ...CALL, entity: text, historyMs: duration, ring: text }),
  watch: rules({ ...RANGE, ...FEED, keysOnly: flag, signal }),
  subscription: rules({
    ...CALL,
    ...FEED,
    ...RETRIES,
    keepMs: positiveDuration,
    ackTimeoutMs: positiveDuration,
  }),
  member: rules({ signal, onGap: callback }),
  extend: rules({}, { leaseMs: positiveDuration }),
  push: rules({ ...CALL, delayMs: delay }),
  delay: rules({ delayMs: delay }),
  fail: rules({ delayMs: delay, reason: text }),
  consume: rules({
    ...RETRIES,
    signal,
    drain: flag,
    // A longer timer would fire at once.
    timeLimitMs: whole(1, 2 ** 31 - 1),
    leaseMs: positiveDuration,
  }),
  deleteRange: rules(
    { ...CALL, ...STEPS },
    { prefix: required(bound), start: required(bound), end: required(bound) },
  ),
  client: rules({
    ...FRESHNESS,
    name: text,
    credentials: text,
    credentialsPem: bytes,
    nodeName: text,
    token: text,
    tokenFile: text,
    timeoutMs: positiveDuration,
    attemptTimeoutMs: positiveDuration,
    connectTimeoutMs: positiveDuration,
    maxInFlightPerNode: whole(1, 1024),
    whenFull: oneOf("wait", "refuse"),
    zone: text,
    region: text,
    hedgeReads: flag,
    addressMap,
    idleTimeoutMs: positiveDuration,
  }),
};

/** Groups of options of which a call takes at most one. */
const EXCLUSIVE = [
  ["ifAbsent", "ifPresent", "ifVersion", "ifValue"],
  ["consistency", "maxStalenessMs", "at", "afterWrite", "cachedMs"],
  ["ttlMs", "expiresAtMs"],
  ["gt", "gte"],
  ["lt", "lte"],
  ["credentials", "credentialsPem"],
  ["token", "tokenFile"],
];

/**
 * Checks options and adds them to the fields. Refuses unknown names, since a misspelled condition
 * or time to live would otherwise be dropped.
 * @param {Fields} fields
 * @param {unknown} options
 * @param {Rules} allowed
 * @returns {Fields}
 */
function withOptions(fields, options, allowed) {
  if (options === undefined) return fields;
  const known = () => [...allowed.keys()].join(", ");
  if (Object.prototype.toString.call(options) !== "[object Object]") {
    throw refuse("the options", `an object with any of ${known()}`, options);
  }
  const given = /** @type {Fields} */ (options);
  let count = 0;
  for (const name in given) {
    const check = allowed.get(name);
    if (!check) throw invalid(`unknown option ${name}: use ${known()}`);
    const value = check(given[name], name);
    if (value === undefined) continue;
    fields[name] = value;
    count += 1;
  }
  if (count > 1) refuseConflicts(fields);
  return fields;
}

/** @param {Fields} fields */
function refuseConflicts(fields) {
  for (const group of EXCLUSIVE) {
    const given = group.filter((name) => name in fields);
    if (given.length > 1) throw invalid(`${given.join(" and ")} exclude each other: give one`);
  }
  if (fields.keepTtl === false && "ttlMs" in fields) {
    throw invalid("keepTtl: false removes the time to live, so it excludes ttlMs: give one");
  }
}

/**
 * Lists the items of an argument. Refuses a single key, which is iterable too.
 * @param {unknown} items
 * @param {string} name
 * @returns {unknown[]}
 */
function list(items, name) {
  const isList = typeof items === "object" && Symbol.iterator in Object(items);
  if (!isList || isUint8Array(items)) throw refuse(name, "an array", items);
  return Array.from(/** @type {Iterable<unknown>} */ (items));
}

exports.DURATION_MS_MAX = DURATION_MS_MAX;
exports.RULES = RULES;
exports.amount = amount;
exports.base64url = base64url;
exports.bytes = bytes;
exports.duration = duration;
exports.fieldValue = fieldValue;
exports.flag = flag;
exports.keyPart = keyPart;
exports.list = list;
exports.own = own;
exports.positiveDuration = positiveDuration;
exports.rules = rules;
exports.storable = storable;
exports.text = text;
exports.whole = whole;
exports.withOptions = withOptions;

// Exports the package's API. Node.js finds these names for `import` only in a literal like this.
"use strict";

const { Client } = require("./client.js");
const { CoracleError } = require("./errors.js");
const { Keyspace } = require("./keyspace.js");
const { Election, Lock } = require("./locks.js");
const { Check, Delete, Increment, Push, Put } = require("./operations.js");
const { Entry, KeyValue } = require("./results.js");
const { Transaction } = require("./transaction.js");

/** @typedef {import("./errors.js").ErrorKind} ErrorKind */
/** @typedef {import("./errors.js").Outcome} Outcome */
/** @typedef {import("./operations.js").Operation} Operation */
/** @typedef {import("./options.js").CallOptions} CallOptions */
/** @typedef {import("./options.js").ClientOptions} ClientOptions */
/** @typedef {import("./options.js").Condition} Condition */
/** @typedef {import("./options.js").DeleteOptions} DeleteOptions */
/** @typedef {import("./options.js").DeleteRangeOptions} DeleteRangeOptions */
/** @typedef {import("./options.js").Freshness} Freshness */
/** @typedef {import("./options.js").GetOptions} GetOptions */
/** @typedef {import("./options.js").IncrementOptions} IncrementOptions */
/** @typedef {import("./options.js").Key} Key */
/** @typedef {import("./options.js").LockOptions} LockOptions */
/** @typedef {import("./options.js").MultiGetOptions} MultiGetOptions */
/** @typedef {import("./options.js").PutOptions} PutOptions */
/** @typedef {import("./options.js").ScanOptions} ScanOptions */
/** @typedef {import("./options.js").Value} Value */
/** @typedef {import("./options.js").WaitOptions} WaitOptions */
/** @typedef {import("./results.js").BatchResult} BatchResult */
/** @typedef {import("./results.js").DeletedRange} DeletedRange */
/** @typedef {import("./results.js").OperationResult} OperationResult */
/** @typedef {import("./results.js").Page} Page */
/** @typedef {import("./results.js").Stats} Stats */
/** @typedef {import("./results.js").WriteResult} WriteResult */

module.exports = {
  Check,
  Client,
  CoracleError,
  Delete,
  Election,
  Entry,
  Increment,
  KeyValue,
  Keyspace,
  Lock,
  Push,
  Put,
  Transaction,
};

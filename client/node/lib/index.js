// Exports the package's API. Every file assigns to `exports` name by name, because TypeScript takes
// a class in an object literal for a value without a type.
"use strict";

const { Client } = require("./client.js");
const { CoracleError } = require("./errors.js");
const { Delivery, Queue, Subscription, Task } = require("./feed.js");
const { Index } = require("./indexes.js");
const { key, splitKey } = require("./keys.js");
const { Keyspace } = require("./keyspace.js");
const { Election, Lock } = require("./locks.js");
const { Append, Check, Delete, Increment, Push, Put, Touch } = require("./operations.js");
const { Change, Entry, KeyValue } = require("./results.js");
const { Snapshot } = require("./snapshot.js");
const { AppendNumber, Transaction } = require("./transaction.js");

/** @typedef {import("./errors.js").ErrorKind} ErrorKind */
/** @typedef {import("./errors.js").Outcome} Outcome */
/** @typedef {import("./indexes.js").QueryScan} QueryScan */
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
/** @typedef {import("./options.js").ConsumeOptions} ConsumeOptions */
/** @typedef {import("./options.js").KeyspaceOptions} KeyspaceOptions */
/** @typedef {import("./options.js").ListOptions} ListOptions */
/** @typedef {import("./options.js").MemberOptions} MemberOptions */
/** @typedef {import("./options.js").SubscriptionOptions} SubscriptionOptions */
/** @typedef {import("./options.js").WatchOptions} WatchOptions */
/** @typedef {import("./options.js").AppendOptions} AppendOptions */
/** @typedef {import("./options.js").FieldValue} FieldValue */
/** @typedef {import("./options.js").IndexOptions} IndexOptions */
/** @typedef {import("./options.js").Moment} Moment */
/** @typedef {import("./options.js").QueryListOptions} QueryListOptions */
/** @typedef {import("./options.js").QueryScanOptions} QueryScanOptions */
/** @typedef {import("./results.js").Counted} Counted */
/** @typedef {import("./results.js").DeadLetter} DeadLetter */
/** @typedef {import("./results.js").DeadTask} DeadTask */
/** @typedef {import("./results.js").Gap} Gap */
/** @typedef {import("./results.js").IndexInfo} IndexInfo */
/** @typedef {import("./results.js").Listing} Listing */
/** @typedef {import("./results.js").QueueInfo} QueueInfo */
/** @typedef {import("./results.js").Resolved} Resolved */
/** @typedef {import("./results.js").BatchResult} BatchResult */
/** @typedef {import("./results.js").DeletedRange} DeletedRange */
/** @typedef {import("./results.js").OperationResult} OperationResult */
/** @typedef {import("./results.js").Page} Page */
/** @typedef {import("./results.js").Stats} Stats */
/** @typedef {import("./results.js").WriteResult} WriteResult */

exports.Append = Append;
exports.AppendNumber = AppendNumber;
exports.Change = Change;
exports.Check = Check;
exports.Client = Client;
exports.CoracleError = CoracleError;
exports.Delete = Delete;
exports.Delivery = Delivery;
exports.Election = Election;
exports.Entry = Entry;
exports.Increment = Increment;
exports.Index = Index;
exports.KeyValue = KeyValue;
exports.Keyspace = Keyspace;
exports.Lock = Lock;
exports.Push = Push;
exports.Put = Put;
exports.Queue = Queue;
exports.Snapshot = Snapshot;
exports.Subscription = Subscription;
exports.Task = Task;
exports.Touch = Touch;
exports.Transaction = Transaction;
exports.key = key;
exports.splitKey = splitKey;

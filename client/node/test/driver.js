// Makes the calls of `coracle-jepsen clients` through the package's public API.
//
// Usage: node driver.js SETTINGS. It reads calls from standard input and writes answers in any
// order, as JSON lines: see jepsen/live/src/testbed/driver/codec.rs.
"use strict";

const readline = require("node:readline");
const { setTimeout } = require("node:timers/promises");
const { Check, Client, CoracleError, Delete, Increment, Push, Put } = require("coracle-kv");

const BINARY = new Set(["key", "value", "if_value", "start", "end", "prefix", "body"]);

const clients = new Map();
const locks = new Map();

const bytes = (base64) => Buffer.from(base64, "base64");
// The client's tokens and session marks are URL-safe text.
const toToken = (base64) => bytes(base64).toString("base64url");
const fromToken = (token) => Buffer.from(token ?? "", "base64url").toString("base64");

/** Converts the fields of a request to the client's spelling and types. */
function convert(request) {
  const given = {};
  for (const [name, value] of Object.entries(request)) {
    if (["id", "call", "stream", "keyspace", "client"].includes(name)) continue;
    const camelCase = name.replace(/_(.)/g, (_, letter) => letter.toUpperCase());
    if (BINARY.has(name)) given[camelCase] = bytes(value);
    else given[camelCase] = name === "resume" ? toToken(value) : value;
  }
  return given;
}

function operation(request) {
  const { key, value, by, ...options } = convert(request);
  if (request.call === "put") return new Put(key, value, options);
  if (request.call === "push") return new Push(options.queue, options.body);
  if (request.call === "increment") return new Increment(key, by, options);
  return new { delete: Delete, check: Check }[request.call](key, options);
}

const entry = (it) =>
  it && { value: it.value.toString("base64"), version: it.version, expires_at_ms: it.expiresAtMs };
const pair = (item) => [item.keyBytes.toString("base64"), entry(item)];
const written = (it) => ({ ...it, current: entry(it.current) });
const operationResult = (it) => ({
  condition_failed: it.conditionFailed,
  current: entry(it.current),
  counter: it.counter,
});

const CALLS = {
  get: async (kv, { key, ...options }) => ({ read: entry(await kv.get(key, options)) }),
  multi_get: async (kv, { keys, ...options }) => ({
    entries: (await kv.multiGet(keys.map(bytes), options)).map(entry),
  }),
  put: async (kv, { key, value, ...options }) => ({
    write: written(await kv.put(key, value, options)),
  }),
  delete: async (kv, { key, ...options }) => ({ write: written(await kv.delete(key, options)) }),
  increment: async (kv, { key, by, ...options }) => ({
    counter: await kv.increment(key, by, options),
  }),
  async batch(kv, { operations, ...options }) {
    const done = await kv.batch(operations.map(operation), options);
    return { batch: { ...done, results: done.results.map(operationResult) } };
  },
  async scan(kv, options) {
    return { pairs: await Array.fromAsync(kv.scan(options), (item) => pair(item)) };
  },
  delete_range: async (kv, options) => ({ deleted: await kv.deleteRange(options) }),
  async transact(kv, { keys, operations, key, ...options }) {
    await kv.transact(async (tx) => {
      for (const each of keys) await tx.get(bytes(each));
      for (const each of operations) {
        if (each.call === "put") tx.put(bytes(each.key), bytes(each.value));
        else if (each.call === "push") tx.push(each.queue, bytes(each.body));
        else tx.check(operation(each));
      }
      if (key) await Promise.race([tx.get(key), setTimeout(500)]);
    }, options);
  },
  lock: async (kv, { lock, key, ...options }) => void locks.set(lock, await kv.lock(key, options)),
  is_held: async (_, { lock }) => ({ held: locks.get(lock).isHeld }),
  release: async (_, { lock }) => void (await locks.get(lock).release()),
  close: (client) => client.close(),
};

const STREAMS = {
  async *scan(kv, options) {
    for await (const { items, version, resumeToken } of kv.scanPages(options)) {
      const resume = fromToken(resumeToken);
      yield { page: { pairs: items.map(pair), version, resume, is_last: resumeToken === null } };
    }
  },
  async *delete_range(kv, options) {
    for await (const { deleted, version, resumeToken } of kv.deleteRangeSteps(options)) {
      const resume = fromToken(resumeToken);
      yield { progress: { deleted, version, resume, done: resumeToken === null } };
    }
  },
  async *watch(kv, options) {
    for await (const { type, keyBytes, version } of kv.watch(options)) {
      yield type === "change" ? { change: keyBytes.toString("base64") } : { resolved: version };
    }
  },
};

function open(settings) {
  const { seeds, ...options } = convert(settings);
  return new Client(seeds, options);
}

async function answer(first, streams, request) {
  const { call, stream } = request;
  if (call === "open") clients.set(request.client, open(request.settings));
  const client = clients.get(request.client) ?? first;
  if (call === "open") return client.connect({ timeoutMs: request.timeout_ms }).then(() => "done");
  if (call === "session_mark") return { session_mark: fromToken(await client.sessionMark()) };
  if (call === "take_in") return client.takeIn(toToken(request.value)).then(() => "done");
  const given = convert(request);
  let kv = request.keyspace ? client.keyspace(request.keyspace) : client;
  // A call takes either a version or a consistency, but a version overrides its keyspace's default.
  if (given.at && given.consistency) {
    kv = kv.keyspace(kv.name, { consistency: given.consistency });
    delete given.consistency;
  }
  if (stream === undefined) return (await CALLS[call](kv, given)) ?? "done";
  if (!streams.has(stream)) streams.set(stream, STREAMS[call](kv, given));
  return (await streams.get(stream).next()).value ?? "done";
}

function failure(error) {
  if (error instanceof CoracleError) {
    const { kind, outcome, message, reason, limit, attempts } = error;
    return { kind, outcome, message, reason, limit, attempts };
  }
  return { kind: "DriverFailed", outcome: "unknown", message: `${error.stack}`, attempts: 0 };
}

/** Serves requests until the input ends. The process must then exit by itself. */
function run(client) {
  const streams = new Map();
  readline.createInterface({ input: process.stdin }).on("line", async (line) => {
    const request = JSON.parse(line);
    if (request.call === "drop") return void streams.delete(request.stream);
    const fields = await answer(client, streams, request).then(
      (ok) => ({ ok }),
      (error) => ({ error: failure(error) }),
    );
    process.stdout.write(`${JSON.stringify({ id: request.id, ...fields })}\n`);
  });
}

if (require.main === module) run(open(JSON.parse(process.argv[2])));

module.exports = { run };

// Tests each call and the checks of its arguments, on a cluster in memory.
"use strict";

const assert = require("node:assert/strict");
const { test } = require("node:test");
const vm = require("node:vm");
const { Check, Client, CoracleError, Delete, Increment, Put } = require("coracle-kv");
const { mailbox } = require("../lib/mailbox.js");
const { inMemory } = require("./support.js");

const INVALID = { kind: "InvalidArgument", outcome: "not_applied" };

test("a Redis URL is refused without showing its password", () => {
  const message = /^(?!.*secret).*Redis URL/;
  assert.throws(() => new Client("redis://:secret@127.0.0.1:7400"), { ...INVALID, message });
});

test("an entry converts to its value, and shows text in JSON", async (t) => {
  const { kv } = inMemory(t);
  const values = { a: "10", b: "9", c: "9007199254740993", d: Buffer.from([0xff]) };
  for (const [key, value] of Object.entries(values)) await kv.put(key, value);
  const [ten, nine, large, bytes] = await kv.multiGet(Object.keys(values));
  assert.deepEqual([Number(ten), ten > 3, ten > nine, `${ten}`], [10, true, true, "10"]);
  assert.deepEqual([BigInt(large), `${bytes}`], [9007199254740993n, "\ufffd"]);
  const parsed = JSON.parse(JSON.stringify([ten, bytes, ...(await Array.fromAsync(kv.scan()))]));
  assert.deepEqual(parsed[0], { value: "10", version: ten.version, expiresAtMs: null });
  assert.deepEqual(Buffer.from(parsed[1].value), values.d);
  assert.deepEqual([parsed[2].key, parsed[2].value], ["a", "10"]);
});

test("values come back as bytes, text and JSON", async (t) => {
  const { kv } = inMemory(t);
  const values = ["", "a", "é", "abc😀\ufffd", "€".repeat(32), "x".repeat(33), "€".repeat(300_000)];
  await Promise.all(values.map((value, index) => kv.put(`é${index}`, value)));
  const entries = await kv.multiGet(new Set([...values.keys(), "none"].map((key) => `é${key}`)));
  assert.deepEqual(
    entries.map((entry) => entry && entry.text),
    [...values, null],
  );

  const { version } = await kv.put("number", 1.5);
  const entry = await kv.get("number");
  assert.deepEqual([entry.json(), entry.version, entry.expiresAtMs], [1.5, version, null]);

  const binary = Buffer.from([0xff, 0]);
  await kv.put(binary, binary);
  const [item] = await Array.fromAsync(kv.scan({ prefix: binary }));
  assert.deepEqual([item.keyBytes, item.value], [binary, binary]);
  assert.throws(() => item.key, /keyBytes/);
  assert.throws(() => item.text, /not UTF-8/);
});

test("a failed condition is a result with the current entry", async (t) => {
  const { kv } = inMemory(t);
  const first = await kv.put("a", "1", { ifAbsent: true });
  const { current, ...second } = await kv.put("a", "2", { ifAbsent: true });
  assert.deepEqual(second, { applied: false, version: null, mark: null });
  assert.deepEqual([current.text, current.version], ["1", first.version]);
  assert.equal((await kv.put("a", "2", { ifVersion: first.version })).applied, true);
  assert.equal((await kv.delete("a", { ifVersion: first.version })).applied, false);
  assert.equal((await kv.delete("a", { ifValue: "" })).applied, false);
  assert.equal((await kv.delete("a", { ifValue: "2" })).applied, true);
  assert.equal(await kv.get("a"), null);
});

test("mistaken arguments are refused before anything is written", async (t) => {
  const { kv } = inMemory(t);
  await kv.put("a", "kept");
  const mistakes = [
    ...["ifAbsent", "ifVersion", "ifValue"].flatMap((name) => [
      [() => kv.put("a", "b", { [name]: undefined }), /is undefined/],
      [() => kv.put("a", "b", { [name]: null }), /is null/],
      [async () => new Delete("a", { [name]: undefined }), /is undefined/],
    ]),
    [() => kv.delete("a", { ifVersion: undefined }), /is undefined/],
    [() => kv.tryIncrement("a", 1, { max: undefined }), /is undefined/],
    [() => kv.incrementWithin("a", -1, { min: undefined }), /is undefined/],
    [() => kv.put("a", "b", { ttl: 60 }), /unknown option ttl: .*ttlMs/],
    [() => kv.put("a", "b", "EX", 60), /options must be an object/],
    [() => kv.put("a", "b", { ifAbsent: true, ifValue: "c" }), /exclude each other/],
    [() => kv.put("a", "b", { ifVersion: "0" }), /ifAbsent: true/],
    [async () => new Put("a", "b", { ifVersion: "0" }), /ifAbsent: true/],
    [() => kv.put("a", "b", { ifVersion: 7 }), /string of digits/],
    ...[0, -1, NaN, Infinity, "5"].map((ttlMs) => [() => kv.put("a", "b", { ttlMs }), /ttlMs/]),
    [() => kv.put("a", { name: "Ada" }), /JSON.stringify/],
    [() => kv.put("a", undefined), /not undefined/],
    [() => kv.put("a", "\ud83d"), /lone surrogate/],
    [() => kv.get("a\udc00"), /lone surrogate/],
    [() => kv.get(""), /key/],
    [() => kv.multiGet("ab"), /an array/],
    [() => kv.increment("a", 0.5), /integer/],
    [() => kv.increment("a", 2 ** 53), /integer/],
    [() => kv.batch([{ kind: "delete", key: "a" }]), /new Put/],
    [async () => new Check("a", { ifAbsent: false }), /needs a condition/],
    [() => kv.deleteRange({ prefix: undefined, end: "b" }), /is undefined/],
    [() => kv.deleteRange({ prefix: "" }), /whole keyspace/],
    [() => kv.deleteRange(), /whole keyspace/],
    [() => kv.deleteRange({ start: "cache/" }), /all: true/],
    [() => kv.deleteRange({ start: "", end: "b" }), /all: true/],
    [() => kv.transact(function* () {}), /return an array/],
    [() => kv.transact(async function* () {}), /return an array/],
    [() => kv.takeIn("not a mark"), /mark/],
    [async () => new Client(undefined), /seeds/],
    [async () => new Client(""), /seed/],
    [async () => new Client("127.0.0.1:1", { password: "x" }), /unknown option/],
  ];
  for (const [call, message] of mistakes)
    await assert.rejects(call, { ...INVALID, message }, `${call}`);
  assert.equal((await kv.get("a")).text, "kept");
});

test("an error names its kind and the caller", async (t) => {
  const { kv } = inMemory(t);
  async function saveLargeValue() {
    await kv.put("a", Buffer.alloc(2 ** 20 + 1));
  }
  const error = await saveLargeValue().catch((thrown) => thrown);
  assert.ok(error instanceof CoracleError);
  assert.deepEqual([error.kind, error.retryable], ["TooLarge", false]);
  assert.match(error.stack, /saveLargeValue/);
  await assert.rejects(kv.keyspace("none").get("a"), { kind: "NotFound" });
});

test("a counter keeps its time to live, and counts once", async (t) => {
  const { cluster, kv } = inMemory(t, { attemptTimeoutMs: 100 });
  cluster.loseAnswers(1);
  assert.equal(await kv.increment("a", 1, { ttlMs: 60_000 }), 1);
  const { expiresAtMs } = await kv.get("a");
  cluster.advance(30_000);
  assert.equal(await kv.increment("a", -5n, { ttlMs: 60_000 }), -4);
  assert.equal(await kv.increment("a"), -3);
  assert.equal((await kv.get("a")).expiresAtMs, expiresAtMs);
  cluster.advance(31_000);
  assert.equal(await kv.increment("a", 1, { ttlMs: 60_000 }), 1);
  await kv.increment("a", 1, { keepTtl: false });
  assert.equal((await kv.get("a")).expiresAtMs, null);
});

test("a counter beyond 2^53 is an error of an applied write", async (t) => {
  const { kv } = inMemory(t);
  const applied = { kind: "TooLarge", outcome: "applied", retryable: false };
  assert.equal(await kv.increment("a", Number.MAX_SAFE_INTEGER), Number.MAX_SAFE_INTEGER);
  await assert.rejects(kv.increment("a", 2), { ...applied, message: /9007199254740993/ });
  await assert.rejects(kv.batch([new Increment("a", 2)]), applied);
  assert.equal((await kv.get("a")).text, "9007199254740995");
});

test("a batch applies all operations or none", async (t) => {
  const { cluster, kv } = inMemory(t);
  cluster.createKeyspace("orders", { entity: "delimiter:/" });
  assert.throws(() => cluster.createKeyspace("orders"), { kind: "Conflict" });
  const orders = kv.keyspace("orders");
  const operations = [new Increment("7/n", 2), new Put("7/a", "b", { ifAbsent: true })];
  const first = await orders.batch([...operations, new Check("7/c", { ifAbsent: true })]);
  assert.deepEqual([first.applied, first.results[0].counter], [true, 2]);
  const second = await orders.batch(operations);
  assert.deepEqual(
    second.results.map((result) => result.conditionFailed),
    [false, true],
  );
  assert.equal((await orders.get("7/n", { afterWrite: first.mark })).text, "2");
  assert.equal(await kv.get("7/n"), null);
  await orders.batch([new Put("8/a", "x"), new Put("8/a", "y", { keyspace: "default" })]);
  assert.equal((await kv.get("8/a")).text, "y");
  assert.equal((await orders.deleteRange({ prefix: "7/", atomic: true })).deleted, 2);
});

test("scans and deletes cover their range, and resume", async (t) => {
  const { cluster, kv } = inMemory(t);
  const keys = Array.from({ length: 40 }, (_, index) => `k/${10 + index}`);
  await Promise.all([...keys, "other"].map((key) => kv.put(key, "v".repeat(2_000))));
  const scanned = async (client, options) =>
    (await Array.fromAsync(client.scan(options))).map((item) => item.key);
  assert.deepEqual(await scanned(kv, { start: "k/11", end: "k/13" }), ["k/11", "k/12"]);
  assert.deepEqual(await scanned(kv, { reverse: true, limit: 2 }), ["other", "k/49"]);

  const options = { prefix: "k/", pageBytes: 16_384 };
  const { value: page } = await kv.scanPages(options).next();
  const rest = await scanned(cluster.client(), { ...options, resume: page.resumeToken });
  assert.deepEqual([...page.items.map((item) => item.key), ...rest], keys);

  const { value: first } = await kv.deleteRangeSteps({ prefix: "k/" }).next();
  await kv.put("k/later", "survives");
  const steps = await Array.fromAsync(
    kv.deleteRangeSteps({ prefix: "k/", resume: first.resumeToken }),
  );
  assert.equal(steps.at(-1).resumeToken, null);
  assert.deepEqual(await scanned(kv), ["k/later", "other"]);
  assert.equal((await kv.deleteRange({ start: "zz", all: true })).deleted, 0);
  assert.equal((await kv.deleteRange({ all: true })).deleted, 2);
});

test("a slow reader renews its scan within a page", async (t) => {
  const { kv } = inMemory(t);
  const keys = Array.from({ length: 40 }, (_, index) => `k/${10 + index}`);
  await Promise.all(keys.map((key) => kv.put(key, "v".repeat(2_000))));
  const [found, now] = [[], Date.now];
  const sent = t.mock.method(mailbox(), "send");
  t.mock.method(Date, "now", () => now() + Math.min(found.length, 3) * 40_000);
  for await (const item of kv.scan({ pageBytes: 16_384 })) found.push(item.key);
  assert.deepEqual(found, keys);
  const scans = sent.mock.calls.map((call) => call.arguments[1]);
  assert.equal(scans.filter((scan) => scan.pageBytes === 1).length, 3);
  assert.ok(scans.every((scan) => scan.toEnd));
});

test("only a valid mark or a weaker consistency sends a read to the nearest replica", async (t) => {
  const { cluster, kv } = inMemory(t);
  const { mark } = await kv.put("a", "new");
  const other = await cluster.client({ consistency: "any" }).connect();
  const isNearest = async (options) => {
    const before = (await other.stats()).nearest;
    assert.equal((await other.get("a", options)).text, "new");
    return (await other.stats()).nearest > before;
  };
  for (const afterWrite of [undefined, null, "", mark.slice(1), { from: "a cookie" }]) {
    assert.equal(await isNearest({ afterWrite }), false);
  }
  assert.equal(await isNearest({ consistency: "linearizable" }), false);
  await other.takeIn(await kv.sessionMark());
  for (const options of [undefined, { afterWrite: mark }, { maxStalenessMs: 500 }]) {
    assert.equal(await isNearest(options), true);
  }
});

test("a buffer may change as soon as the call returns", async (t) => {
  const { kv } = inMemory(t);
  const [key, value] = [Buffer.from("a"), Buffer.from("1")];
  const [put, operation, scan] = [
    kv.put(key, value),
    new Put(key, value),
    kv.scan({ prefix: key }),
  ];
  key.fill("z");
  value.fill("9");
  await put;
  assert.equal((await kv.get("a")).text, "1");
  await kv.batch([operation]);
  assert.deepEqual(
    (await Array.fromAsync(scan)).map((item) => item.key + item.text),
    ["a1"],
  );
});

test("arguments may come from another realm, as in Jest", async (t) => {
  const { kv } = inMemory(t);
  const [key, keys, options] = vm.runInNewContext(
    "const key = new Uint8Array([0, 97, 0]).subarray(1, 2); [key, [key], { ifAbsent: true }]",
  );
  assert.equal(key instanceof Uint8Array, false);
  await kv.put(key, key, options);
  assert.equal((await kv.put("a", "b", options)).applied, false);
  assert.equal((await kv.multiGet(keys))[0].text, "a");
});

test("interleaved calls reach their own clusters", async (t) => {
  const clients = [inMemory(t).kv, inMemory(t).kv];
  const calls = Array.from({ length: 200 }, (_, at) =>
    clients[at % 2].increment("a", 1 + (at % 2)),
  );
  await Promise.all(calls);
  assert.deepEqual(await Promise.all(clients.map((kv) => kv.increment("a", 0))), [100, 200]);
});

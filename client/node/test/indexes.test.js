// Tests indexes, appends, times of expiry and keys from parts, in memory and on a real node.
"use strict";

const assert = require("node:assert/strict");
const fs = require("node:fs");
const path = require("node:path");
const { Readable } = require("node:stream");
const { test } = require("node:test");
const { Append, Check, Client, Increment, Put, Touch, key, splitKey } = require("coracle-kv");
const { PACKAGE, inMemory, realNode } = require("./support.js");

const INVALID = { kind: "InvalidArgument", outcome: "not_applied" };

const all = (items) => Readable.from(items).toArray();
const keys = async (items) => (await all(items)).map((item) => item.key);
const store = (kv, entries) => kv.batch(entries.map(([name, value]) => new Put(name, value)));

const CASES = {
  async "an index is declared, listed and dropped"(kv) {
    const names = ["a/member/ada", "b/member/ada", "b/guest/ada", "b/member/bob"];
    await Promise.all(names.map((name) => kv.put(name, "")));
    const [reports, match] = [[], "*/member/*"];
    const onProgress = (info) => reports.push(info);
    const info = await kv.createIndex("joined", ["key[2]"], { match, onProgress });
    assert.deepEqual([info.name, info.fields, info.match], ["joined", ["key[2]"], match]);
    assert.deepEqual([info.filled, info.shardsFilled, reports.at(-1)], [true, info.shards, info]);
    assert.deepEqual(await keys(kv.index("joined").scan("ada")), names.slice(0, 2));
    assert.ok((await kv.createIndex("joined", ["key[2]"], { match, timeoutMs: 60_000 })).filled);
    await assert.rejects(kv.createIndex("joined", ["key[2]"]), { kind: "Conflict" });
    await assert.rejects(kv.createIndex("wrong", ["author"]), { kind: "InvalidArgument" });
    assert.equal((await kv.indexes()).map((it) => it.name).join(), "joined");
    assert.deepEqual([await kv.dropIndex("joined"), await kv.dropIndex("joined")], [true, false]);
    await assert.rejects(kv.index("joined").list("ada", { limit: 1 }), { kind: "NotFound" });
  },

  async "a query is bounded, pages in both directions, and reads a snapshot"(kv) {
    await kv.createIndex("by-author", ["$.author", "$.at"]);
    // The order of the keys is the opposite of the index's.
    const names = Array.from({ length: 10 }, (_, at) => `${9 - at}/m`);
    const body = (at) => JSON.stringify({ author: "ada", at, text: "x".repeat(5000) });
    const other = ["z/m", '{"author": "bob", "at": 4}'];
    await store(kv, [...names.map((name, at) => [name, body(at)]), other]);
    const index = kv.index("by-author");
    assert.deepEqual(await keys(index.scan("ada").with({ pageBytes: 16_384 })), names);
    assert.deepEqual(await keys(index.scan("ada").with({ gt: 2, lte: 4 })), names.slice(3, 5));
    assert.deepEqual(await keys(index.scan("ada").with({ gte: 2, lt: 4n })), names.slice(2, 4));
    const ada = index.scan("ada");
    assert.deepEqual(await keys(ada.with({ reverse: true, limit: 1 })), names.slice(9));
    assert.deepEqual([await keys(ada.with({})), await keys(ada)], [names, names]);
    assert.deepEqual(await keys(index.scanAll({ gt: "ada" })), ["z/m"]);
    assert.deepEqual(await keys((await index.listAll({ limit: 1, reverse: true })).items), ["z/m"]);
    assert.deepEqual(await keys(index.scan(Buffer.from("bob"), 4)), ["z/m"]);
    assert.equal((await keys(index.scanAll())).length, 11);
    for (const reverse of [false, true]) {
      const first = await index.list("ada", { limit: 6, reverse, cursor: null });
      const second = await index.list("ada", { limit: 6, reverse, cursor: first.cursor });
      const listed = await keys([...first.items, ...second.items]);
      assert.deepEqual([reverse ? listed.reverse() : listed, second.cursor], [names, null]);
    }
    const before = (await kv.snapshot()).index("by-author");
    await kv.delete("z/m");
    assert.deepEqual(await keys(before.scan("bob")), ["z/m"]);
    assert.deepEqual(await keys(index.scan("bob")), []);
    assert.equal((await before.list("bob", { limit: 1 })).items[0].json().at, 4);
  },

  async "no value from a request widens a query"(kv) {
    await kv.put("a/m", '{"team": "acme", "author": "ada"}');
    await kv.createIndex("i", ["$.team", "$.author"]);
    const [index, limit] = [kv.index("i"), 9];
    const queries = [
      async (value) => keys(index.scan(value)),
      async (value) => keys(index.scan("acme", value)),
      async (value) => keys(index.scan(value).with({ limit })),
      async (value) => keys((await index.list(value, { limit })).items),
      async (value) => keys((await index.list("acme", value, { limit })).items),
    ];
    const objects = [{}, { gte: "" }, { reverse: true }, { limit }, { decimal: "1" }];
    for (const query of queries) {
      for (const value of [...objects, null, [], ["acme"], Infinity]) {
        await assert.rejects(query(value), INVALID, `${query}`);
      }
      for (const value of ["", 0, false, true]) assert.deepEqual(await query(value), []);
    }
    for (const value of objects) await assert.rejects(index.list(value), INVALID);
  },

  async "values keep their kind and all their digits"(kv) {
    const values = [true, false, 1, 0, "1", 0.1, 1e-7, 2n ** 53n, 2n ** 53n + 1n, 10n ** 30n + 1n];
    const field = (value) => (typeof value === "bigint" ? `${value}` : JSON.stringify(value));
    const entries = [...values, null, [1]].map((it) => [`k/${field(it)}`, `{"n": ${field(it)}}`]);
    await store(kv, [...entries, ["k/text", "no JSON"]]);
    await kv.createIndex("n", ["$.n"]);
    for (const value of values) {
      assert.deepEqual(await keys(kv.index("n").scan(value)), [`k/${field(value)}`]);
    }
    assert.deepEqual((await keys(kv.index("n").leftOut())).sort(), ["k/[1]", "k/text"]);
  },

  async "appends are numbered alone, in batches and in transactions"(kv) {
    const counter = "a/last";
    assert.equal(await kv.append("a/m/", 1, { counter, ttlMs: 600_000 }), 1);
    const both = [2, 3].map((value) => new Append("a/m/", value, { counter }));
    const { results } = await kv.batch([new Increment("b/posts", 7), ...both]);
    assert.equal(results.map((result) => result.counter).join(), "7,2,3");
    assert.ok(!(await kv.batch([...both, new Check(counter, { ifAbsent: true })])).applied);
    const [runs, early] = [[], { ...INVALID, message: /no number before/ }];
    const numbers = await kv.transact(async (tx) => {
      await tx.get("b/posts");
      if (runs.length === 0) await kv.increment("b/posts");
      runs.push([4, 5].map((value) => tx.append("a/m/", value, { counter })));
      assert.throws(() => `${runs.at(-1)[0]}`, early);
      assert.throws(() => JSON.stringify(runs.at(-1)), early);
      return runs.at(-1);
    });
    assert.deepEqual([numbers[0].value, numbers[1].value], [4, 5]);
    assert.throws(() => runs[0][0].value, early);
    const stored = await all(kv.scan({ prefix: "a/m/" }));
    assert.equal(stored.filter((item) => splitKey(item.key)[2] === Number(item)).length, 5);
    assert.ok(stored[0].expiresAtMs && !(await kv.get(counter)).expiresAtMs);
    await kv.put(counter, 0);
    const behind = { kind: "ConditionFailed", message: /behind/ };
    await assert.rejects(kv.append("a/m/", "again", { counter }), behind);
  },

  async "every write takes a time of expiry"(kv) {
    const date = new Date(Date.now() + 3_600_000);
    await kv.put("a/first", "", { expiresAtMs: date });
    const at = { expiresAtMs: (await kv.get("a/first")).expiresAtMs };
    assert.equal(at.expiresAtMs, date.getTime());
    await Promise.all([0, 1, 2].map((n) => kv.put(`b/touched${n}`, "")));
    await kv.touch("b/touched0", null, at);
    await kv.put("b/kept", "", { ...at, keepTtl: true });
    await kv.getAndPut("b/replaced", "", at);
    await kv.increment("b/n0", 1, at);
    await kv.incrementWithin("b/n1", 1, { ...at, max: 1 });
    await kv.tryIncrement("b/n2", 1, { ...at, max: 1 });
    await kv.append("b/m/", "", { ...at, counter: "b/n0" });
    await kv.batch([new Put("b/batched", "", at), new Touch("b/touched1", null, at)]);
    await (await kv.lock("a/lock")).run((lock) => lock.put("b/guarded", "", at));
    await kv.transact((tx) => {
      tx.put("b/committed", "", at);
      tx.touch("b/touched2", null, at);
      tx.increment("b/n3", 1, at);
      tx.append("b/m/", "", { ...at, counter: "b/n0" });
    });
    const expiries = (await all(kv.scan({ prefix: "b/" }))).map((item) => item.expiresAtMs);
    assert.deepEqual(expiries, Array(14).fill(at.expiresAtMs));
    await kv.put("a/first", "", { expiresAtMs: null });
    assert.equal((await kv.get("a/first")).expiresAtMs, null);
    await kv.put("a/first", "", { expiresAtMs: new Date(0) });
    assert.equal(await kv.get("a/first"), null);
  },

  async "a transaction takes the conditions of a batch"(kv) {
    const { version } = await kv.put("a/k", 1);
    for (const write of [
      (tx) => tx.put("a/k", 2, { ifAbsent: true }),
      (tx) => tx.delete("a/k", { ifValue: "other" }),
      (tx) => tx.increment("a/k", 1, { ifVersion: "1" }),
      (tx) => tx.put("a/k", 2, { ifPresent: true, keyspace: "default" }),
    ]) {
      await assert.rejects(kv.transact(write), { kind: "ConditionFailed" }, `${write}`);
    }
    await kv.transact((tx) => tx.increment("a/k", 1, { ifVersion: version }));
    assert.equal((await kv.get("a/k")).text, "2");
  },
};

/** Runs each case in a keyspace of its own. */
async function runCases(t, client) {
  for (const [number, [title, run]] of Object.entries(CASES).entries()) {
    await client.createKeyspace(`case-${number}`, { entity: "delimiter:/" });
    await t.test(title, () => run(client.keyspace(`case-${number}`)));
  }
}

test("in memory", (t) => runCases(t, inMemory(t).kv));

test("on a real node", async (t) => {
  const client = new Client((await realNode(t, { secured: false })).seeds, { timeoutMs: 30_000 });
  t.after(() => client.close());
  await runCases(t, client);
});

test("mistakes say what to do", async (t) => {
  const { kv } = inMemory(t);
  const index = kv.index("i");
  const mistakes = [
    ...[undefined, null].flatMap((value) => [
      [async () => index.scan(value), /value 1 .* is in no index/],
      [async () => index.scan("a", value), /value 2 .* is in no index/],
      [() => index.list(value, { limit: 1 }), /value 1 .* is in no index/],
      [() => index.listAll({ limit: 1, gte: value }), /gte is .* leave it out/],
    ]),
    ...[NaN, Infinity, new Date()].map((it) => [() => index.list(it, { limit: 1 }), /JSON/]),
    [async () => index.scan(["a"]), /one argument for each/],
    [async () => index.scan("a", { reverse: true }), /value 2 .* scan\(value\)\.with/],
    [async () => index.scan(), /scanAll/],
    [() => index.list({ limit: 1 }), /listAll/],
    [async () => index.scan("a").with({ id: 7 }), /unknown option id/],
    [async () => index.scanAll({ lt: 1, lte: 1 }), /exclude each other/],
    [() => index.list("a"), /needs options/],
    [() => index.list("a", "b"), /options must be an object/],
    [() => index.list("a", {}), /limit/],
    [() => kv.createIndex("i", "$.a"), /an array/],
    [() => kv.transact((tx) => tx.index("i")), /snapshot/],
    [() => kv.append("a/", "v"), /option counter/],
    [() => kv.append("a/", { counter: "a/n" }), /the value must be/],
    ...[0, 4e9, NaN, new Date(NaN), "2099-01-01"].map((expiresAtMs) => [
      () => kv.put("a", "v", { expiresAtMs }),
      /milliseconds since 1970/,
    ]),
    [() => kv.put("a", "v", { expiresAtMs: 1e13, ttlMs: 1 }), /exclude each other/],
    [() => kv.touch("a", 1, { expiresAtMs: 1e13 }), /exclude each other/],
    [() => kv.increment("a", 1, { expiresAtMs: 1e13, keepTtl: false }), /clear it/],
    ...[true, undefined, null, 2 ** 53, [], ["a"], { decimal: "1" }].map((part) => [
      async () => key("a", part),
      /part 2/,
    ]),
  ];
  for (const [call, message] of mistakes)
    await assert.rejects(call, { ...INVALID, message }, `${call}`);
  assert.deepEqual(await keys(kv.scan()), []);
});

test("keys have the parts that all languages share", () => {
  const table = fs.readFileSync(path.join(PACKAGE, "../go/testdata/key_parts.txt"), "utf8");
  const number = (text) => (Number(text) > Number.MAX_SAFE_INTEGER ? BigInt(text) : Number(text));
  for (const line of table.split("\n").filter((it) => it && !it.startsWith("#"))) {
    const [kind, joined, ...cells] = line.split("|");
    const parts = cells.map((cell) => (cell[0] === "t" ? cell.slice(2) : number(cell.slice(2))));
    if (kind === "refused") assert.throws(() => key(...parts), INVALID);
    else assert.deepEqual(splitKey(joined), parts);
    if (kind === "both") assert.equal(key(...parts), joined);
  }
  const binary = Buffer.from([0xff, 0x2f]);
  assert.deepEqual(splitKey(key("a", binary, 7n)), [Buffer.from("a"), binary, 7]);
});

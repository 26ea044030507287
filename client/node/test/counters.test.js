// Tests the expiry and bounds of increments, and delayed pushes in batches and transactions.
"use strict";

const assert = require("node:assert/strict");
const { test } = require("node:test");
const { Increment, Push } = require("coracle-kv");
const { inMemory } = require("./support.js");

test("an increment returns the expiry, even if it is refused", async (t) => {
  const { kv } = inMemory(t);
  const first = await kv.tryIncrement("rate", 1, { max: 1, ttlMs: 60_000 });
  const { expiresAtMs } = await kv.get("rate");
  assert.ok(expiresAtMs);
  assert.deepEqual(first, { applied: true, value: 1, expiresAtMs });
  const second = await kv.tryIncrement("rate", 1, { max: 1, ttlMs: 90_000 });
  assert.deepEqual(second, { applied: false, value: null, expiresAtMs });
  const add = async () => (await kv.batch([new Increment("rate", 1, { max: 2 })])).results[0];
  assert.equal((await add()).expiresAtMs, expiresAtMs);
  assert.equal((await add()).current.expiresAtMs, expiresAtMs);
});

test("an object in the place of an amount is refused, and changes nothing", async (t) => {
  const { kv } = inMemory(t);
  const { version } = await kv.put("votes", 7);
  const calls = [
    (...rest) => kv.increment("votes", ...rest),
    (...rest) => kv.incrementWithin("votes", ...rest),
    (...rest) => kv.tryIncrement("votes", ...rest),
    async (...rest) => kv.batch([new Increment("votes", ...rest)]),
    (...rest) => kv.transact((tx) => tx.increment("votes", ...rest)),
  ];
  const refusal = { kind: "InvalidArgument", message: /\(key, 1, options\)/ };
  for (const call of calls) {
    for (const by of [{ ttlMs: 1 }, { max: 0 }, { timeoutMs: 1 }, {}, Object.create(null)]) {
      await assert.rejects(call(by), refusal, `${call}`);
      await assert.rejects(call(by, {}), refusal, `${call}`);
    }
    for (const by of [[], [1], "1", null]) await assert.rejects(call(by), /safe integer/);
  }
  assert.equal((await kv.get("votes")).version, version);
});

test("a limit always ends, but a stock does not", async (t) => {
  const { kv } = inMemory(t);
  await kv.batch([new Increment("rate"), new Increment("stock")]);
  const refused = await kv.tryIncrement("rate", 1, { max: 1, ttlMs: 60_000 });
  assert.ok(!refused.applied && refused.expiresAtMs && (await kv.get("rate")).expiresAtMs);
  assert.equal(await kv.incrementWithin("stock", -1, { min: 0, ttlMs: 60_000 }), 0);
  assert.equal((await kv.get("stock")).expiresAtMs, null);
});

test("a transaction increments, and pushes with a delay", async (t) => {
  const { kv } = inMemory(t);
  await kv.queue("mails").create();
  await kv.batch([new Increment("seats", 3), new Push("mails", "close", { delayMs: 3_600_000 })]);
  const book = async (tx) => {
    tx.increment("seats", -2, { min: 0 });
    tx.increment("booked", 1, { ttlMs: 60_000 });
    tx.push("mails", "remind", { delayMs: 3_600_000 });
    return Number(await tx.get("booked"));
  };
  assert.equal(await kv.transact(book), 1);
  await assert.rejects(kv.transact(book), { kind: "ConditionFailed", message: /"seats"/ });
  const clear = (tx) => tx.increment("seats", 1, { max: 0, keepTtl: false });
  await assert.rejects(kv.transact(clear), { message: /keeps the TTL/ });
  assert.equal((await kv.get("seats")).text, "1");
  assert.equal((await kv.queue("mails").info()).later, 2);
  assert.ok((await kv.get("booked")).expiresAtMs);
});

// Tests the expiry and bounds of increments, and delayed pushes in batches and transactions.
"use strict";

const assert = require("node:assert/strict");
const { test } = require("node:test");
const { Increment, Push } = require("coracle-kv");
const { inMemory } = require("./support.js");

test("an increment returns the expiry, even if it is refused", async (t) => {
  const { kv } = inMemory(t);
  const first = await kv.tryIncrement("rate", { max: 1, ttlMs: 60_000 });
  const { expiresAtMs } = await kv.get("rate");
  assert.ok(expiresAtMs);
  assert.deepEqual(first, { applied: true, value: 1, expiresAtMs });
  const second = await kv.tryIncrement("rate", 1, { max: 1, ttlMs: 90_000 });
  assert.deepEqual(second, { applied: false, value: null, expiresAtMs });
  const add = async () => (await kv.batch([new Increment("rate", { max: 2 })])).results[0];
  assert.equal((await add()).expiresAtMs, expiresAtMs);
  assert.equal((await add()).current.expiresAtMs, expiresAtMs);
});

test("a limit always ends, but a stock does not", async (t) => {
  const { kv } = inMemory(t);
  await kv.batch([new Increment("rate"), new Increment("stock")]);
  const refused = await kv.tryIncrement("rate", { max: 1, ttlMs: 60_000 });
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
    tx.increment("booked", { ttlMs: 60_000 });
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

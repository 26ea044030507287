// Tests transactions, locks and elections, and how their ends free what they hold.
"use strict";

const assert = require("node:assert/strict");
const { once } = require("node:events");
const { test } = require("node:test");
const { Client, Increment, Put } = require("coracle-kv");
const { inMemory, project, realNode, runModule, until } = require("./support.js");

/** Returns a keyspace in memory whose entities end at a slash. */
function orders(t) {
  const { cluster, kv } = inMemory(t);
  cluster.createKeyspace("orders", { entity: "delimiter:/" });
  return kv.keyspace("orders");
}

test("a transaction sees its writes, and runs again after a change", async (t) => {
  const kv = orders(t);
  await kv.put("7/n", 1);
  const handles = [];
  const texts = await kv.transact(async (tx) => {
    const seen = Number(await tx.get("7/n"));
    if (handles.push(tx) === 1) await kv.put("7/n", 5);
    tx.put("7/n", seen * 2, { ttlMs: 60_000 });
    tx.delete("7/old");
    return (await tx.multiGet(["7/n", "7/old"])).map((entry) => entry?.text);
  });
  assert.deepEqual([texts, handles.length], [["10", undefined], 2]);
  assert.throws(() => handles[0].put("7/n", "late"), { message: /has ended/ });
  const add = async (tx) => tx.put("7/n", Number(await tx.get("7/n")) + 1);
  await Promise.all([1, 2, 3, 4].map(() => kv.transact(add)));
  assert.equal((await kv.get("7/n")).text, "14");
});

test("a transaction that fails or is aborted writes nothing", async (t) => {
  const kv = orders(t);
  const after = (step, options) => kv.transact((tx) => (tx.put("7/a", "x"), step(tx)), options);
  const own = new Error("sold out");
  const fail = () => Promise.reject(own);
  await assert.rejects(after(fail), (error) => error === own);
  const stray = (tx) => tx.scan({ prefix: "8" });
  await assert.rejects(after(stray), { kind: "CrossEntity" });
  const contend = (tx) => tx.get("7/busy").then(() => kv.increment("7/busy"));
  await assert.rejects(after(contend), { kind: "TransactionConflict", message: /7\/busy/ });
  const controller = new AbortController();
  const aborted = after(() => controller.abort(), { signal: controller.signal });
  await assert.rejects(aborted, { kind: "Aborted", outcome: "not_applied" });
  assert.equal(await kv.get("7/a"), null);
});

test("a function that returns while it still reads commits nothing", async (t) => {
  const { cluster, kv } = inMemory(t, { attemptTimeoutMs: 200 });
  await kv.put("7/stock", 5);
  const lower = async (tx) => tx.put("7/stock", Number(await tx.get("7/stock")) - 1);
  const later = async (tx) => {
    for (let turn = 0; turn < 20; turn++) await null;
    await lower(tx);
  };
  for (const part of [lower, later]) {
    let stray;
    const order = (tx) => {
      tx.put("7/order", "tea");
      stray = part(tx).catch(() => {});
    };
    // A read that is answered at once is no longer open, and its write is part of the commit.
    cluster.loseRequests(1_000_000);
    await assert.rejects(kv.transact(order), { kind: "InvalidArgument", message: /await all/ });
    cluster.loseRequests(0);
    await stray;
    assert.deepEqual([await kv.get("7/order"), (await kv.get("7/stock")).text], [null, "5"]);
  }
});

test("a transaction keeps and sets a time to live", async (t) => {
  const kv = orders(t);
  await kv.put("7/text", "helo", { ttlMs: 3_600_000 });
  const { expiresAtMs } = await kv.get("7/text");
  await kv.transact(async (tx) => tx.put("7/text", `${await tx.get("7/text")}!`, { keepTtl: true }));
  const edited = await kv.get("7/text");
  assert.deepEqual([edited.text, edited.expiresAtMs], ["helo!", expiresAtMs]);
  await kv.transact((tx) => tx.touch("7/text", null));
  assert.equal((await kv.get("7/text")).expiresAtMs, null);
});

test("a transaction spans keyspaces, scans and pushes", async (t) => {
  const { cluster, kv } = inMemory(t);
  cluster.createKeyspace("orders", { entity: "delimiter:/" });
  await kv.queue("mails").create();
  await kv.keyspace("orders").put("7/a", 1);
  const texts = await kv.transact(async (tx) => {
    const shop = tx.keyspace("orders");
    shop.put("7/b", 2);
    const items = await shop.scan({ prefix: "7/", reverse: true });
    tx.put("count", items.length);
    tx.push("mails", "counted");
    return items.map((item) => item.text);
  });
  assert.deepEqual([texts, (await kv.get("count")).text], [["2", "1"], "2"]);
  const task = await kv.keyspace("queues").scan({ prefix: "mails/due/" }).next();
  assert.equal(task.done, false);
});

test("a lock excludes others, and its guard ends with it", async (t) => {
  const kv = orders(t);
  const first = await kv.lock("7/lock");
  assert.deepEqual([first.isHeld, await kv.tryLock("7/lock")], [true, null]);
  assert.ok((await kv.batch([first.guard(), new Put("7/a", "first")])).applied);
  await assert.rejects(kv.lock("7/lock", { timeoutMs: 50 }), { kind: "TimedOut" });
  const waiting = kv.lock("7/lock");
  await first.release();
  assert.deepEqual([first.isHeld, first.signal.aborted], [false, true]);
  const second = await waiting;
  await first.release();
  assert.ok(BigInt(second.token) > BigInt(first.token) && (await kv.get("7/lock")));
  const stale = (tx) => (tx.check(first.guard()), tx.put("7/a", "stale"));
  await assert.rejects(kv.transact(stale), { kind: "ConditionFailed" });
  await assert.rejects(kv.lock("7/other", { ttlMs: 1_000 }), { kind: "InvalidArgument" });
});

test("a lock is renewed while the event loop is blocked, and signals its loss", async (t) => {
  const { kv } = inMemory(t);
  const lock = await kv.lock("lock", { ttlMs: 5_000 });
  // Longer than the lock is valid without a renewal.
  Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 3_200);
  assert.ok(lock.isHeld);
  await Promise.all([once(lock.signal, "abort"), lock.lost(), kv.delete("lock")]);
  assert.ok(!lock.isHeld);
});

test("a release rejects after a loss, but a block keeps its own error", async (t) => {
  const { kv } = inMemory(t);
  const held = await kv.lock("lock");
  assert.deepEqual(await Promise.all([held.release(), held.release()]), [true, false]);
  assert.equal(await (await kv.lock("lock")).run(() => 7), 7);
  const own = new Error("sold out");
  const loss = { kind: "ConditionFailed", reason: "LOCK_LOST", message: /"lock" .* was lost/ };
  const leaveBlock = async (lock) => {
    await using held = lock;
    return held.token;
  };
  for (const [end, expected] of [
    [(lock) => lock.release(), loss],
    [leaveBlock, loss],
    [(lock) => lock.run(() => 7), loss],
    [(lock) => lock.run(() => Promise.reject(own)), own],
  ]) {
    const lock = await kv.lock("lock", { ttlMs: 3_600_000 });
    await kv.delete("lock");
    await assert.rejects(end(lock), expected);
  }
});

test("a lock writes only while it is held", async (t) => {
  const kv = orders(t);
  const lock = await kv.lock("7/lock");
  await lock.put("8/balance", 100, { ttlMs: 60_000, timeoutMs: 30_000 });
  const { results } = await lock.batch([new Increment("8/balance", 10)]);
  assert.deepEqual([results.length, results[0].counter], [1, 110]);
  assert.equal((await lock.batch([new Put("8/balance", 0, { ifAbsent: true })])).applied, false);
  await kv.delete("7/lock");
  await assert.rejects(lock.put("8/balance", "stale"), { reason: "LOCK_LOST" });
  await assert.rejects(lock.delete("8/balance"), { reason: "LOCK_LOST" });
  assert.equal((await kv.get("8/balance")).text, "110");
});

test("a lock outlasts the garbage collection of its client", async (t) => {
  const source = `
    import { MemoryCluster } from "coracle-kv/testing";
    const cluster = new MemoryCluster();
    const { token } = await cluster.client().tryLock("lock", { ttlMs: 5_000 });
    const kv = cluster.client();
    while ((await kv.get("lock")).version === token) gc();
    console.log("renewed");
  `;
  assert.equal((await runModule(project(t), source, ["--expose-gc"])).stdout, "renewed\n");
});

test("neither an aborted wait nor a closed client leaves a lock", async (t) => {
  const { cluster, kv } = inMemory(t, { attemptTimeoutMs: 200 });
  const other = cluster.client();
  const controller = new AbortController();
  cluster.loseAnswers(1_000);
  const acquiring = kv.lock("a", { ttlMs: 3_600_000, signal: controller.signal });
  await until("the key is written", () => other.get("a"));
  controller.abort();
  cluster.loseAnswers(0);
  await assert.rejects(acquiring, { kind: "Aborted" });
  await until("the aborted lock is released", async () => !(await other.get("a")));

  const lock = await kv.lock("b", { ttlMs: 3_600_000 });
  await Promise.all([assert.rejects(kv.lock("b"), { kind: "Closed" }), kv.close()]);
  assert.deepEqual([lock.isHeld, lock.signal.aborted], [false, true]);
  await until("the closed client's lock is released", async () => !(await other.get("b")));
  await lock.release();
});

test("observers follow the leaders", async (t) => {
  const election = inMemory(t).kv.election("leader");
  const controller = new AbortController();
  const values = election.observe({ signal: controller.signal });
  const next = async () => (await values.next()).value?.toString();
  assert.equal(await next(), undefined);
  const [seen, leadership] = await Promise.all([next(), election.campaign("a")]);
  assert.deepEqual([seen, String(await election.leader())], ["a", "a"]);
  await leadership.release();
  assert.equal(await next(), undefined);
  const waiting = next();
  controller.abort();
  await assert.rejects(waiting, { kind: "Aborted" });
});

test("a lock does not keep a program alive, and its exit releases it", async (t) => {
  const { directory, seeds } = await realNode(t, { secured: false });
  const kv = new Client(seeds, { timeoutMs: 30_000 });
  t.after(() => kv.close());
  for (const end of ["", "process.exit(0);"]) {
    const source = `
      import { Client } from "coracle-kv";
      const lock = await new Client("${seeds}").lock("lock", { ttlMs: 3_600_000 });
      console.log(String(lock.isHeld));
      ${end}
    `;
    assert.equal((await runModule(directory, source)).stdout, "true\n");
    await until("the lock is released", async () => !(await kv.get("lock")));
  }
});

// Tests how a queue's worker stops, drains and limits its handler's time.
"use strict";

const assert = require("node:assert/strict");
const { once } = require("node:events");
const { test } = require("node:test");
const { setTimeout: sleep } = require("node:timers/promises");
const { Client } = require("coracle-kv");
const { inMemory, realNode, runModule, until } = require("./support.js");

const OPTIONS = { timeout: 60_000 };

async function newQueue(kv, ...bodies) {
  const queue = kv.queue("jobs");
  await queue.create();
  for (const body of bodies) await queue.push(body);
  return queue;
}

/** Finishes the tasks of a loop, and returns their bodies and attempts. */
async function finish(tasks) {
  const seen = [];
  for await (const task of tasks) await task.run(() => seen.push(`${task.body} ${task.attempt}`));
  return seen;
}

/** Starts a worker, and returns once its take is on its way. From then on, every request is slow. */
async function duringTake({ cluster, kv }, queue, options) {
  cluster.delay(300);
  const { requests } = await kv.stats();
  const working = finish(queue.consume({ drain: true, leaseMs: 3_600_000, ...options }));
  await until("the take is sent", async () => (await kv.stats()).requests > requests);
  return { working };
}

test("a drain takes the due tasks in order, and leaves the others", OPTIONS, async (t) => {
  const queue = await newQueue(inMemory(t).kv, "a", "b", "c");
  await queue.push("later", { delayMs: 3_600_000 });
  assert.deepEqual(await finish(queue.consume({ drain: true })), ["a 1", "b 1", "c 1"]);
  assert.deepEqual(await queue.info(), { due: 0, later: 1, dead: 0 });
});

test("a stop ends idle loops and later ones", OPTIONS, async (t) => {
  const { kv } = inMemory(t);
  const [queue, subscription] = [await newQueue(kv), kv.subscribe("mailer")];
  await subscription.create();
  for (const source of [queue, subscription]) {
    setTimeout(() => source.stop(), 300);
    assert.deepEqual(await finish(source), []);
  }
  await queue.push("job");
  assert.deepEqual(await finish(queue), []);
  assert.deepEqual(await finish(kv.queue("jobs").consume({ drain: true })), ["job 1"]);
});

test("a stop yields the task of a take in flight", OPTIONS, async (t) => {
  const { cluster, kv } = inMemory(t);
  const queue = await newQueue(kv, "a", "b");
  const { working } = await duringTake({ cluster, kv }, queue);
  queue.stop();
  assert.deepEqual(await working, ["a 1"]);
});

test("an abort throws, and hands back the task of a take in flight", OPTIONS, async (t) => {
  const { cluster, kv } = inMemory(t);
  const [queue, aborting] = [await newQueue(kv, "a"), new AbortController()];
  const { working } = await duringTake({ cluster, kv }, queue, { signal: aborting.signal });
  aborting.abort();
  await assert.rejects(working, { kind: "Aborted" });
  const { value: task } = await queue.consume().next();
  assert.deepEqual([task.attempt, await task.done()], [1, true]);
});

test("the time limit ends a handler's attempt, and the worker goes on", OPTIONS, async (t) => {
  const queue = await newQueue(inMemory(t).kv, "hangs", "works");
  const seen = [];
  for await (const task of queue.consume({ drain: true, timeLimitMs: 1_000, attempts: 1 })) {
    const handle = () => (String(task.body) === "hangs" ? new Promise(() => {}) : "done");
    seen.push(await task.run(handle).catch((error) => error.kind), task.signal.aborted);
  }
  assert.deepEqual(seen, ["TimedOut", true, "done", false]);
  await until("only the first is dead", async () => (await queue.info()).dead === 1);
});

test("a release costs no attempt, and a dead task keeps its reason", OPTIONS, async (t) => {
  const queue = await newQueue(inMemory(t).kv, "a");
  const tasks = queue.consume({ attempts: 1 });
  assert.ok(await (await tasks.next()).value.release({ delayMs: -1 }));
  const { value: task } = await tasks.next();
  await assert.rejects(task.run(() => Promise.reject(new RangeError("too big"))));
  const [{ attempts, reason }] = await queue.dead();
  assert.deepEqual([attempts, reason], [1, "RangeError: too big"]);
});

test("a lost lease aborts the signal, and the worker goes on", OPTIONS, async (t) => {
  const queue = await newQueue(inMemory(t).kv, "a");
  const { value: task } = await queue.consume({ leaseMs: 1_000 }).next();
  await queue.remove();
  assert.equal(await task.run(() => sleep(30_000, "ran on", { signal: task.signal })), undefined);
  assert.equal(task.signal.reason.reason, "LEASE_LOST");
});

test("SIGTERM ends a worker after its task, or at once if it is idle", OPTIONS, async (t) => {
  const { seeds, directory } = await realNode(t, { secured: false });
  const kv = new Client(seeds, { timeoutMs: 30_000 });
  t.after(() => kv.close());
  const queue = await newQueue(kv, "a", "b");
  const source = `
    import { Client } from "coracle-kv";
    const queue = new Client("${seeds}", { timeoutMs: 30_000 }).queue("jobs");
    const terminated = new Promise((resolve) => process.once("SIGTERM", resolve));
    process.once("SIGTERM", () => queue.stop());
    const idle = setTimeout(() => console.log("idle"), 1_000);
    for await (const task of queue.consume({ timeLimitMs: 3_600_000 })) {
      clearTimeout(idle);
      await task.run(() => (console.log(String(task.body)), terminated));
    }
  `;
  const terminate = async () => {
    const running = runModule(directory, source);
    await once(running.child.stdout, "data");
    running.child.kill("SIGTERM");
    return { ...(await running) };
  };
  assert.deepEqual(await terminate(), { stdout: "a\n", stderr: "" });
  assert.deepEqual(await finish(queue.consume({ drain: true })), ["b 1"]);
  assert.deepEqual(await terminate(), { stdout: "idle\n", stderr: "" });
  assert.deepEqual(await queue.info(), { due: 0, later: 0, dead: 0 });
});

test("a gap's handler is awaited, and the gap stays if it fails", OPTIONS, async (t) => {
  const { cluster, kv } = inMemory(t);
  const [subscription, partitions] = [kv.subscribe("index"), new Set()];
  await subscription.create({ keepMs: 60_000 });
  await kv.put("lost", "");
  cluster.advance(3_600_000);
  const failing = subscription.consume({ onGap: () => Promise.reject(new Error("no index")) });
  await assert.rejects(failing.next(), /no index/);
  const onGap = async (gap) => partitions.add(gap.partition).size === 64 && subscription.stop();
  assert.ok((await subscription.consume({ onGap }).next()).done);
});

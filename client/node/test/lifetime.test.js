// Tests how calls, clients, workers and processes end.
"use strict";

const assert = require("node:assert/strict");
const { getEventListeners } = require("node:events");
const { test } = require("node:test");
const { inMemory, project, runModule, until } = require("./support.js");

const PENDING_MAX = 65_536;
const PRELUDE = `
  import { MemoryCluster } from "coracle-kv/testing";
  const cluster = new MemoryCluster();
  const kv = cluster.client();
`;

test("a call ends within 50 ms of its timeout", async (t) => {
  const { cluster, kv } = inMemory(t);
  await kv.put("a", "b");
  cluster.delay(60_000);
  // A busy machine may delay any one call.
  await until("a call ends in time", async () => {
    const start = performance.now();
    await assert.rejects(kv.put("a", "c", { timeoutMs: 100 }), { kind: "TimedOut" });
    return Math.abs(performance.now() - start - 100) < 50;
  });
});

test("a write whose answers are lost has an unknown outcome", async (t) => {
  const { cluster, kv } = inMemory(t);
  await kv.put("a", "b");
  cluster.loseAnswers(1_000);
  const unknown = { kind: "TimedOut", outcome: "unknown", retryable: false };
  await assert.rejects(kv.put("a", "c", { timeoutMs: 500 }), unknown);
});

test("an aborted call reports the outcome of its write", async (t) => {
  const { cluster, kv } = inMemory(t);
  const early = kv.put("early", "b", { signal: AbortSignal.abort() });
  await assert.rejects(early, { name: "AbortError", kind: "Aborted", outcome: "not_applied" });
  assert.equal(await kv.get("early"), null);

  const controller = new AbortController();
  const { signal } = controller;
  await Promise.all([kv.get("a", { signal }), kv.get("b", { signal })]);
  assert.equal(getEventListeners(signal, "abort").length, 0);

  cluster.loseAnswers(1_000);
  const write = kv.put("a", "b", { signal, timeoutMs: 60_000 });
  await until("the write is applied", () => kv.get("a"));
  const read = kv.get("a", { signal });
  assert.equal(getEventListeners(signal, "abort").length, 1);
  controller.abort("enough");
  await assert.rejects(write, { kind: "Aborted", outcome: "unknown", cause: "enough" });
  await assert.rejects(read, { kind: "Aborted", outcome: "not_applied" });
});

test("calls beyond the limit are refused, and aborting one frees its place", async (t) => {
  const { cluster, kv } = inMemory(t, { timeoutMs: 600_000 });
  [1, 2, 3].forEach((node) => cluster.stop(node));
  const controller = new AbortController();
  const kindOf = (call) => call.catch((error) => error.kind);
  const first = kindOf(kv.connect({ signal: controller.signal }));
  const others = Array.from({ length: PENDING_MAX - 1 }, () => kindOf(kv.connect()));
  await assert.rejects(kv.get("a"), { kind: "Overloaded", retryable: true });
  controller.abort();
  const last = kindOf(kv.get("a"));
  await kv.close();
  assert.deepEqual([await first, await last], ["Aborted", "Closed"]);
  assert.deepEqual(new Set(await Promise.all(others)), new Set(["Closed"]));
  await assert.rejects(kv.keyspace("other").get("a"), { kind: "Closed" });
  await kv.close();
});

test("a call gets its own answer after thousands of later ones", async (t) => {
  const { kv } = inMemory(t, { timeoutMs: 60_000 });
  await kv.put("k", "v");
  const held = await kv.lock("lock");
  const waiting = kv.lock("lock");
  const entries = await Promise.all(Array.from({ length: 5_000 }, () => kv.get("k")));
  assert.ok(entries.every((entry) => entry.text === "v"));
  await held.release();
  await (await waiting).release();
});

test("pending calls keep a process alive, and then it exits by itself", async (t) => {
  const source = `${PRELUDE}
    cluster.delay(200);
    kv.increment("a").then(() => kv.increment("a")).then((count) => console.log(String(count)));
    kv.get("a", { signal: AbortSignal.abort() }).catch(() => {});
  `;
  assert.deepEqual(await runModule(project(t), source), { stdout: "2\n", stderr: "" });
});

test("process.exit in mid-call keeps its exit code", async (t) => {
  const source = `${PRELUDE}
    for (let task = 0; task < 64; task++) (async () => {
      while ((await kv.increment("a")) < 100);
      process.exit(7);
    })();
  `;
  const directory = project(t);
  for (let round = 0; round < 5; round++) {
    await assert.rejects(runModule(directory, source), { code: 7, stderr: "" });
  }
});

test("workers come and go in mid-call, and leave no thread", async (t) => {
  // The main thread never loads the module, so Node.js may unload it with each last worker.
  const source = `
    import { once } from "node:events";
    import fs from "node:fs";
    import { Worker, isMainThread, parentPort, workerData } from "node:worker_threads";
    if (isMainThread) {
      const isLinux = process.platform === "linux";
      const threads = () => (isLinux ? fs.readdirSync("/proc/self/task").length : 0);
      const round = () => Promise.all(["terminate", "exit", "finish"].map((end) => {
        const worker = new Worker(new URL(import.meta.url), { workerData: end });
        worker.once("message", () => worker.terminate());
        return once(worker, "exit");
      }));
      await round();
      const before = threads();
      for (let count = 0; count < 4; count++) await round();
      while (threads() > before) await new Promise(setImmediate);
      console.log("done");
    } else {
      const { MemoryCluster } = await import("coracle-kv/testing");
      const kv = new MemoryCluster().client();
      for (let task = 0; task < 16; task++) (async () => {
        while ((await kv.increment("a")) < 50);
        if (workerData === "exit") process.exit(0);
        if (workerData === "terminate") parentPort.postMessage("busy");
        while (workerData === "terminate") await kv.get("a");
      })();
    }
  `;
  assert.deepEqual(await runModule(project(t), source), { stdout: "done\n", stderr: "" });
});

test("a client that is garbage collected closes, but not before its calls end", async (t) => {
  const source = `
    import { MemoryCluster } from "coracle-kv/testing";
    const cluster = new MemoryCluster();
    cluster.delay(100);
    const call = cluster.client().increment("a");
    gc();
    console.log(String(await call));
    while (cluster.connections() > 0) await new Promise(setImmediate).then(() => gc());
  `;
  assert.equal((await runModule(project(t), source, ["--expose-gc"])).stdout, "1\n");
});

test("a delete that fails between its steps does not claim to have changed nothing", async (t) => {
  const { kv } = inMemory(t);
  await Promise.all(Array.from({ length: 40 }, (_, index) => kv.put(`k/${index}`, "v")));
  for (const [reports, outcome] of [
    [1, "not_applied"],
    [2, "unknown"],
  ]) {
    const controller = new AbortController();
    const steps = kv.deleteRangeSteps({ prefix: "k/", stepKeys: 1, signal: controller.signal });
    for (let report = 0; report < reports; report++) await steps.next();
    controller.abort("enough");
    await assert.rejects(steps.next(), { kind: "Aborted", outcome, cause: "enough" });
  }
});

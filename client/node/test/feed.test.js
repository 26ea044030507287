// Tests the feed, queues and the small operations, in memory and on a real node.
"use strict";

const assert = require("node:assert/strict");
const { test } = require("node:test");
const { setTimeout: pause } = require("node:timers/promises");
const { Client, Put, Touch } = require("coracle-kv");
const { inMemory, realNode, runModule, until } = require("./support.js");

const failing = () => assert.fail("on purpose");

const CASES = {
  async "a watch continues a snapshot, until it is aborted"(kv) {
    await kv.put("a/1", "old");
    const snapshot = await kv.snapshot();
    await kv.delete("a/1");
    assert.equal((await snapshot.get("a/1")).text, "old");
    const stop = new AbortController();
    const seen = [];
    const options = { after: snapshot.version, withBefore: true, signal: stop.signal };
    const watching = async () => {
      for await (const event of kv.watch(options)) {
        if (event.type !== "change") continue;
        seen.push([event.key, event.entry, event.before.text]);
        stop.abort();
      }
    };
    await assert.rejects(watching, { kind: "Aborted" });
    assert.deepEqual(seen, [["a/1", null, "old"]]);
  },

  async "an entry is no operand of +"(kv) {
    await kv.put("a/1", 100);
    const entry = await kv.get("a/1");
    assert.throws(() => entry + 10, /Number\(entry\)/);
  },

  async "a task outlasts its lease, dies and is retried"(kv) {
    const queue = kv.queue("jobs");
    await queue.create();
    const id = await queue.push("job");
    const tasks = queue.consume({ leaseMs: 1_000, attempts: 1 });
    const { value: first } = await tasks.next();
    assert.deepEqual([first.id, String(first.body), first.attempt], [id, "job", 1]);
    await pause(1_200);
    await until("the lease is extended", async () => (await queue.info()).later === 1);
    await assert.rejects(first.run(failing), /on purpose/);
    assert.equal((await queue.dead())[0].id, id);
    assert.ok(await queue.retryDead(id));
    const { value: second } = await tasks.next();
    assert.deepEqual([await second.done(), await second.done()], [true, false]);
    assert.deepEqual(await queue.info(), { due: 0, later: 0, dead: 0 });
    await tasks.return();
  },

  async "a failed delivery comes again"(kv) {
    assert.ok(await kv.subscribe("mailer").create({ prefix: "b/" }));
    await kv.put("b/1", "v");
    const seen = [];
    for await (const delivery of kv.subscribe("mailer")) {
      seen.push(`${delivery.change.key} ${delivery.attempt}`);
      await (delivery.attempt === 1 ? delivery.fail() : delivery.ack());
      if (seen.length === 2) break;
    }
    assert.deepEqual(seen, ["b/1 1", "b/1 2"]);
  },

  async "small operations and cached reads"(kv) {
    assert.equal((await kv.touch("k", 60_000)).applied, false);
    assert.equal((await kv.put("k", 0, { ifPresent: true })).applied, false);
    assert.equal(await kv.getAndPut("k", 1), null);
    assert.equal((await kv.get("k", { cachedMs: 1_000 })).text, "1");
    await kv.batch([new Touch("k", 600_000)]);
    await kv.put("k", 2, { keepTtl: true });
    assert.equal((await kv.get("k", { cachedMs: 1_000 })).text, "2");
    assert.notEqual((await kv.get("k")).expiresAtMs, null);
    assert.equal(await kv.incrementWithin("k", -2, { min: 0 }), 0);
    assert.equal(await kv.incrementWithin("k", -2, { min: 0 }), null);
    assert.equal((await kv.getAndDelete("k")).text, "0");
    await kv.batch(["x", "y", "z"].map((letter) => new Put(`c/${letter}`, "")));
    const { cursor } = await kv.list({ prefix: "c/", limit: 2 });
    const last = await kv.list({ prefix: "c/", limit: 2, cursor });
    assert.deepEqual([last.items.map((item) => item.key), last.cursor], [["c/z"], null]);
  },
};

async function runCases(t, client) {
  assert.ok(await client.createKeyspace("feed", { entity: "delimiter:/" }));
  await assert.rejects(client.createKeyspace("feed"), { kind: "Conflict" });
  for (const [name, body] of Object.entries(CASES)) {
    await t.test(name, () => body(client.keyspace("feed")));
  }
  await client.close();
}

test("in memory", (t) => runCases(t, inMemory(t).kv));

test("on a real node", async (t) => {
  const { seeds } = await realNode(t, { secured: false });
  await runCases(t, new Client(seeds, { timeoutMs: 30_000 }));
});

test("the keyspace default can be named", async (t) => {
  const kv = inMemory(t).kv;
  await kv.createKeyspace("indexed");
  assert.ok(await kv.keyspace("indexed").subscribe("indexer").create());
  const named = kv.keyspace("default").subscribe("indexer");
  await assert.rejects(named.remove(), /belongs to keyspace/);
  await assert.rejects(named.consume().next(), /belongs to keyspace/);
  assert.ok(await kv.subscribe("indexer").remove());
});

test("an unread watch holds little memory, and leaves no stream", async (t) => {
  const { seeds, http } = await realNode(t, { secured: false });
  const hasWatches = (count) => async () =>
    (await (await fetch(`http://${http}/metrics`)).text()).includes(`\ncoracle_watches ${count}\n`);
  const kv = new Client(seeds, { timeoutMs: 30_000 });
  const [events, value, count] = [kv.watch(), Buffer.alloc(100_000), 640];
  await events.next();
  await until("the node counts the watch", hasWatches(1));
  const before = process.memoryUsage.rss();
  for (let number = 0; number < count; number++) await kv.put(String(number), value);
  const added = process.memoryUsage.rss() - before;
  assert.ok(added < (count * value.length) / 2, `${added} bytes were added`);
  const keys = new Set();
  for await (const event of events) {
    if (event.type === "change" && keys.add(event.key).size === count) break;
  }
  await until("the watch has ended", hasWatches(0));
  await kv.close();
});

test("a program ends with its streams open, and hands its task back", async (t) => {
  const { seeds, directory } = await realNode(t, { secured: false });
  const kv = new Client(seeds, { timeoutMs: 30_000 });
  const queue = kv.queue("at-exit");
  await queue.create();
  await queue.push("job");
  const source = `
    import { Client } from "coracle-kv";
    const kv = new Client("${seeds}", { timeoutMs: 30_000 });
    const streams = [kv.watch(), kv.queue("at-exit").consume({ leaseMs: 3_600_000 })];
    for (const stream of streams) await stream.next();
  `;
  await runModule(directory, source);
  await until("the task is due again", async () => (await queue.info()).due === 1);
  await kv.close();
});

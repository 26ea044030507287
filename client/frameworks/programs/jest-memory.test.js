// A user's tests against a cluster in memory, with Jest's own globals and fake timers.
"use strict";

const globals = require("@jest/globals");
const { MemoryCluster } = require("coracle-kv/testing");

const { afterEach, beforeEach, expect, test } = globals;

let cluster, kv;
beforeEach(() => {
  cluster = new MemoryCluster();
  kv = cluster.client();
});
afterEach(async () => {
  globals.jest.useRealTimers();
  await cluster.close();
});

test("bytes and results belong to the test's globals", async () => {
  await kv.put(Buffer.from("bytes"), new Uint8Array([0, 255]));
  await kv.put("json", JSON.stringify({ list: [1] }));
  const entries = await kv.multiGet(["bytes", "json", "absent"]);
  expect(entries).toBeInstanceOf(Array);
  expect(entries[0].value).toStrictEqual(Buffer.from([0, 255]));
  expect(entries[1].json()).toStrictEqual({ list: [1] });
  expect(entries[2]).toBeNull();
});

test("calls and retries end under fake timers", async () => {
  globals.jest.useFakeTimers();
  await cluster.loseAnswers(1);
  expect(await kv.increment("visits")).toBe(1);
  expect((await kv.get("visits")).text).toBe("1");
});

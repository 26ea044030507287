// Tests the stores for express-session and Keyv, on a cluster in memory.
"use strict";

const assert = require("node:assert/strict");
const { IncomingMessage, ServerResponse } = require("node:http");
const { test } = require("node:test");
const { promisify } = require("node:util");
const { Keyspace } = require("coracle-kv");
const { SessionStore } = require("coracle-kv/express-session");
const { KeyvCoracle } = require("coracle-kv/keyv");
const middleware = require("express-session");
const { Keyv } = require("keyv");
const { inMemory } = require("./support.js");

const HOUR_MS = 3_600_000;

function sessions(kv, options) {
  const store = new SessionStore(kv, options);
  const names = ["get", "set", "touch", "destroy", "all", "length", "clear"];
  return Object.fromEntries(names.map((name) => [name, promisify(store[name].bind(store))]));
}

function session(user, hours) {
  return { user, cookie: { expires: hours && new Date(Date.now() + hours * HOUR_MS) } };
}

test("sessions expire with their cookies, and are listed and cleared", async (t) => {
  const { cluster, kv } = inMemory(t);
  const store = sessions(kv);
  await kv.put("other", "kept");
  await store.set("a", session("ada", 1));
  await store.set("b", session("bob", null));
  await store.set("c", session("cy", 1));
  await store.set("c", session("cy", -1));
  assert.deepEqual(
    (await store.all()).map(({ id, user }) => id + user),
    ["aada", "bbob"],
  );
  cluster.advance(2 * HOUR_MS);
  assert.deepEqual([await store.get("a"), await store.length()], [null, 1]);
  await store.clear();
  assert.deepEqual([await store.length(), (await kv.get("other")).text], [0, "kept"]);
  await kv.close();
  await assert.rejects(store.get("a"), { kind: "Closed" });
});

test("touch extends the stored session, and never shortens it", async (t) => {
  const { cluster, kv } = inMemory(t);
  const store = sessions(kv, { touchAfterMs: HOUR_MS });
  await store.set("a", session("new", 1));
  const { version } = await kv.get("session/a");
  await store.touch("a", session("old", 1.5));
  assert.equal((await kv.get("session/a")).version, version);
  await store.touch("a", session("old", 5));
  await store.touch("a", session("old", 1));
  cluster.advance(4 * HOUR_MS);
  assert.equal((await store.get("a")).user, "new");
  await store.destroy("a");
  await store.touch("a", session("old", 5));
  assert.equal(await store.get("a"), null);
});

test("touch loses against a change between its read and its write", async (t) => {
  const { kv } = inMemory(t);
  const store = sessions(kv);
  const { get } = Keyspace.prototype;
  const changes = [
    [() => store.destroy("a"), undefined],
    [() => store.set("a", session("new", 1)), "new"],
  ];
  for (const [change, user] of changes) {
    await store.set("a", session("old", 1));
    const read = t.mock.method(Keyspace.prototype, "get", async function (key) {
      const entry = await get.call(this, key);
      await change();
      return entry;
    });
    await store.touch("a", session("old", 5));
    read.mock.restore();
    assert.equal((await store.get("a"))?.user, user);
  }
});

/**
 * Passes a request through express-session, which gives it its session.
 * @param {import("express").RequestHandler} handler
 * @param {string} [cookie]
 */
async function begin(handler, cookie) {
  const request = Object.assign(new IncomingMessage(null), { url: "/", headers: { cookie } });
  const response = new ServerResponse(request);
  await promisify(handler)(request, response);
  const { session } = request;
  const save = () => promisify(session.save).call(session);
  const setCookie = () => response.writeHead(200).getHeader("set-cookie")[0].split(";")[0];
  return { session, save, setCookie };
}

test("a running request does not bring back a session that has ended", async (t) => {
  const { kv } = inMemory(t);
  const store = new SessionStore(kv);
  const handler = middleware({ store, secret: "s", resave: false, saveUninitialized: true });
  for (const end of [(id, done) => store.destroy(id, done), (_, done) => store.clear(done)]) {
    const login = await begin(handler);
    login.session.user = "ada";
    await login.save();
    const cookie = login.setCookie();
    const slow = await begin(handler, cookie);
    slow.session.visits = 1;
    await slow.save();
    const { user, visits } = (await begin(handler, cookie)).session;
    assert.deepEqual([user, visits], ["ada", 1]);
    await promisify(end)(login.session.id);
    await Promise.all([slow.save(), login.save()]);
    assert.equal((await begin(handler, cookie)).session.user, undefined);
  }
});

test("a save loses against a logout since its session was read, but not against a touch", async (t) => {
  const { kv } = inMemory(t);
  const store = sessions(kv);
  const changes = [
    [() => store.destroy("a"), undefined],
    [() => store.touch("a", session("old", 5)), "new"],
  ];
  for (const [change, user] of changes) {
    await store.set("a", session("old", 1));
    const loaded = Object.assign(await store.get("a"), { user: "new" });
    await change();
    await store.set("a", loaded);
    assert.equal((await store.get("a"))?.user, user);
  }
});

test("Keyv's namespaces are separate, and its entries expire", async (t) => {
  const { cluster, kv } = inMemory(t);
  const open = (namespace) => new Keyv({ store: new KeyvCoracle(kv), namespace });
  const [outer, inner] = [open("a"), open("a/b")];
  await outer.set("b/k", 1);
  await inner.set("k", 2);
  await inner.set("brief", 3, HOUR_MS);
  cluster.advance(2 * HOUR_MS);
  assert.deepEqual(await inner.get(["k", "brief"]), [2, undefined]);
  assert.deepEqual(await Array.fromAsync(outer.iterator()), [["b/k", 1]]);
  await Promise.all([outer.clear(), open(undefined).clear()]);
  assert.deepEqual([await outer.has("b/k"), await inner.has("k")], [false, true]);
  assert.deepEqual((await Promise.all([inner.delete("k"), inner.delete("k")])).sort(), [
    false,
    true,
  ]);
});

test("Keyv sets and deletes many entries, with a result for each", async (t) => {
  const { cluster, kv } = inMemory(t);
  const cache = new Keyv({ store: new KeyvCoracle(kv), namespace: "users" });
  const entries = [
    { key: "a", value: 1, ttl: HOUR_MS },
    { key: "brief", value: 2, ttl: HOUR_MS },
    { key: "a", value: 3 },
  ];
  assert.deepEqual(await cache.setMany(entries), [true, true, true]);
  cluster.advance(2 * HOUR_MS);
  assert.deepEqual(await cache.getMany(["a", "brief"]), [3, undefined]);
  assert.deepEqual(await cache.deleteMany(["brief", "a"]), [false, true]);
  assert.deepEqual(await cache.deleteMany(["brief", "a"]), [false, false]);
});

test("an expiry in the far future is stored, and one that is no date is refused", async (t) => {
  const { kv } = inMemory(t);
  const store = sessions(kv);
  await store.set("a", { user: "ada", cookie: { expires: new Date("9999-12-31") } });
  const broken = { user: "bob", cookie: { expires: new Date(NaN) } };
  await assert.rejects(store.set("a", broken), { kind: "InvalidArgument" });
  assert.equal((await store.get("a")).user, "ada");
  const cache = new Keyv({ store: new KeyvCoracle(kv) });
  await cache.set("k", 1, Number.MAX_SAFE_INTEGER);
  assert.equal(await cache.get("k"), 1);
});

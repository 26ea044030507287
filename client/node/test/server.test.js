// Tests TLS, tokens, regions and the README's examples on real nodes from $CORACLE_PROGRAM.
"use strict";

const assert = require("node:assert/strict");
const fs = require("node:fs");
const path = require("node:path");
const { test } = require("node:test");
const { stripVTControlCharacters } = require("node:util");
const { Client } = require("coracle-kv");
const { PACKAGE, realNode, runModule, startNode, until } = require("./support.js");

/** Runs examples as one program against a new node, and returns the lines of its output. */
async function runExamples(t, blocks) {
  const { directory, seeds, coracle } = await realNode(t, { secured: false });
  await coracle("cert new 127.0.0.1");
  await coracle("cert client checkout");
  // The example creates its secured clients without connecting them.
  fs.writeFileSync(path.join(directory, "ci.token"), "header.claims.signature");
  const source = ['const [app, secret] = [{ use() {} }, "secret"];', ...blocks].join("\n");
  const { stdout } = await runModule(directory, source.replaceAll("localhost:7400", seeds));
  return stripVTControlCharacters(stdout).trim().split("\n");
}

test("the README's examples run", async (t) => {
  const readme = fs.readFileSync(path.join(PACKAGE, "README.md"), "utf8");
  const blocks = [...readme.matchAll(/^```js\n([^]*?)^```/gm)].map((match) => match[1]);
  assert.deepEqual(await runExamples(t, blocks), [
    "{ name: 'Ada' }",
    "true 1",
    'user/42 {"name":"Ada"}',
    "true 1",
    "[ 'general', 'msg', 3 ] null",
    "2 true null",
    "host-1",
    "order/1 null",
    "tea",
    "link/b",
    "link/c",
    "Aborted not_applied",
    "{ name: 'Ada' }",
    "1",
    "null",
  ]);
});

test("a secured node accepts certificates and tokens within their grants", async (t) => {
  const { directory, seeds, coracle } = await realNode(t, { secured: true });
  await coracle("cert client checkout");
  await coracle("access token new ci --out ci.token");
  await coracle("access grant read,write default --to cert:checkout");
  await coracle("access grant read default --to token:ci");
  const file = (name) => path.join(directory, name);
  const content = (name) => fs.readFileSync(file(name), "utf8");
  const client = (options, address = seeds) => {
    const kv = new Client(address, { timeoutMs: 30_000, ...options });
    t.after(() => kv.close());
    return kv;
  };

  await client({ credentials: file("checkout.pem") }).put("a", "b");
  const byFile = client({ credentials: file("trust.pem"), tokenFile: file("ci.token") });
  const byContent = client(
    {
      credentialsPem: Buffer.from(content("trust.pem")),
      token: content("ci.token"),
      addressMap: { "127.0.0.1:1": seeds },
    },
    "127.0.0.1:1",
  );
  for (const kv of [byFile, byContent]) {
    assert.equal((await kv.get("a")).text, "b");
    await assert.rejects(kv.put("a", "c"), { kind: "NotAllowed", outcome: "not_applied" });
  }

  const anonymous = client({ credentials: file("trust.pem") });
  await assert.rejects(anonymous.connect(), { kind: "Unauthenticated" });
  await assert.rejects(client({}).connect(), { message: /TLS/ });
  const misnamed = client({ credentials: file("checkout.pem"), nodeName: "other.example" });
  await assert.rejects(misnamed.connect(), { message: /certificate/ });
  assert.throws(() => client({ token: content("ci.token") }), { kind: "InvalidArgument" });
  assert.throws(() => client({ credentials: file("none.pem") }), { message: /none\.pem/ });
});

test("a client reads from the replica in its region", async (t) => {
  const [regions, reads, nodes] = [["fra", "ams", "lon"], 20, []];
  for (const region of regions) {
    const join = nodes.map(({ peer }) => `--join=${peer}`).slice(0, 1);
    // On a busy machine, `init` measures a longer round trip than the default allows.
    const flags = [`--region=${region}`, `--zone=${region}-a`, "--round-trip=200ms", ...join];
    nodes.push(await startNode(t, { flags }));
  }
  await nodes[0].coracle(`init --nodes 3 --shards 1 --regions ${regions} --voters 3`);
  for (const { http } of nodes) {
    await until("the node is ready", async () => (await fetch(`http://${http}/readyz`)).ok);
  }
  const readsServed = async ({ http }) => {
    const metrics = await (await fetch(`http://${http}/metrics`)).text();
    return Number(/^coracle_reads_total\{served="any"\} (\d+)$/m.exec(metrics)?.[1] ?? 0);
  };

  // A busy machine must not make the client try a second replica.
  const patient = { timeoutMs: 60_000, attemptTimeoutMs: 60_000, connectTimeoutMs: 60_000 };
  for (const region of regions) {
    const before = await Promise.all(nodes.map(readsServed));
    const kv = new Client(nodes[0].seeds, { region, hedgeReads: false, ...patient });
    t.after(() => kv.close());
    for (let read = 0; read < reads; read++) {
      assert.equal(await kv.get("absent", { consistency: "any" }), null);
    }
    const served = (await Promise.all(nodes.map(readsServed))).map((now, i) => now - before[i]);
    const expected = regions.map((each) => (each === region ? reads : 0));
    assert.deepEqual(served, expected);
  }
});

// Breaks a real demo with the page's buttons. The tests share it, and run in order.

import assert from "node:assert/strict";
import { after, afterEach, before, test } from "node:test";

import { Home } from "./program.js";
import { launch, open, shows, until, VIEWS, visit } from "./tab.js";

/** @import { Reads } from "../web/views.js" */

const home = new Home();
const browser = await launch();
/** @type {import("playwright-core").Page} */
let page;
/** @type {string[]} */
let faults = [];

before(async () => {
  const link = await home.start("demo --nodes 3 --load 100 --no-open --plain");
  ({ page, faults } = await open(browser, link));
});
afterEach(() => assert.deepEqual(faults, []));
after(() => Promise.all([browser.close(), home.end()]));

/** @param {string} name */
const press = (name) => page.getByRole("button", { name, exact: true }).click();

/** @param {string} command */
const json = async (command) => JSON.parse(await home.run(`${command} -o json`));

/** @param {number} node */
async function restore(node) {
  await press(`Restore n${node}`);
  await shows(page, ".victims", new RegExp(`n${node} zone \\w+ Running`));
  await shows(page, ".top", /3 of 3 nodes answer/);
}

/**
 * Waits for the page's verdict on a fault. A failure has the cluster's state.
 * @param {string} kind
 */
function verdict(kind) {
  const words = "(Writes resumed after [\\d.]+ s|It led no shard)\\. [1-9][\\d,]* keys read back";
  const pattern = new RegExp(`n(\\d) was ${kind}.* ${words}, 0 acknowledged writes lost`);
  return shows(page, ".failover", pattern).catch(async (error) => {
    const commands = ["doctor", "shard ls", "top nodes"];
    const printed = commands.map((it) =>
      home.run(it).catch(({ stdout, stderr }) => stdout + stderr),
    );
    throw new Error([error.message, ...(await Promise.all(printed))].join("\n"));
  });
}

test("every view draws real answers", async () => {
  await shows(page, ".centre", /[1-9][\d,]* writes acknowledged 0 lost/);
  assert.equal(new URL(page.url()).hash, "#/overview", "the secret has left the address");
  for (const address of [
    ...VIEWS,
    "nodes?node=1",
    "shards?shard=1",
    "overview?runbook=node_down",
  ]) {
    await visit(page, address);
    await until(`no failure in ${address}`, async () => !(await page.locator(".failure").count()));
    assert.doesNotMatch(
      await page.locator("body").innerText(),
      /undefined|NaN|null|\[object/,
      address,
    );
  }
  await shows(page, "aside", /Cause: The node is stopped or unreachable/);
  await visit(page, "feed");
  await shows(page, "main", /There is no queue/);
  await home.run("queue create mail");
  await home.run("queue push mail hello");
  await shows(page, "[aria-label=Queues]", /mail 1 0 0/);
});

test("the figures are those of the commands", async () => {
  await visit(page, "shards");
  // A leader may change between the two readings.
  await until("the same shards", async () => {
    /** @type {Reads["ShardList"]} */
    const { items } = await json("shard ls");
    const wanted = items.map((it) =>
      [it.id || "meta", `n${it.leader}`, it.voters.map((id) => `n${id}`).join("")].join(),
    );
    const rows = (await page.locator("tbody tr[aria-rowindex]").allInnerTexts()).map((it) =>
      it.split("\t"),
    );
    const found = rows.map((cells) => [0, 3, 4].map((at) => cells[at].trim()).join());
    return found.sort().join() === wanted.sort().join();
  });
  await shows(page, "tbody td:last-child", /^([\d.]+ m?s ?){7}$/);
  await visit(page, "nodes");
  await until("the same nodes", async () => {
    /** @type {Reads["NodeList"]} */
    const { items } = await json("node ls");
    const cards = (await page.locator(".node").allInnerTexts()).map((it) =>
      it.replace(/\s+/g, " "),
    );
    return items.every(({ id, address, version, leaders, replicas }) =>
      cards.some(
        (it) =>
          it.startsWith(`n${id} Up ${address} · ${version}`) &&
          it.includes(`Leaders ${leaders} of ${replicas} `),
      ),
    );
  });
});

test("a killed leader loses no write, and a second click kills no other", async () => {
  await visit(page, "overview");
  const kill = page.getByRole("button", { name: "Kill the busiest leader" });
  await kill.dblclick({ delay: 100 });
  const node = Number((await verdict("killed"))?.[1]);
  assert.equal(await kill.getAttribute("aria-disabled"), "true");
  // Another tab may not have seen the first death yet.
  const status = await page.evaluate(async () => {
    const headers = { authorization: `Bearer ${localStorage.getItem("coracle-secret")}` };
    return (await fetch("api/demo/kill", { method: "POST", headers })).status;
  });
  assert.equal(status, 400);
  await shows(page, ".top", /2 of 3 nodes answer/);
  await shows(page, ".findings", new RegExp(`Node down n${node}`));
  await visit(page, "nodes");
  await shows(page, ".node.warning", new RegExp(`n${node} Down .* last heard [\\d.]+ \\w+ ago`));
  // The leaders that took over have never heard the node.
  await visit(page, "shards");
  await shows(page, "tbody td:last-child", /–/);
  await visit(page, "overview");
  await restore(node);
});

test("an isolated node loses no write, and counts as neither voter nor leader", async () => {
  await press("Isolate n2");
  await verdict("isolated");
  await visit(page, "shards");
  await shows(page, "tbody td.state", /^(2 of 3 live ?){7}$/);
  await visit(page, "nodes");
  await shows(page, ".node", /n2 Cut off \S+ · \S+ · up [^L]* Leaders 0 of 7/);
  await visit(page, "shards?shard=1");
  await shows(page, "aside", /n2 voter Cut off/);
  await shows(page, ".top", /Node down: n2/);
  await visit(page, "overview");
  // By then the node has twice failed to read the subscriptions, of which there is none.
  await shows(page, ".findings", /last heard ([2-5]\d s|\d+ m)/);
  await restore(2);
  await until("the node's return", async () => {
    const text = await page.locator(".overview").innerText();
    assert.doesNotMatch(text, /Subscription not held/);
    return !/Node down\s+n2/.test(text);
  });
});

test("without a quorum the page draws, and old answers show their age", async () => {
  await visit(page, "backups");
  await shows(page, "main", /has no backup/);
  await visit(page, "overview");
  await press("Pause n1");
  await shows(page, ".victims", /n1 zone \w+ Paused/);
  await press("Pause n3");
  await shows(page, ".figures", /\b6 unavailable/);
  await visit(page, "backups");
  await shows(page, ".age", /Read .* ago.*See the findings/);
  await page.goto(page.url().replace("backups", "shards"));
  await page.reload();
  await shows(page, "tbody", /meta No quorum/);
  assert.doesNotMatch(await page.locator("tbody").innerText(), /\b0 B\b/, "unknown is not zero");
  await visit(page, "overview");
  await shows(page, ".top .badge.critical", /^Quorum lost$/);
  await shows(page, ".finding.critical:first-child > details > summary", /^Quorum lost Cause: /);
  await shows(page, ".verdict.critical", /^Writes have stopped on 6 shards/);
  await press("Restore n1");
  await restore(3);
  await verdict("paused");
});

test("a hot key shows in the load", async () => {
  await press("Make a key hot");
  await visit(page, "load");
  await shows(page, "[aria-label='Hot keys']", /\bhot default/);
  await page.locator("heat-map canvas").waitFor();
  await visit(page, "overview");
  await press("Cool the hot key");
  await shows(page, ".timeline", /took over from n\d/);
});

test("keys deleted behind the load's back count as lost", async () => {
  // A writer may overwrite a deleted key before it reads it, so one deletion may not show.
  await until("a loss", async () => {
    const keys = await home.run("scan --prefix load/ --keys-only --limit 4 --no-headers");
    await Promise.all(keys.match(/load\/\S+/g)?.map((key) => home.run("delete", key)) ?? []);
    return /[1-9][\d,]* lost/.test(await page.locator(".centre").innerText());
  });
});

test("a finished split names its new shard", async () => {
  await home.run("shard split 1 --wait");
  await visit(page, "operations");
  await shows(page, "[aria-label='Finished operations']", /Split shard 1, with the new shard \d/);
});

test("a node can be added", async () => {
  await visit(page, "overview");
  await press("Add a node");
  await shows(page, ".top", /4 of 4 nodes answer/);
});

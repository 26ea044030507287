// Checks the page against generated answers: access, layout, the keyboard, and large clusters.

import assert from "node:assert/strict";
import { after, test } from "node:test";

import axe from "axe-core";

import { addRing } from "./answers.js";
import { serve } from "./generated.js";
import { frames, launch, open, shows, until, VIEWS, visit } from "./tab.js";

/** @import { TestContext } from "node:test" */
/** @import { BrowserContextOptions, Page } from "playwright-core" */
/** @import { Finding } from "../web/views.js" */

const browser = await launch();
after(() => browser.close());

const SMALL = { nodes: 5, shards: 16 };

/**
 * Opens the page on a server, and closes both after the test.
 * @param {TestContext} context @param {Awaited<ReturnType<typeof serve>>} server
 * @param {BrowserContextOptions} [options]
 */
async function tab(context, server, options) {
  const { page, faults } = await open(browser, server.link, options);
  context.after(async () => {
    await page.close();
    server.close();
    assert.deepEqual(faults, []);
  });
  return page;
}

/** Returns what axe-core objects to, and what sticks out of its box. @param {Page} page */
function flaws(page) {
  return page.evaluate(async () => {
    const { run } = /** @type {typeof axe} */ (Reflect.get(window, "axe"));
    const { violations } = await run({ preload: false, resultTypes: ["violations"] });
    const boxes = document.querySelectorAll(
      "html, .top, aside, .card, .table, .figures > *, td, button",
    );
    const cut = [...boxes].filter((it) => it.scrollWidth > it.clientWidth + 1);
    return [
      ...violations.map(({ id, nodes }) => `${id}: ${nodes[0].html} ${nodes[0].failureSummary}`),
      ...cut.map(
        (it) =>
          `too narrow: ${it.localName}.${it.className} ${it.textContent?.trim().slice(0, 40)}`,
      ),
    ];
  });
}

test("every view is accessible and fits, in both themes and at both widths", async (context) => {
  const world = { nodes: 6, shards: 8, down: [2, 3], regions: ["fra", "ams", "lon"], demo: true };
  const page = await tab(context, await serve(world));
  await page.evaluate(axe.source);
  const found = [];
  for (const [index, address] of [...VIEWS, "slow?node=1", "slow?shard=1"].entries()) {
    await page.setViewportSize({ width: 1440, height: 900 });
    await visit(page, address, true);
    // The theme changes only colours, so each view needs each theme and each width once.
    for (const [at, width] of [1440, 360].entries()) {
      const colorScheme = (index + at) % 2 ? "dark" : "light";
      await page.emulateMedia({ colorScheme });
      await page.setViewportSize({ width, height: 900 });
      await frames(page);
      found.push(...(await flaws(page)).map((it) => `${address}, ${colorScheme}, ${width}: ${it}`));
    }
  }
  assert.deepEqual(found, []);
});

test("only an encrypted node's card and panel name a key", async (context) => {
  const page = await tab(context, await serve(SMALL));
  await visit(page, "nodes");
  await shows(page, ".card.node", /^n1 .* Encrypted with key 1bc5d0556e6ca6e0 .*n2 /);
  assert.equal(await page.getByText("Encrypted with key").count(), 1);
  await visit(page, "nodes?node=1");
  await shows(page, "aside", /Storage key 1bc5d0556e6ca6e0/);
  await visit(page, "nodes?node=2");
  await shows(page, "aside", /Storage key none/);
});

test("the keyboard reaches views, nodes and shards, and freezes updates", async (context) => {
  const server = await serve(SMALL);
  const page = await tab(context, server, { reducedMotion: "no-preference" });
  await page.locator("shard-ring").focus();
  server.documents.ShardList.items[1].leader = 4;
  for (const [key, shard] of [
    ["ArrowRight", 1],
    ["ArrowRight", 2],
    ["ArrowLeft", 1],
    ["ArrowLeft", 16],
  ]) {
    await page.keyboard.press(String(key));
    await shows(page, "#selected", new RegExp(`^Shard ${shard}$`));
  }
  await page.keyboard.press("2");
  await shows(page, "h1, aside", /^Nodes$/);
  await page.keyboard.type("/n3\n");
  await shows(page, "#selected", /Node n3/);
  await page.keyboard.press("Escape");
  await shows(page, "h1, aside", /^Nodes$/);
  await page.keyboard.press("Space");
  server.documents.NodeList.items[0].answers = false;
  await shows(page, ".top", /5 of 5 nodes answered [2-9][\d.]* s ago/);
  await page.keyboard.press("Space");
  await shows(page, ".top", /4 of 5 nodes answer/);
});

test("a refresh keeps the focus and the order of rows", async (context) => {
  const server = await serve(SMALL);
  const page = await tab(context, server);
  await visit(page, "shards");
  await page.getByRole("button", { name: "Keys/s" }).click();
  await frames(page);
  const ids = page.locator("tbody td:first-child a");
  const before = await ids.allInnerTexts();
  await ids.nth(3).focus();
  for (const shard of server.documents.ShardList.items)
    Object.assign(shard, { readsPerSecond: 7000 + shard.id, writesPerSecond: 0 });
  await shows(page, "tbody", /7,016/);
  assert.deepEqual(await ids.allInnerTexts(), before);
  assert.equal(await page.locator(":focus").innerText(), before[3]);
});

test("the heat map zooms and filters; costly and refused reads rest", async (context) => {
  const server = await serve(SMALL);
  server.statuses.Diagnosis = 403;
  const page = await tab(context, server);
  await visit(page, "load");
  const map = page.locator("heat-map");
  await map.dragTo(map, { sourcePosition: { x: 800, y: 50 }, targetPosition: { x: 1000, y: 50 } });
  await map.click({ position: { x: 500, y: 245 } });
  await shows(
    page,
    "main",
    /zoom out.*Hot keys of shard 12 .*cart\/8812 shop 12 on n1 [^/]* Slow requests/,
  );
  await visit(page, "feed");
  await visit(page, "operations");
  const times = (/** @type {string} */ kind) => server.asked.filter((it) => it === kind).length;
  await until("further polls", () => times("OperationList") > 2);
  assert.deepEqual(["Diagnosis", "QueueList", "RebalancePlan"].map(times), [1, 0, 0]);
});

test("round trips, restorable times, a standby's lag and locks show their figures", async (context) => {
  const server = await serve({ nodes: 3, shards: 4, regions: ["fra", "ams", "lon"] });
  const { BackupList, ClusterStatus, Standby } = server.documents;
  const [main, offsite] = BackupList.items;
  assert.ok(main.deltas && offsite.complete?.job);
  main.deltas.restorableMs = Date.parse("2024-05-06T07:08:09Z");
  offsite.complete.job.version = String(BigInt(Date.parse("2024-05-05T01:02:03Z")) << 16n);
  Standby.appliedAt = "2024-05-06T07:08:01Z";
  Object.assign(ClusterStatus, { role: "standby" });
  // The way back differs, so that swapped rows and columns would show.
  ClusterStatus.regions[1].links[0].roundTripMs = 31;
  const page = await tab(context, server);
  const row = (/** @type {number} */ at) => `[aria-label=Regions] tbody tr:nth-child(${at})`;
  await shows(page, "[aria-label=Regions] thead", /to fra Round trip to ams Round trip to lon/);
  await shows(page, row(1), /^\s*fra home .* – 9\.3 ms · 1 MiB\/s 14 ms · 1 MiB\/s\s*$/);
  await shows(page, row(2), /^\s*ams .* 31 ms · 2 MiB\/s – 18 ms · 2 MiB\/s\s*$/);
  await shows(page, row(3), /^\s*lon .* 14 ms · 3 MiB\/s 18 ms · 3 MiB\/s –\s*$/);
  await shows(page, ".figures", /Standby 2\.4 s behind its primary/);
  await visit(page, "backups");
  await shows(page, "main", /Behind its primary 2\.4 s Applied up to \d+ d ago 2024-05-06 07:08:01/);
  await shows(page, "main", /main Running \S+ Restorable to \d+ d ago 2024-05-06 07:08:09 UTC/);
  await shows(page, "main", /offsite Failed \S+ Restorable to \d+ d ago 2024-05-05 01:02:03 UTC/);
  await shows(page, "h1, h2", /^Backups Standby What can be restored$/);
  await visit(page, "nodes?node=2");
  await shows(page, ".node[aria-current]", /^n2 .* Locked entities: 7$/);
  await shows(page, "aside", /Locked entities 7 /);
});

/** @type {Finding} */
const STARVED = {
  problem: "cpu_starved", severity: "warning", subject: "n2", shards: [], consequences: [],
  evidence: "its timers were overdue 65 % of the time", command: "", advice: "",
};

test("a node that answers shows its findings, on a card and on a tile", async (context) => {
  for (const [nodes, selector, pattern] of /** @type {const} */ ([
    [3, ".node.warning", /^n2 Up .* CPU starved Leaders (?!.* Up )/],
    [13, ".tile.warning", /^n2 CPU starved$/],
  ])) {
    const server = await serve({ nodes, shards: 6 });
    server.documents.Diagnosis.findings = [STARVED, { ...STARVED, subject: "n3", severity: "info" }];
    const page = await tab(context, server);
    await visit(page, "nodes");
    await shows(page, selector, pattern);
    await shows(page, "main .note", /replicas of the 6 shards and the meta group/);
  }
});

test("no view shows a state as better than the findings do", async (context) => {
  const server = await serve(SMALL);
  /** @type {(problem: string, evidence: string, more?: Partial<Finding>) => Finding} */
  const found = (problem, evidence, more) => ({
    ...STARVED, subject: "", problem, evidence, ...more,
  });
  const down = found("node_down", "does not answer", { subject: "n4", shards: [1] });
  const { Diagnosis, BackupList } = server.documents;
  BackupList.items[0].state = "ok";
  Diagnosis.findings = [
    found("subscription_stalled", "subscription mailer of keyspace orders does not advance"),
    found("dead_tasks", "queue thumbnails has dead tasks: 2"),
    found("dead_tasks", "queue emails of ring us has dead tasks: 2"),
    found("backup_unverified", "backup main has passed no verification for 15 d"),
    found("operation_stuck", "operation 41 began 20 min ago"),
    down,
  ];
  const page = await tab(context, server);
  await shows(page, ".top .badge.warning", /^Node down: n4, and 5 more$/);
  await visit(page, "feed", true);
  await shows(page, "main", /mailer Subscription stalled orders .* search-index Late orders/);
  await shows(page, "[aria-label=Queues]", /emails 12 .* thumbnails Dead tasks 0/);
  await page.getByRole("link", { name: "Subscription stalled" }).click();
  await shows(page, "#selected", /Subscription stalled/);
  await visit(page, "backups");
  await shows(page, "main", /main Backup unverified s3:/);
  await visit(page, "operations");
  await shows(page, "main", /Rebalance Running Operation stuck Operation 41/);
  await visit(page, "nodes?node=4");
  await shows(page, "aside header", /^Node n4 Cut off/);
  down.consequences = [found("writes_refused", "", { severity: "critical", shards: [2] })];
  await visit(page, "shards");
  await shows(page, "tbody td.state", /^No writes Degraded Healthy/);
  await shows(page, ".top .badge.critical", /^Writes refused, and 5 more$/);
});

test("dead tasks and a plan follow the cluster", async (context) => {
  const server = await serve(SMALL);
  const task = { id: "1", attempts: 1, createdMs: 0, body: { utf8: "cat.png" } };
  const DeadTaskList = { items: Array(101).fill(task) };
  Object.assign(server.documents, { DeadTaskList });
  const page = await tab(context, server);
  await visit(page, "feed", true);
  await page.getByRole("button", { name: "Show the dead ones of thumbnails" }).click();
  await shows(page, "main", /These are the first 100.* queue dead thumbnails --limit/);
  DeadTaskList.items = [];
  await shows(page, "main", /There is no dead task/);
  await visit(page, "operations", true);
  await shows(page, "main", /rebalance apply plan\.json/);
  server.documents.ClusterStatus.mapEpoch++;
  await shows(page, "main", /has changed since this plan(?!.*plan\.json)/);
  await visit(page, "nodes?node=99");
  await shows(page, "aside", /has no such node/);
  await page.setViewportSize({ width: 360, height: 900 });
  await visit(page, "shards");
  await shows(page, "tbody", /meta Healthy n\d/);
});

test("the keys follow the field, outlast a reload, and turn page by page", async (context) => {
  const server = await serve(SMALL);
  const page = await tab(context, server);
  await visit(page, "keys");
  const next = page.getByRole("button", { name: "Next" });
  assert.equal(await next.getAttribute("aria-disabled"), "true", "exactly 100 keys are one page");
  server.documents.EntryList.items.push({ key: { utf8: "z" }, version: "1" });
  await page.getByLabel("Prefix").fill("or");
  const watched = page.waitForRequest(/watch\?.*prefix=6f72/);
  await page.getByRole("button", { name: "Watch" }).click();
  await watched;
  await page.reload();
  await shows(page, ".key-list", /order\/1099$/);
  assert.equal(await page.getByLabel("Prefix").inputValue(), "or");
  const turned = page.waitForRequest(/EntryList\?.*start=7a$/);
  await next.evaluate((/** @type {HTMLElement} */ it) => (it.click(), it.click()));
  await turned;
  await shows(page, ".keys", /Page 2/);
});

test("a keyspace shows its indexes as text, and which one is filling or stuck", async (context) => {
  const server = await serve(SMALL);
  server.documents.IndexList.items[0].fields = ["$.<b>total</b>"];
  const page = await tab(context, server);
  await visit(page, "keys");
  const table = "table[aria-label=Indexes]";
  await shows(page, table, /by-total \$\.<b>total<\/b> all Filled .* Filling 3 of 8 shards/);
  const evidence = "index members of keyspace default refuses queries";
  const stuck = { ...STARVED, problem: "index_stuck", subject: "", evidence };
  server.documents.Diagnosis.findings = [stuck];
  await shows(page, table, /Filled .* Index stuck/);
});

test("the commands in findings and in a backup's warnings are code", async (context) => {
  const server = await serve(SMALL);
  const advice =
    "remove what coracle backup status shows; see `coracle node ls` and coracle top keys, " +
    "or /opt/coracle first. Run coracle recover --lost n1,n2 --dry-run. " +
    "Run coracle queue retry mail --all; see coracle operation watch 7, then <b>wait</b>";
  server.documents.Diagnosis.findings = [{ ...STARVED, advice }];
  server.documents.BackupList.items[0].pruneError = "if it was removed: coracle backup now main";
  const page = await tab(context, server);
  await shows(page, ".finding", /status shows; see coracle node ls and .*, then <b>wait<\/b>/);
  assert.deepEqual(await page.locator(".finding code").allInnerTexts(), [
    "coracle backup status",
    "coracle node ls",
    "coracle top keys",
    "coracle recover --lost n1,n2 --dry-run",
    "coracle queue retry mail --all",
    "coracle operation watch 7",
  ]);
  await visit(page, "backups");
  await shows(page, ".badge code", /^coracle backup now main$/);
});

test("the overview names a refused caller and the limits", async (context) => {
  const server = await serve(SMALL);
  const page = await tab(context, server);
  await shows(page, "main", /No problems found .* shards\. Traffic/);
  const refuser = setInterval(() => server.documents.Usage.items[0].refused++, 100);
  context.after(() => clearInterval(refuser));
  await shows(page, "main", /refuse requests from cert:analytics .* import .* coracle limit set/);
  await page.evaluate(axe.source);
  assert.deepEqual(await flaws(page), []);
});

test("the heat map has no seams on a scaled screen", async (context) => {
  const page = await tab(context, await serve(SMALL), { deviceScaleFactor: 1.5 });
  await visit(page, "load");
  const opacities = await page.locator("heat-map canvas").evaluate((it) => {
    const canvas = /** @type {HTMLCanvasElement} */ (it);
    const row = canvas.getContext("2d")?.getImageData(100, 100, canvas.width - 110, 1).data ?? [];
    return [...new Set([...row].filter((_, at) => at % 4 === 3))];
  });
  assert.deepEqual(opacities, [255]);
});

test("a leader without a quorum does not count as available", async (context) => {
  const server = await serve({ nodes: 3, shards: 4, down: [2, 3] });
  for (const shard of server.documents.ShardList.items) shard.leader = 1;
  await shows(await tab(context, server), ".centre", /^0 of 4 shards are available/);
});

test("100 nodes and 4,096 shards draw within 2 s, without a quorum", async (context) => {
  const server = await serve({ nodes: 100, shards: 4096, down: [1, 2] });
  Object.assign(server.statuses, { ClusterStatus: 202, Diagnosis: 202 });
  const page = await tab(context, server);
  // The processor time of the page's thread, because other work on the machine stretches the clock.
  const session = await page.context().newCDPSession(page);
  await session.send("Performance.enable", { timeDomain: "threadTicks" });
  await page.reload();
  await page.locator("shard-ring canvas").waitFor();
  const clockMs = await page.evaluate(() => performance.now());
  const { metrics } = await session.send("Performance.getMetrics");
  const seconds = metrics.find((it) => it.name === "TaskDuration")?.value ?? Infinity;
  context.diagnostic(
    `drawn in ${seconds.toFixed(2)} s of processor time, ${Math.round(clockMs)} ms in all`,
  );
  assert.ok(seconds < 2, `${seconds} s`);
  await shows(page, ".top", /98 of 100 nodes answer/);
  await visit(page, "nodes");
  assert.equal(await page.locator(".tile").count(), 100);
  await visit(page, "shards");
  await shows(page, "tbody", /^\s*meta No quorum/);
  await page.locator(".shards").evaluate((it) => it.scrollTo(0, it.scrollHeight));
  await shows(page, "tbody", /4096 Healthy/);
  assert.ok((await page.locator("tbody tr").count()) < 60, "only visible rows exist");
});

test("several rings each get a picture, a column and their own queues", async (context) => {
  const server = await serve({ nodes: 5, shards: 4 });
  addRing(server.documents);
  const page = await tab(context, server);
  await page.evaluate(axe.source);
  await visit(page, "overview", true);
  await page.getByLabel("The ring us: 4 of 4 shards are available").waitFor();
  assert.deepEqual(await flaws(page), []);
  await visit(page, "shards", true);
  assert.equal(await page.getByRole("cell", { name: "us", exact: true }).count(), 4);
  assert.deepEqual(await flaws(page), []);
  await visit(page, "feed", true);
  const answered = page.waitForResponse(/SubscriptionList.*users-us/);
  await page.getByRole("button", { name: "Ring us" }).click();
  await answered;
});

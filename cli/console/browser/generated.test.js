// Checks the page against generated answers: access, layout, the keyboard, and large clusters.

import assert from "node:assert/strict";
import { after, test } from "node:test";

import axe from "axe-core";

import { serve } from "./generated.js";
import { frames, launch, open, shows, until, VIEWS, visit } from "./tab.js";

/** @import { TestContext } from "node:test" */
/** @import { BrowserContextOptions, Page } from "playwright-core" */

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

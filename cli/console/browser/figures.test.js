// Checks against generated answers that each figure has one meaning, a unit and a window.

import assert from "node:assert/strict";
import { after, test } from "node:test";

import { serve } from "./generated.js";
import { frames, launch, open, shows, until, visit } from "./tab.js";

/** @import { TestContext } from "node:test" */
/** @import { Page } from "playwright-core" */
/** @import { World } from "./answers.js" */

const browser = await launch();
after(() => browser.close());

const HEALTHY = { nodes: 5, shards: 16 };
const HURT = { ...HEALTHY, down: [3] };
const PERIOD = String.raw`10 s to \d\d:\d\d:\d\d`;

/**
 * Opens the page on a world whose documents `change` has edited, and closes it after the test.
 * @param {TestContext} context @param {World} world
 * @param {(server: Awaited<ReturnType<typeof serve>>) => unknown} [change]
 */
async function tab(context, world, change) {
  const server = await serve(world);
  change?.(server);
  const { page, faults } = await open(browser, server.link);
  context.after(async () => {
    await page.close();
    server.close();
    assert.deepEqual(faults, []);
  });
  return page;
}

/** @param {Page} page @param {string} name */
const press = (page, name) => page.getByRole("button", { name, exact: true }).click();

/**
 * Returns the red, green, blue and opacity of a canvas's pixels, by row.
 * @param {Page} page @param {string} selector
 */
function pixels(page, selector) {
  const read = (/** @type {HTMLCanvasElement} */ canvas) => {
    const { width, height } = canvas;
    const image = canvas.getContext("2d")?.getImageData(0, 0, width, height);
    return { width, all: [...(image?.data ?? [])] };
  };
  /** @template T @param {T[]} all @param {number} size */
  const chunks = (all, size) =>
    Array.from({ length: all.length / size }, (_, at) => all.slice(at * size, (at + 1) * size));
  const found = page.locator(selector).first().evaluate(read);
  return found.then(({ width, all }) => chunks(chunks(all, 4), width));
}

test("tiles, cards and charts show the same sample, and name its window", async (context) => {
  const page = await tab(context, HEALTHY, ({ documents: { History } }) => {
    History.cluster.readP99Us[359] = 3600;
    History.cluster.readP50Us[359] = 248;
    History.nodes[1].readP99Us[359] = 7100;
  });
  await shows(page, ".figures", new RegExp(`Read p99 3.6 ms ${PERIOD} .* Data on all replicas`));
  await shows(page, ".overview", /Read p99 3\.6 ms .* Each point covers 10 s/);
  await press(page, "Each node");
  await shows(page, ".overview", /Read p99 7\.1 ms highest: n2 .* n1 n2 n3 n4 n5/);
  await press(page, "Cluster");
  await press(page, "Median");
  await shows(page, ".charts", /Read median 248 µs/);
  await press(page, "p99");
  await press(page, "10 min");
  await page.getByText("Show as a table").click();
  await until("60 samples", async () => (await page.locator("tbody tr").count()) === 60);
  await visit(page, "nodes?node=2");
  await shows(page, ".node[aria-current]", /Read p99 7\.1 ms .* Disk used \d+ of 500 GiB/);
  await shows(page, "main .note", new RegExp(`cover the ${PERIOD}`));
  await shows(page, "aside", /Weight 0\.5 .* Read p99 7\.1 ms/);
});

test("a dead node has one word, one colour, and the time it was last heard", async (context) => {
  const page = await tab(context, HURT, ({ documents }) => {
    Object.assign(documents.Console.nodes[2], { state: "pending" });
  });
  await shows(page, ".figures b.warning", /^no node$/);
  await shows(page, ".figures", /Data on all replicas [\d.]+ GiB without n3/);
  for (const address of ["overview", "shards?shard=1", "nodes"]) {
    await visit(page, address);
    assert.doesNotMatch(await page.locator("body").innerText(), /silent/i, address);
    assert.equal(await page.locator(".critical").count(), 0, address);
  }
  await shows(page, ".node.warning", /^n3 Down .* last heard 48 s ago Leaders – Requests\/s – /);
});

test("table and panel give the same lag, and none of an unheard replica", async (context) => {
  const page = await tab(context, HURT);
  await visit(page, "shards");
  const row = (/** @type {number} */ id) => `.shards tr:has(a[href$="shard=${id}"])`;
  await shows(page, row(2), / 4 ms\s*$/);
  await shows(page, row(3), / 48 s\s*$/);
  await shows(page, row(1), / –\s*$/);
  await visit(page, "shards?shard=3");
  await shows(page, "aside", /Lag 48 s Size is .* 9,120 48 s/);
  await visit(page, "shards?shard=1");
  await shows(page, "aside", /Lag – .* n3 voter Down – – n4 voter Following 1 2 ms/);
});

test("a sum that lacks a node is dashed, and a problem's band has no edge", async (context) => {
  const page = await tab(context, HEALTHY, ({ documents: { History } }) => {
    History.cluster.requestsPerSecond.fill(40);
    History.cluster.nodesReporting.fill(5).fill(4, 180);
  });
  await shows(page, ".below", /Lacks a node's samples/);
  await frames(page);
  const rows = await pixels(page, "time-chart canvas");
  /** How much of the columns between two shares of the width the line covers. */
  const covered = (/** @type {number} */ from, /** @type {number} */ to) => {
    const columns = [...rows[0].keys()].slice(from * rows[0].length, to * rows[0].length);
    const isLine = (/** @type {number[]} */ [red, , , opacity]) => red < 40 && opacity > 150;
    const drawn = columns.filter((x) => rows.slice(0, 40).some((row) => isLine(row[x])));
    return drawn.length / columns.length;
  };
  assert.equal(covered(0.25, 0.45), 1);
  assert.ok(covered(0.6, 0.85) > 0.3 && covered(0.6, 0.85) < 0.8, String(covered(0.6, 0.85)));
  const amber = rows.flat().filter(([red, , blue]) => red > 200 && blue < 40);
  assert.ok(amber.length > 0 && amber.every(([, , , opacity]) => opacity < 100));
});

test("charts are on the first screen, and a phone begins with findings", async (context) => {
  for (const world of [HEALTHY, { nodes: 6, shards: 24, down: [2, 3], demo: true }]) {
    const page = await tab(context, world);
    const box = async (/** @type {string} */ selector) =>
      (await page.locator(selector).boundingBox()) ?? assert.fail(selector);
    await visit(page, "overview");
    const { y, height } = await box(".charts");
    assert.ok(y + height < 900, `the charts end at ${y + height}`);
    await page.setViewportSize({ width: 390, height: 844 });
    assert.ok((await box(".card:has(.findings, .all-well)")).y < (await box("shard-ring")).y);
    await visit(page, "shards");
    assert.equal(await page.locator(".key:visible, .chip:visible").count(), 0);
  }
});

test("the heat map numbers its rows, and follows the theme", async (context) => {
  const page = await tab(context, HEALTHY, ({ documents: { History } }) => {
    History.heat[180] = History.heat[235] = [];
  });
  await page.evaluate(() => {
    const { prototype } = CanvasRenderingContext2D;
    prototype.fillText = function (text) {
      this.canvas.dataset.texts = `${this.canvas.dataset.texts ?? ""} ${text} `;
    };
  });
  await visit(page, "load");
  const texts = (await page.locator("heat-map canvas").getAttribute("data-texts")) ?? "";
  for (let id = 1; id <= 16; id++) assert.ok(texts.includes(` ${id} `), `${id} in ${texts}`);
  const colour = (/** @type {number} */ column) =>
    page.locator("heat-map canvas").evaluate((/** @type {HTMLCanvasElement} */ it, at) => {
      const x = 44 + ((it.width - 44) * (at + 0.5)) / 360;
      return [...(it.getContext("2d")?.getImageData(x, 100, 1, 1).data ?? [])];
    }, column);
  await until("a light map", async () => (await colour(180))[1] > 220);
  assert.notDeepEqual(await colour(235), await colour(180), "a missing sample is not idle");
  await page.emulateMedia({ colorScheme: "dark" });
  await until("a dark map", async () => (await colour(180))[1] < 40);
});

test("few tasks are counted unasked", async (context) => {
  const page = await tab(context, HEALTHY, ({ documents }) => documents.EntryList.items.pop());
  await visit(page, "feed");
  await shows(page, "[aria-label=Queues]", /Tasks due .* emails 12 4,810 0/);
});

test("commands and runbooks name every endpoint", async (context) => {
  const page = await tab(context, HEALTHY, ({ documents }) => {
    documents.Console.flags = [["--endpoints", "a:1,b:2"], ["--credentials", "my $key.pem"]];
    documents.Runbook.text = "```sh\ncoracle status\ncoracle node gone NODE\n```\n";
  });
  const flags = String.raw`--endpoints a:1,b:2 --credentials 'my \$key.pem'`;
  await visit(page, "shards?shard=1");
  await shows(page, "aside code", new RegExp(`coracle shard show 1 ${flags}$`));
  await visit(page, "overview?runbook=node_down");
  await shows(page, "aside code", new RegExp(`^coracle status ${flags} .* gone NODE ${flags}$`));
});

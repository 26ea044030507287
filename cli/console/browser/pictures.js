// Makes the pictures of the manual from a real demo. With a folder, makes one of every view in every
// state instead, from generated answers.

import { execFileSync } from "node:child_process";
import { join } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";
import { fileURLToPath } from "node:url";

import { serve } from "./generated.js";
import { Home } from "./program.js";
import { launch, open, shows, VIEWS, visit } from "./tab.js";

/** @import { Page } from "playwright-core" */

const REGIONS = ["fra", "ams", "lon"];
const WORLDS = {
  healthy: { nodes: 5, shards: 16 },
  demo: { nodes: 5, shards: 16, down: [3], demo: true },
  broken: { nodes: 6, shards: 24, down: [2, 3], regions: REGIONS, demo: true },
  large: { nodes: 100, shards: 4096, down: [7], regions: REGIONS },
};

/** Time in which the nodes take enough samples for a chart. */
const HISTORY_MS = 60_000;

const [browser, home] = [await launch(), new Home()];

/**
 * Saves a picture of the manual, with a palette that keeps it small.
 * @param {Page} page @param {string} name
 */
async function save(page, name) {
  const path = fileURLToPath(new URL(`../../../docs/console/${name}.png`, import.meta.url));
  await page.screenshot({ path });
  execFileSync("pngquant", ["--force", "--strip", "--nofs", "--output", path, path]);
}

/** Breaks a real demo, and takes its pictures. */
async function manual() {
  const link = await home.start("demo --load 200 --no-open --plain");
  const { page } = await open(browser, link, { deviceScaleFactor: 1.5 });
  /** @param {string} name */
  const press = (name) => page.getByRole("button", { name, exact: true }).click();
  /** @param {number} height @param {"light" | "dark"} colorScheme @param {string} view */
  const show = async (height, colorScheme, view) => {
    await page.setViewportSize({ width: 1360, height });
    await page.emulateMedia({ colorScheme });
    await visit(page, view);
  };
  await show(1120, "dark", "overview");
  await sleep(HISTORY_MS);
  await press("Kill the busiest leader");
  const node = (await shows(page, ".failover", /n(\d) was killed.* 0 acknowledged writes lost/))?.[1];
  await shows(page, ".findings", /Node down/);
  await page.mouse.move(0, 0);
  await save(page, "demo");

  await press(`Restore n${node}`);
  await press("Make a key hot");
  await sleep(HISTORY_MS);
  await show(842, "light", "load");
  await shows(page, "[aria-label='Hot keys']", /\bhot default/);
  await save(page, "load");

  await visit(page, "overview");
  await press("Pause n2");
  await page.goto(await home.start("console --no-open --port 0"));
  await sleep(HISTORY_MS / 2);
  await show(990, "light", "overview");
  await shows(page, ".findings", /Node down/);
  await save(page, "overview");
}

/** @param {string} folder */
async function gallery(folder) {
  for (const [name, world] of Object.entries(WORLDS)) {
    const server = await serve(world);
    for (const colorScheme of /** @type {const} */ (["light", "dark"])) {
      for (const width of [360, 1440]) {
        const { page } = await open(browser, server.link, {
          colorScheme,
          viewport: { width, height: 900 },
        });
        for (const address of [...VIEWS, "nodes?node=1", "shards?shard=1"]) {
          await visit(page, address, true);
          const file = `${name}-${colorScheme}-${width}-${address.replace(/\W/g, "-")}.png`;
          await page.screenshot({ path: join(folder, file), fullPage: true });
        }
        await page.close();
      }
    }
    server.close();
  }
}

try {
  if (process.argv[2]) await gallery(process.argv[2]);
  else await manual();
} finally {
  await Promise.all([browser.close(), home.end()]);
}

// Makes the pictures of the manual. With a folder, makes one of every view in every state instead.

import { execFileSync } from "node:child_process";
import { join } from "node:path";
import { fileURLToPath } from "node:url";

import { serve } from "./generated.js";
import { launch, open, VIEWS, visit } from "./tab.js";

/** @import { Page } from "playwright-core" */

const REGIONS = ["fra", "ams", "lon"];
const WORLDS = {
  healthy: { nodes: 5, shards: 16 },
  demo: { nodes: 5, shards: 16, down: [3], demo: true },
  broken: { nodes: 6, shards: 24, down: [2, 3], regions: REGIONS, demo: true },
  large: { nodes: 100, shards: 4096, down: [7], regions: REGIONS },
};

const browser = await launch();

/**
 * Saves a picture of the manual, with a palette that keeps it small.
 * @param {Page} page @param {string} name
 */
async function save(page, name) {
  const path = fileURLToPath(new URL(`../../../docs/console/${name}.png`, import.meta.url));
  await page.screenshot({ path });
  execFileSync("pngquant", ["--force", "--strip", "--nofs", "--output", path, path]);
}

/** Generated answers make the same pictures on any machine. */
async function manual() {
  for (const [name, world, height] of /** @type {const} */ ([
    ["demo", WORLDS.demo, 880],
    ["overview", { ...WORLDS.broken, demo: false }, 1300],
    ["load", { nodes: 6, shards: 24 }, 842],
  ])) {
    const server = await serve(world);
    const viewport = { width: 1360, height };
    const colorScheme = name === "demo" ? "dark" : "light";
    const { page } = await open(browser, server.link, {
      viewport,
      colorScheme,
      deviceScaleFactor: 1.5,
    });
    await visit(page, name === "load" ? name : "overview");
    await save(page, name);
    await page.close();
    server.close();
  }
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
  await browser.close();
}

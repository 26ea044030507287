// Makes the pictures of the manual. With a folder, makes one of every view in every state instead.

import { execFileSync } from "node:child_process";
import { join } from "node:path";
import { fileURLToPath } from "node:url";

import { serve } from "./generated.js";
import { Home } from "./program.js";
import { frames, launch, open, shows, VIEWS, visit } from "./tab.js";

/** @import { Page } from "playwright-core" */

const REGIONS = ["fra", "ams", "lon"];
const WORLDS = {
  healthy: { nodes: 5, shards: 16 },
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
  await page.mouse.move(0, 0);
  await page.mouse.move(600, 20);
  await frames(page);
  await page.screenshot({ path });
  execFileSync("pngquant", ["--force", "--strip", "--nofs", "--output", path, path]);
}

/** The demo's picture shows a real failover. */
async function demo() {
  const home = new Home();
  try {
    const viewport = { width: 1280, height: 900 };
    const link = await home.start("demo --no-open --plain");
    const { page } = await open(browser, link, {
      viewport,
      colorScheme: "dark",
      deviceScaleFactor: 1.5,
    });
    await shows(page, ".centre", /\d\d,\d{3} writes/);
    await page.getByRole("button", { name: "Kill the busiest leader" }).click();
    await shows(page, "main", /keys read back.*Node down/);
    await save(page, "demo");
    await page.close();
  } finally {
    await home.end();
  }
}

/** An hour of history and a lost quorum come from generated answers. */
async function generated() {
  for (const [name, world] of /** @type {const} */ ([
    ["overview", { ...WORLDS.broken, demo: false }],
    ["load", { nodes: 6, shards: 64 }],
  ])) {
    const server = await serve(world);
    const viewport = { width: 1280, height: name === "load" ? 860 : 1300 };
    const { page } = await open(browser, server.link, { viewport });
    await visit(page, name);
    await save(page, name);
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
  else await demo().then(generated);
} finally {
  await browser.close();
}

// Opens the page in Chromium, and notes everything that it must never do.

import { setTimeout as sleep } from "node:timers/promises";

import { chromium } from "playwright-core";

/** @import { Browser, BrowserContextOptions, Page } from "playwright-core" */

/** The longest wait for anything. It is far above the usual, for a busy machine. */
export const DEADLINE_MS = 60_000;

export const VIEWS = [
  "overview",
  "nodes",
  "shards",
  "operations",
  "load",
  "slow",
  "backups",
  "feed",
  "keys",
];

/** What to press in each view so that it shows all its parts. @type {Record<string, string[]>} */
const PRESSES = {
  operations: ["Preview rebalance"],
  feed: ["Count tasks", "Show the dead ones of mailer"],
  keys: ["order/1003"],
};

export function launch() {
  return chromium.launch({
    executablePath: process.env.CHROMIUM,
    args: ["--disable-gpu", "--disable-lcd-text", "--font-render-hinting=none"],
  });
}

/**
 * Opens a link in a new profile. `faults` gains each exception, violation of the content security
 * policy, dialog, and request to another origin.
 * @param {Browser} browser @param {string} link @param {BrowserContextOptions} [options]
 */
export async function open(browser, link, options) {
  const viewport = { width: 1440, height: 900 };
  const page = await browser.newPage({
    viewport,
    locale: "en-US",
    reducedMotion: "reduce",
    ...options,
  });
  /** @type {string[]} */
  const faults = [];
  page.setDefaultTimeout(DEADLINE_MS);
  page.on("pageerror", (error) => faults.push(error.stack ?? error.message));
  page.on("dialog", (dialog) => faults.push(`dialog ${dialog.message()}`));
  page.on("console", (message) => {
    const isFault =
      message.type() === "error" && !message.text().startsWith("Failed to load resource");
    if (isFault) faults.push(message.text());
  });
  page.on("request", (request) => {
    if (new URL(request.url()).origin !== new URL(link).origin) faults.push(request.url());
  });
  await page.goto(link);
  return { page, faults };
}

/**
 * Polls until `probe` returns something true, and returns that.
 * @template T @param {string} what @param {() => T | Promise<T>} probe
 */
export async function until(what, probe) {
  for (const end = Date.now() + DEADLINE_MS; Date.now() < end; await sleep(100)) {
    const found = await probe();
    if (found) return found;
  }
  throw new Error(`timed out waiting for ${what}`);
}

/**
 * Waits until a part of the page has a text.
 * @param {Page} page @param {string} selector @param {RegExp} pattern
 */
export async function shows(page, selector, pattern) {
  let text = "";
  const probe = async () => {
    // The page may be loading anew.
    const found = await page
      .locator(selector)
      .allInnerTexts()
      .catch(() => []);
    text = found.join(" ").replace(/\s+/g, " ");
    return pattern.exec(text);
  };
  return until(`${pattern} in ${selector}`, probe).catch((error) => {
    throw new Error(`${error.message}, which has: ${text}`);
  });
}

/** Waits until the page has drawn what has changed. @param {Page} page */
export function frames(page) {
  return page.evaluate(async () => {
    for (let count = 0; count < 3; count++) await new Promise(requestAnimationFrame);
  });
}

/**
 * Goes to an address such as nodes?node=1, and waits for its answers.
 * @param {Page} page @param {string} address
 */
export async function visit(page, address, pressesAll = false) {
  await page.locator("nav").waitFor();
  await page.evaluate((it) => (location.hash = `#/${it}`), address);
  for (const name of pressesAll ? (PRESSES[address] ?? []) : []) {
    await page.getByRole("button", { name }).click();
  }
  await frames(page);
  await until(`the answers of ${address}`, async () => !(await page.locator(".waiting").count()));
  await frames(page);
}

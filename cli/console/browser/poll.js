// Uses the live poll's page on a real node. `./x test more` runs it, with a Python in $POLL_PYTHON.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { randomInt } from "node:crypto";
import { after, before, test } from "node:test";
import { fileURLToPath } from "node:url";

import { Home } from "./program.js";
import { DEADLINE_MS, launch, shows, until } from "./tab.js";

/** @import { TestContext } from "node:test" */
/** @import { Page } from "playwright-core" */

const home = new Home();
const browser = await launch();
/** A loopback address of its own, so that its ports are free. */
const host = `127.${randomInt(1, 255)}.${randomInt(1, 255)}.1`;
/** @type {import("node:child_process").ChildProcess | undefined} */
let application;
let link = "";

before(async () => {
  const listen = `--listen ${host}:17400 --peer-listen ${host}:17500 --http-listen ${host}:17600`;
  await home.start(`server --insecure --data-dir data ${listen} --join ${host}:17500`, /17400/);
  await home.run(`init --nodes 1 --shards 2 --endpoints ${host}:17400`);
  const words = "-B -m uvicorn web:app --port=0 --no-access-log".split(" ");
  application = spawn(process.env.POLL_PYTHON ?? "python3", words, {
    cwd: fileURLToPath(new URL("../../../docs/poll", import.meta.url)),
    env: { PYTHONPATH: process.env.PYTHONPATH, CORACLE_ENDPOINTS: `${host}:17400` },
  });
  let log = "";
  application.stderr?.on("data", (it) => (log += it));
  await until("the poll", () => application?.exitCode !== null || log.includes("running on"));
  link = /running on (\S+)/.exec(log)?.[1] ?? assert.fail(log);
});
after(() => {
  application?.kill("SIGKILL");
  return Promise.all([browser.close(), home.end()]);
});

/** Returns a tab of a new profile, which closes after the test. @param {TestContext} context */
async function tab(context) {
  const profile = await browser.newContext({ viewport: { width: 400, height: 500 } });
  profile.setDefaultTimeout(DEADLINE_MS);
  context.after(() => profile.close());
  return profile.newPage();
}

/** @param {Page} page @param {string} name */
const press = (page, name) => page.getByRole("button", { name }).click();

/** @param {Page} page @param {string} name */
async function signIn(page, name) {
  await page.getByLabel("Your name").fill(name);
  await press(page, "Sign in");
  await shows(page, "#user", new RegExp(name));
}

/** @param {Page} page @param {string} question @param {string} options */
async function ask(page, question, options) {
  await page.getByLabel("Question").fill(question);
  await page.getByLabel("Options").fill(options);
  await press(page, "Start the poll");
}

test("a second press, after an answer was lost, starts no second poll", async (context) => {
  const page = await tab(context);
  await page.goto(link);
  await signIn(page, "ada");
  await page.route("**/polls", (route) => route.fetch().then(() => route.abort()), { times: 1 });
  await ask(page, "Twice?", "yes\nno");
  await shows(page, "#create + #error", /does not answer/);
  await press(page, "Start the poll");
  await shows(page, "#question", /Twice\?/);
  assert.equal(await page.getByRole("link", { name: "Twice?" }).count(), 1);
});

test("a vote counts and shows in more tabs than the browser has connections", async (context) => {
  const first = await tab(context);
  await first.goto(link);
  await signIn(first, "bob");
  for (let count = 0; count < 7; count++) {
    const page = await first.context().newPage();
    await page.goto(link);
    await shows(page, "#total", /Votes: 0/);
  }
  await first.getByRole("button", { name: "Kayak" }).dblclick();
  for (const page of first.context().pages()) await shows(page, "#total", /Votes: 1/);
  await shows(first, "#receipt", /receipt is [0-9a-f]{8}/);
  assert.equal(await first.locator("#error").innerText(), "");
});

test("a refusal stands by its form, with a way on", async (context) => {
  const page = await tab(context);
  await page.goto(link);
  await signIn(page, "cy");
  await ask(page, "Kept?", "one");
  await shows(page, "#create + #error", /^Give 2 to 10 options/);
  // The browser drops the cookie of a session that has expired.
  await page.context().clearCookies();
  await ask(page, "Kept?", "one\ntwo");
  await shows(page, "#create + #error", /^Sign in first/);
  await page.locator("#error + #sign-in").waitFor();
  await signIn(page, "cy");
  await press(page, "Start the poll");
  await shows(page, "#question", /Kept\?/);
});

test("a page that was loaded during an outage recovers", async (context) => {
  const page = await tab(context);
  const json = { detail: "Please try again in a moment." };
  await page.route("**/polls", (route) => route.fulfill({ status: 503, json }));
  await page.goto(link);
  await shows(page, "#error", /try again/);
  await page.unrouteAll();
  await shows(page, "main", /^How do we cross the river\? Coracle Kayak Swim Votes/);
});

// Checks on a real node with TLS who sees what, and that keys and values stay text.

import assert from "node:assert/strict";
import { randomInt } from "node:crypto";
import { once } from "node:events";
import { writeFileSync } from "node:fs";
import { request } from "node:http";
import { join } from "node:path";
import { after, before, test } from "node:test";

import { Home } from "./program.js";
import { launch, open, shows, VIEWS, visit } from "./tab.js";

const home = new Home();
const browser = await launch();
/** A loopback address of its own, so that its ports are free. */
const host = `127.${randomInt(1, 255)}.${randomInt(1, 255)}.1`;
const as = (/** @type {string} */ name) => `--endpoints ${host}:17400 --credentials ${name}.pem`;
const MARKUP = `<img src=x onerror=alert(1)>"'$(id)`;
let link = "";

/** @param {string} key @param {string} value Both with escapes. */
const put = (key, value) => home.run(`put ${as("node")} --encoding escape`, key, value);

before(async () => {
  await home.run(`cert new ${host}`);
  const listen = `--listen ${host}:17400 --peer-listen ${host}:17500 --http-listen ${host}:17600`;
  await home.start(
    `server --credentials node.pem --data-dir data ${listen} --join ${host}:17500`,
    /17400/,
  );
  await home.run(`init --nodes 1 --shards 2 ${as("node")}`);
  await home.run(`subscription create idle --keyspace default --keep 1m ${as("node")}`);
  await put("plain", "hello");
  link = await home.start(`console --no-open --port 0 ${as("node")}`);
});
after(() => Promise.all([browser.close(), home.end()]));

for (const [role, seesNodes, seesKeys] of /** @type {const} */ ([
  ["read,write", false, false],
  ["scan", false, true],
  ["monitor", true, false],
  ["operate", true, false],
  ["admin", true, true],
])) {
  test(`the role ${role} sees only what it may`, async () => {
    const name = role.replace(",", "-");
    await home.run(`cert client ${name}`);
    await home.run(`access grant ${role} * --to cert:${name} ${as("node")}`);
    const { page, faults } = await open(
      browser,
      await home.start(`console --no-open --port 0 ${as(name)}`),
    );
    await shows(page, "main", seesNodes ? /No problems found|Runbook/ : /Refused .*monitor/);
    assert.equal(await page.getByRole("button", { name: "Kill" }).count(), 0);
    await visit(page, "nodes");
    await shows(page, "main", seesNodes ? /n1 Up/ : /Refused .*monitor/);
    await visit(page, "keys");
    await shows(page, ".keys", seesKeys ? /plain/ : /Refused .*scan/);
    if (role === "monitor") {
      await home.run(`access grant scan default --to cert:${name} ${as("node")}`);
      await page.getByRole("button", { name: "Ask again" }).click();
      await shows(page, ".keys", /plain/);
    }
    assert.deepEqual(faults, []);
    await page.close();
  });
}

test("a wrong secret shows nothing, until the right link is opened", async () => {
  const { page, faults } = await open(browser, link.replace(/#.*/, `#${"0".repeat(64)}`));
  await shows(page, "body", /^This link is not valid/);
  await page.goto(link);
  await shows(page, ".top", /1 of 1 node/);
  assert.deepEqual(faults, []);
  await page.close();
});

test("the console refuses other hosts, other origins and changes", async () => {
  const { origin, hash } = new URL(link);
  /** @param {string} method @param {string} route @param {object} more */
  const status = async (method, route, more = {}) => {
    const headers = { authorization: `Bearer ${hash.slice(1)}`, ...more };
    const [response] = await once(
      request(`${origin}/api/${route}`, { method, headers }).end(),
      "response",
    );
    return response.resume().statusCode;
  };
  assert.equal(await status("GET", "Console"), 200);
  assert.equal(await status("GET", "Console", { authorization: "" }), 401);
  assert.equal(await status("GET", "Console", { host: "example.invalid" }), 421);
  assert.equal(await status("GET", "Console", { origin: "http://example.invalid" }), 421);
  assert.equal(await status("POST", "demo/kill"), 405);
});

test("the content security policy stops markup and inline scripts", async () => {
  const { page, faults } = await open(browser, link);
  await assert.rejects(
    page.evaluate(() => (document.body.innerHTML = "<b>")),
    /TrustedHTML/,
  );
  await assert.rejects(page.addScriptTag({ content: "document.title = 'ran'" }));
  assert.notDeepEqual(faults, [], "other tests would notice a violation");
  await page.close();
});

test("hostile keys and values stay text", async () => {
  writeFileSync(join(home.folder, "large"), "x".repeat(100_000));
  await put(MARKUP, "</pre><script>alert(2)</script>");
  await put("a\\xe2\\x80\\xaeb\\x0a", '{"id":9007199254740993,"f":1.10,"s":"a,{b"}');
  await put("c\\xff", "\\x00\\xfe");
  await put("large", "--value-file=large");
  const { page, faults } = await open(browser, link);
  /** @param {string} name @param {RegExp} pattern */
  const value = async (name, pattern) => {
    await page.getByRole("button", { name }).click();
    await shows(page, ".keys", pattern);
    return page.locator(".value").innerText();
  };
  await visit(page, "keys");
  assert.equal(
    await value(MARKUP, /get --keyspace default '<img .*"'\\''\$\(id\)' --endpoints \S+ --cred/),
    "</pre><script>alert(2)</script>",
  );
  assert.equal(
    await value("\\u{202e}", /Value size 43 B/),
    '{\n  "id": 9007199254740993,\n  "f": 1.10,\n  "s": "a,{b"\n}',
  );
  assert.equal(await value("\\xff", /Value size 2 B .* escape 'c\\xff'/), "0000  00 fe");
  assert.equal((await value("large", /first 64 KiB/)).length, 65_536);
  assert.equal(new URL(page.url()).hash, "#/keys", "the address holds no key");

  await page.getByRole("button", { name: "Watch" }).click();
  // The watch begins at some time after the click.
  const writer = setInterval(() => put(MARKUP, "<b>new</b>").catch(() => {}), 500);
  await shows(page, ".changes", /put <img src=x onerror.* <b>new<\/b>/).finally(() =>
    clearInterval(writer),
  );
  assert.equal(await page.locator("main :is(img, script, td b)").count(), 0);
  assert.deepEqual(faults, []);
});

test("a subscription's finding shows in the feed, and to the role monitor", async () => {
  const owner = await open(browser, link);
  await visit(owner.page, "feed");
  await shows(owner.page, "[aria-label=Subscriptions]", /idle Subscription (late|gap) default/);
  await home.run("cert client watcher");
  await home.run(`access grant monitor * --to cert:watcher ${as("node")}`);
  const { page, faults } = await open(
    browser,
    await home.start(`console --no-open --port 0 ${as("watcher")}`),
  );
  await shows(page, ".findings", /Subscription (late|gap)/);
  for (const view of VIEWS) {
    await visit(page, view);
    const text = await page.locator("main").innerText();
    assert.equal(/Refused\s.*scan/.test(text), ["feed", "keys"].includes(view), `${view}: ${text}`);
    assert.doesNotMatch(text, /undefined|NaN|null|\[object|hello/, view);
  }
  assert.deepEqual([...faults, ...owner.faults], []);
  await Promise.all([page.close(), owner.page.close()]);
});

test("a caller that a limit refuses shows in the overview and the load", async () => {
  await home.run(`cert client greedy`);
  await home.run(`access grant read,write * --to cert:greedy ${as("node")}`);
  await home.run(`limit set trickle --to cert:greedy --bytes 1KiB ${as("node")}`);
  const { page, faults } = await open(browser, link);
  const write = () => home.run(`put ${as("greedy")} --timeout 1s k`, "x".repeat(5000));
  const writer = setInterval(() => write().catch(() => {}), 500);
  await shows(page, ".figures", /refused\/s/).finally(() => clearInterval(writer));
  await visit(page, "load");
  await shows(page, "[aria-label=Callers]", /cert:greedy \d+ [\d.]+ \w+ [1-9]/);
  await shows(page, "[aria-label=Limits]", /trickle cert:greedy all any 1 KiB/);
  assert.deepEqual(faults, []);
});

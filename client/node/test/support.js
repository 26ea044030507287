// Helps the tests: clients in memory, child processes, and real nodes.
"use strict";

const assert = require("node:assert/strict");
const { execFile, spawn } = require("node:child_process");
const { once } = require("node:events");
const fs = require("node:fs");
const os = require("node:os");
const path = require("node:path");
const { setTimeout: pause } = require("node:timers/promises");
const { promisify } = require("node:util");
const { MemoryCluster } = require("coracle-kv/testing");

const PACKAGE = path.join(__dirname, "..");
/** Time after which a test gives up on a process or a condition. */
const DEADLINE_MS = 60_000;

/** Returns a new cluster in memory and a client of it. */
function inMemory(t, options) {
  const cluster = new MemoryCluster();
  t.after(() => cluster.close());
  return { cluster, kv: cluster.client(options) };
}

/** Polls until the condition holds. */
async function until(what, condition) {
  const deadline = Date.now() + DEADLINE_MS;
  while (!(await condition())) {
    assert.ok(Date.now() < deadline, `timed out: ${what}`);
    await pause(5);
  }
}

/** Returns a directory in which this package and its peers are installed. */
function project(t) {
  const directory = fs.mkdtempSync(path.join(os.tmpdir(), "coracle-node-"));
  t.after(() => fs.rmSync(directory, { recursive: true, force: true, maxRetries: 5 }));
  const modules = path.join(directory, "node_modules");
  fs.mkdirSync(modules);
  fs.symlinkSync(PACKAGE, path.join(modules, "coracle-kv"));
  for (const peer of ["express-session", "keyv"]) {
    fs.symlinkSync(path.join(PACKAGE, "node_modules", peer), path.join(modules, peer));
  }
  return directory;
}

/** Runs an ES module in a new process. Rejects unless it exits with 0 by itself. */
function runModule(directory, source, flags = []) {
  fs.writeFileSync(path.join(directory, "main.mjs"), source);
  const options = { cwd: directory, timeout: DEADLINE_MS };
  return promisify(execFile)(process.execPath, [...flags, "main.mjs"], options);
}

/**
 * Starts a node with further flags, and does not initialize it. `coracle` runs a command as its
 * administrator. If `secured`, the directory has the files of `coracle cert new`.
 */
async function startNode(t, { secured = false, flags = [] }) {
  const program = process.env.CORACLE_PROGRAM;
  assert.ok(program, "set CORACLE_PROGRAM to the coracle binary");
  const stops = [];
  // Hooks run in order, so the node stops before its directory is removed.
  t.after(() => Promise.all(stops.map((stop) => stop())));
  const directory = project(t);
  const options = { cwd: directory, env: { PATH: process.env.PATH, HOME: directory } };
  const coracle = (line) =>
    promisify(execFile)(path.resolve(program), line.split(" "), {
      ...options,
      timeout: DEADLINE_MS,
    });
  const args = ["server", "--data-dir=data", "--log-format=json", ...flags];
  args.push(`--exit-with-parent=${process.pid}`, "--set=storage.disk_reserve_bytes=64MiB");
  args.push(...["listen", "peer-listen", "http-listen"].map((flag) => `--${flag}=127.0.0.1:0`));
  if (secured) {
    await coracle("cert new n1");
    args.push("--credentials=node.pem");
    options.env.CORACLE_CREDENTIALS = "node.pem";
  }

  const server = spawn(path.resolve(program), args, options);
  const exited = once(server, "exit");
  stops.push(() => (server.kill("SIGKILL"), exited));
  let log = "";
  for (const stream of [server.stdout, server.stderr]) stream.on("data", (text) => (log += text));
  const address = () => /"client":"(127\.0\.0\.1:\d+)"/.exec(log)?.[1];
  await until("the node listens", () => (assert.equal(server.exitCode, null, log), address()));
  options.env.CORACLE_ENDPOINTS = address();
  const [, http] = /"http":"(.*?)"/.exec(log);
  const [, peer] = /"peer":"(.*?)"/.exec(log);
  return { directory, seeds: address(), peer, http, coracle };
}

/** Starts a cluster of one node; see `startNode`. */
async function realNode(t, { secured }) {
  const node = await startNode(t, { secured });
  await node.coracle("init --nodes 1 --shards 2");
  return node;
}

module.exports = { PACKAGE, inMemory, project, realNode, runModule, startNode, until };

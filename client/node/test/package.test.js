// Tests the loader's errors and the generated declarations.
"use strict";

const assert = require("node:assert/strict");
const { execFileSync } = require("node:child_process");
const fs = require("node:fs");
const path = require("node:path");
const { test } = require("node:test");
const { PACKAGE, project, runModule } = require("./support.js");

test("a platform without a native module gets the list of those that have one", async (t) => {
  const source = `
    import { Client } from "coracle-kv";
    Object.defineProperty(process, "platform", { value: "aix" });
    new Client("127.0.0.1:1");
  `;
  const stderr = new RegExp(`no native module for aix-\\w+, only for .*${process.platform}`);
  await assert.rejects(runModule(project(t), source), { stderr });
});

test("a bundle without the native module names the remedy", (t) => {
  const copy = path.join(project(t), "lib");
  fs.cpSync(path.join(PACKAGE, "lib"), copy, { recursive: true });
  assert.throws(() => require(path.join(copy, "native.js")).load(), /mark coracle-kv as external/);
});

test("the declarations keep the documentation", (t) => {
  const types = project(t);
  execFileSync("node_modules/.bin/tsc", ["--outDir", types], { cwd: PACKAGE });
  const declared = (name) => fs.readFileSync(path.join(types, `${name}.d.ts`), "utf8");
  assert.match(declared("keys"), /Joins parts with[^]*?\*\/\s+declare const key:/);
  assert.match(declared("keyspace"), /Reads a key\.[^]*?\*\/\s+get\(/);
  assert.match(declared("options"), /Only if the key has this version\.\s+\*\/\s+ifVersion\?/);
  assert.match(declared("errors"), /Whether the write took effect.*\*\/\s+outcome/);
});

test("the package works when it is loaded again, as by Jest for each test file", async (t) => {
  const copies = ["first", "second"].map((name) => {
    const directory = path.join(project(t), name);
    fs.cpSync(path.join(PACKAGE, "lib"), path.join(directory, "lib"), { recursive: true });
    fs.symlinkSync(path.join(PACKAGE, "native"), path.join(directory, "native"));
    return new (require(path.join(directory, "lib", "testing.js")).MemoryCluster)();
  });
  const counts = copies.map((cluster, index) => cluster.client().increment("a", index + 1));
  assert.deepEqual(await Promise.all(counts), [1, 2]);
});

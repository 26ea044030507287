// A user's tests against a real cluster. Jest gives each file its own globals, such as Error.
"use strict";

const { writeFileSync } = require("node:fs");
const { expect, test } = require("@jest/globals");
const { Client, CoracleError } = require("coracle-kv");
const { loseLeader } = require("./faults.js");

const CALLERS = 50;
// Increments before the loss, and again after it.
const INCREMENTS = 1000;

// Never closed: Jest must exit all the same.
const kv = new Client(process.env.SEEDS);

test("increments add up while a leader dies", async () => {
  const counts = [];
  let end = Infinity;
  const work = async () => {
    while (counts.length < end) {
      if (counts.push(await kv.increment("count")) === INCREMENTS) {
        await loseLeader();
        end = counts.length + INCREMENTS;
      }
    }
  };
  await Promise.all(Array.from({ length: CALLERS }, work));
  expect(counts.sort((a, b) => a - b)).toEqual(counts.map((_, at) => at + 1));
  writeFileSync("../increments", String(counts.length));
});

test("errors belong to the test's globals", async () => {
  await kv.put("text", "not a number");
  const error = await kv.increment("text").catch((caught) => caught);
  expect(error).toBeInstanceOf(CoracleError);
  expect(error).toBeInstanceOf(Error);
  expect(error).toMatchObject({ kind: "InvalidArgument", outcome: "not_applied" });
});

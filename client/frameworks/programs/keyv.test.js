// Runs Keyv's test suite for stores under Jest, because Vitest does not run on Node 18.
"use strict";

const { afterEach, beforeEach, expect, it } = require("@jest/globals");
const suite = require("@keyv/test-suite");
const { Client } = require("coracle-kv");
const { KeyvCoracle } = require("coracle-kv/keyv");
const { Keyv } = require("keyv");
const { loseLeader } = require("./faults.js");

// The leader dies before the test with this number, which is not among those that measure time.
const LOSS_AT = 10;

const kv = new Client(process.env.SEEDS);
const store = () => new KeyvCoracle(kv);
const vitest = {
  afterEach,
  beforeEach,
  expect,
  it: (name, test) => it(name, async () => test({ expect })),
};

let number = 0;
beforeEach(async () => {
  if (++number === LOSS_AT) {
    await loseLeader();
  }
});

suite.default(vitest, Keyv, store);
suite.keyvIteratorTests(vitest, Keyv, store);

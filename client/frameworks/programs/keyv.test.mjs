// Runs Keyv's test suite for stores. That suite needs Keyv 5; the package's own tests use Keyv 6.

import keyvTestSuite, { keyvIteratorTests } from "@keyv/test-suite";
import { Client } from "coracle-kv";
import { KeyvCoracle } from "coracle-kv/keyv";
import { Keyv } from "keyv";
import * as vitest from "vitest";
import { loseLeader } from "./faults.js";

// The leader dies before the test with this number, which is not among those that measure time.
const LOSS_AT = 10;

const kv = new Client(process.env.SEEDS);
const store = () => new KeyvCoracle(kv);

let number = 0;
vitest.beforeEach(async () => {
  if (++number === LOSS_AT) {
    await loseLeader();
  }
});

keyvTestSuite(vitest, Keyv, store);
keyvIteratorTests(vitest, Keyv, store);

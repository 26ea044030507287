// Runs the transactions of `coracle-jepsen transactions` through the package's public API.
//
// Usage: node append.js SEEDS. jepsen/live/src/scenario/transactions/languages.rs describes the
// lines that it reads and writes.
"use strict";

const readline = require("node:readline");
const { Client, CoracleError } = require("coracle-kv");

async function transact(client, plan) {
  let values = [];
  try {
    await client.transact(async (tx) => {
      values = [];
      for (const [name, key, suffix] of plan) {
        const keyspace = tx.keyspace(name);
        const value = (await keyspace.get(key))?.value.toString() ?? "";
        if (suffix) keyspace.put(key, value + suffix);
        values.push(value);
      }
    });
    return { values };
  } catch (error) {
    if (!(error instanceof CoracleError)) throw error;
    return { values, outcome: error.outcome };
  }
}

const client = new Client(process.argv[2]);
readline.createInterface({ input: process.stdin }).on("line", async (line) => {
  process.stdout.write(`${JSON.stringify(await transact(client, JSON.parse(line)))}\n`);
});

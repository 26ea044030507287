// Watches, works and subscribes for `coracle-jepsen clients`, through the package's public API.
//
// Usage: node consumer.js SEEDS NAME AFTER. jepsen/live/src/scenario/clients/consumers.rs describes
// the lines that it writes.
"use strict";

const { Client } = require("coracle-kv");

/** A task whose take lost its answer comes again after this time. */
const LEASE_MS = 5_000;

const [seeds, name, after] = process.argv.slice(2);
const kv = new Client(seeds).keyspace("consumed");
const say = (kind, what) => process.stdout.write(`${kind} ${what}\n`);

// An error in a loop ends the program.
async function each(source, body) {
  for await (const item of source) await body(item);
}

each(kv.watch({ after }), (it) => say(it.type, it.type === "change" ? it.key : it.version));
each(kv.queue(name).consume({ leaseMs: LEASE_MS }), (it) => it.run(() => say("task", it.body)));
each(kv.subscribe(name), (it) => it.run(() => say("delivery", it.change.key)));
process.stdin.on("end", () => process.exit()).resume();

// Runs one turn of `coracle-bench clients` in Node.js, and prints its figures as JSON.
//
// The argument is a JSON object from benches/src/clients/programs.rs. A failed call or a wrong
// value ends the program.
"use strict";

const turn = JSON.parse(process.argv[2]);
const KEYS = Array.from({ length: turn.keys }, (_, n) => `key/${String(n).padStart(12, "0")}`);
const IS_CORACLE = turn.system === "coracle";

/** Returns a function that reads the keys with the given numbers, and one that disconnects. */
function connect() {
  const keys = (numbers) => numbers.map((number) => KEYS[number]);
  if (IS_CORACLE) {
    const { Client } = require("../../client/node");
    const kv = new Client(turn.address);
    const read = turn.batch === 1 ? (it) => kv.get(KEYS[it[0]]) : (it) => kv.multiGet(keys(it));
    return { read, close: () => kv.close() };
  }
  const Redis = require("ioredis");
  const redis = new Redis(`redis://${turn.address}`);
  const read =
    turn.batch === 1 ? (it) => redis.getBuffer(KEYS[it[0]]) : (it) => redis.mgetBuffer(keys(it));
  return { read, close: () => redis.quit() };
}

/** Returns the numbers of random keys for one call. */
function draw() {
  const numbers = [];
  while (numbers.length < turn.batch) numbers.push(Math.floor(Math.random() * turn.keys));
  return numbers;
}

/** Checks that a value has the right size and names its key. */
function check(number, found) {
  const value = IS_CORACLE ? found?.value : found;
  if (value?.length !== turn.value_bytes || value.readUInt32BE(4) !== number) {
    throw new Error(`wrong value for ${KEYS[number]}: ${value?.toString("hex")}`);
  }
}

/** Runs all callers for a period, and returns the figures. */
async function measure(read, seconds) {
  const latencies = [];
  const [cpuBefore, start] = [process.cpuUsage(), performance.now()];
  const call = async () => {
    while (performance.now() < start + seconds * 1000) {
      const numbers = draw();
      const began = performance.now();
      const answer = await read(numbers);
      latencies.push(performance.now() - began);
      if (turn.batch === 1) check(numbers[0], answer);
      else numbers.forEach((number, at) => check(number, answer[at]));
    }
  };
  await Promise.all(Array.from({ length: turn.callers }, call));
  const [cpu, elapsedMs] = [process.cpuUsage(cpuBefore), performance.now() - start];
  return {
    per_second: (latencies.length / elapsedMs) * 1000,
    median_us: Float64Array.from(latencies).sort()[latencies.length >> 1] * 1000,
    cpu_us: (cpu.user + cpu.system) / latencies.length,
  };
}

/** Returns the most memory that this process has held, in MiB. */
function peakMib() {
  const status = require("node:fs").readFileSync("/proc/self/status", "latin1");
  return Number(/VmHWM:\s*(\d+)/.exec(status)[1]) / 1024;
}

/** Measures a watch that catches up with the changes, beside one that is left unread. */
async function measureWatch() {
  const { Client } = require("../../client/node");
  const client = new Client(turn.address);
  const watch = () => client.keyspace("watched").watch({ after: turn.after });
  await client.connect();
  const [seen, mibBefore, unread] = [new Uint8Array(turn.changes), peakMib(), watch()];
  await unread.next();
  const [cpuBefore, start] = [process.cpuUsage(), performance.now()];
  let left = turn.changes;
  for await (const event of watch()) {
    if (event.type !== "change") continue;
    const { value } = event.entry;
    if (value.length !== turn.change_bytes) throw new Error(`wrong value for ${event.key}`);
    if (seen[value.readUInt32BE(0)]++ === 0 && --left === 0) break;
  }
  const [cpu, elapsedMs] = [process.cpuUsage(cpuBefore), performance.now() - start];
  await unread.return();
  await client.close();
  return {
    per_second: (turn.changes / elapsedMs) * 1000,
    median_us: (elapsedMs / turn.changes) * 1000,
    cpu_us: (cpu.user + cpu.system) / turn.changes,
    added_mib: peakMib() - mibBefore,
  };
}

async function main() {
  if (turn.changes) return console.log(JSON.stringify(await measureWatch()));
  const { read, close } = connect();
  await read(draw());
  await measure(read, turn.warmup_seconds);
  const figures = await measure(read, turn.seconds);
  await close();
  console.log(JSON.stringify(figures));
}

main();

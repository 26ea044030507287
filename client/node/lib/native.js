// Finds and loads the native module of this platform.
"use strict";

const fs = require("node:fs");
const path = require("node:path");
const { CoracleError } = require("./errors.js");

/**
 * A client inside the native module. It closes when it is garbage collected.
 * @typedef {object} Handle
 * @property {(calls: Buffer) => Buffer | null} submit Returns the answers of refused calls.
 * @property {(id: number) => void} cancel Also gives up the call's lock or transaction.
 * @property {(id: number) => void} accept Notes that the program has got the call's task.
 * @property {(id: number) => boolean} isHeld
 */

/**
 * The native module's mailbox. `src/lib.rs` documents the methods.
 * @typedef {object} Port
 * @property {(settings: Buffer) => Handle} open
 * @property {() => Cluster} startCluster
 * @property {(keyOrParts: Buffer) => Buffer} convertKey
 * @property {() => Buffer} take
 * @property {() => void} releaseLocks
 */

/**
 * An in-memory cluster inside the native module.
 * @typedef {object} Cluster
 * @property {(settings: Buffer) => Handle} open
 * @property {(name: string, entity: string) => void} createKeyspace
 * @property {(name: string, number: number) => void} control
 * @property {() => number} connections
 */

/** @typedef {{ Port: new (wake: () => void) => Port }} Native */

/** Returns a name such as `linux-x64-gnu` or `darwin-arm64`. */
function platformName() {
  const name = `${process.platform}-${process.arch}`;
  return process.platform === "linux" ? `${name}-${usesMusl() ? "musl" : "gnu"}` : name;
}

/** Tests the C library of this process, since a machine may have both. */
function usesMusl() {
  try {
    return /\/(ld-musl-|libc\.musl-)/.test(fs.readFileSync("/proc/self/maps", "latin1"));
  } catch {
    // A report needs no /proc, but can take seconds.
    const report = /** @type {any} */ (process.report?.getReport());
    return !report?.header?.glibcVersionRuntime;
  }
}

/** @returns {Native} */
function load() {
  const directory = path.join(__dirname, "..", "native");
  const name = platformName();
  const file = path.join(directory, `${name}.node`);
  if (!fs.existsSync(file)) throw new Error(describeMissing(directory, name));
  try {
    // `require` would follow a link to a file of another extension, and parse it as JavaScript.
    const loaded = { exports: /** @type {Native} */ ({}) };
    process.dlopen(loaded, file);
    return loaded.exports;
  } catch (cause) {
    const remedy = "reinstall it, and check that Node.js may load native modules";
    throw new Error(`coracle-kv cannot load ${file} (${cause}): ${remedy}`, { cause });
  }
}

/**
 * @param {string} directory
 * @param {string} name
 */
function describeMissing(directory, name) {
  const files = fs.existsSync(directory) ? fs.readdirSync(directory) : [];
  const others = files.filter((file) => file.endsWith(".node")).map((file) => file.slice(0, -5));
  if (others.length > 0) {
    return (
      `coracle-kv has no native module for ${name}, only for ${others.join(", ")}: ` +
      "run on one of these platforms, or use Coracle's gRPC API"
    );
  }
  return (
    `coracle-kv finds no native module for ${name} in ${directory}: if you use a bundler, ` +
    "mark coracle-kv as external (Next.js: serverExternalPackages); otherwise reinstall it"
  );
}

/**
 * Runs a synchronous method of the native module, and turns its exception into a CoracleError.
 * @template T
 * @param {() => T} method
 * @returns {T}
 */
function callNative(method) {
  try {
    return method();
  } catch (error) {
    const text = String(Object(error).message);
    const [, kind = "Internal", message = text] = /^([A-Z]\w+): (.*)$/s.exec(text) ?? [];
    throw new CoracleError({
      kind: /** @type {import("./errors.js").ErrorKind} */ (kind),
      message,
    });
  }
}

exports.callNative = callNative;
exports.load = load;

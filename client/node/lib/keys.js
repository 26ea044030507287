// Builds keys from parts and splits them, alike in every language. The signatures are types,
// because TypeScript leaves the documentation of an `@overload` out of its declarations.
"use strict";

const { bytes, keyPart } = require("./checks.js");
const { mailbox } = require("./mailbox.js");

/**
 * Joins parts with "/". A number gets 20 digits as in `append`, so that keys sort by it. Text is
 * escaped, so that it stays one part. An empty last part gives a prefix: `key("general", "")`.
 * End every prefix so, because `key("user", name)` also begins the keys of longer names.
 * Numbers are integers from 0 to 2⁶⁴ − 1. The key is a Buffer if a part is binary.
 * @type {{
 *   (...parts: (string | number | bigint)[]): string;
 *   (...parts: (string | number | bigint | Uint8Array)[]): string | Buffer;
 * }}
 */
const key = (...parts) => {
  const checked = parts.map((part, index) => keyPart(part, `part ${index + 1} of the key`));
  const joined = mailbox().convertKey({ parts: checked });
  return parts.some(ArrayBuffer.isView) ? joined : joined.toString();
};

/**
 * Returns the parts that `key` has joined, for any key. A number beyond 2⁵³ − 1 is a bigint.
 * A binary key gives Buffers and numbers.
 * @type {{
 *   (key: string): (string | number | bigint)[];
 *   (key: Uint8Array): (Buffer | number | bigint)[];
 * }}
 */
const splitKey = (key) => {
  /** @type {(Buffer | number | string)[]} Text stands for a number that would lose digits. */
  const parts = mailbox().convertKey({ key: bytes(key, "the key") });
  return parts.map(/** @returns {any} */ (part) => {
    if (typeof part === "string") return BigInt(part);
    return typeof part === "number" || typeof key !== "string" ? part : part.toString();
  });
};

exports.key = key;
exports.splitKey = splitKey;

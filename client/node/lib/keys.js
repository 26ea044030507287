// Builds keys from parts and splits them, alike in every language.
"use strict";

const { bytes, keyPart } = require("./checks.js");
const { mailbox } = require("./mailbox.js");

/**
 * Joins parts with "/". A number gets 20 digits as in `append`, so that keys sort by it. Text is
 * escaped, so that it stays one part. An empty last part gives a prefix: `key("general", "")`.
 * End every prefix so, because `key("user", name)` also begins the keys of longer names.
 * @overload
 * @param {...(string | number | bigint)} parts Numbers are integers from 0 to 2⁶⁴ − 1.
 * @returns {string}
 */
/**
 * Joins parts likewise. The key is a Buffer if a part is binary.
 * @overload
 * @param {...(string | number | bigint | Uint8Array)} parts
 * @returns {string | Buffer}
 */
/** @param {unknown[]} parts */
function key(...parts) {
  const checked = parts.map((part, index) => keyPart(part, `part ${index + 1} of the key`));
  const joined = mailbox().convertKey({ parts: checked });
  return parts.some(ArrayBuffer.isView) ? joined : joined.toString();
}

/**
 * Returns the parts that `key` has joined, for any key. A number beyond 2⁵³ − 1 is a bigint.
 * @overload
 * @param {string} key
 * @returns {(string | number | bigint)[]}
 */
/**
 * Splits a binary key likewise, into Buffers and numbers.
 * @overload
 * @param {Uint8Array} key
 * @returns {(Buffer | number | bigint)[]}
 */
/** @param {unknown} key */
function splitKey(key) {
  /** @type {(Buffer | number | string)[]} Text stands for a number that would lose digits. */
  const parts = mailbox().convertKey({ key: bytes(key, "the key") });
  return parts.map((part) => {
    if (typeof part === "string") return BigInt(part);
    return typeof part === "number" || typeof key !== "string" ? part : part.toString();
  });
}

module.exports = { key, splitKey };

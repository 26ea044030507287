// Encodes calls and decodes answers, so that many of them cross Node-API in one buffer.
// `src/encoding.rs` is the other side and describes the format.
"use strict";

const { Buffer } = require("node:buffer");
const { Entry, KeyValue } = require("./results.js");

const NULL = 0;
const FALSE = 1;
const TRUE = 2;
const NUMBER = 3;
const TEXT = 4;
const BYTES = 5;
const LIST = 6;
const RECORD = 7;
const ENTRY = 8;
const KEY_VALUE = 9;

/** Size of the buffer that a writer keeps. It grows for larger calls, until they are sent. */
const KEPT_BYTES = 128 * 1024;
/** Longest text that a loop copies faster than `Buffer.write`, which calls into C++. */
const SHORT_TEXT_MAX = 32;

/** Appends values to a reused buffer. */
class Writer {
  #kept = Buffer.allocUnsafeSlow(KEPT_BYTES);
  #buffer = this.#kept;
  /** Bytes written. Lowering it discards the rest. */
  length = 0;

  /** Returns what was written, which is valid until the next write, and starts again. */
  take() {
    const written = this.#buffer.subarray(0, this.length);
    this.#buffer = this.#kept;
    this.length = 0;
    return written;
  }

  /** @param {any} value A checked value: nothing in it is null or undefined. */
  value(value) {
    if (typeof value === "string") {
      this.#text(value);
    } else if (typeof value === "number") {
      this.#reserve(9);
      this.#buffer[this.length] = NUMBER;
      this.length = this.#buffer.writeDoubleLE(value, this.length + 1);
    } else if (typeof value === "boolean") {
      this.#reserve(1);
      this.#buffer[this.length++] = value ? TRUE : FALSE;
    } else if (ArrayBuffer.isView(value)) {
      this.#reserve(5 + value.byteLength);
      this.#header(BYTES, value.byteLength);
      this.#buffer.set(/** @type {Uint8Array} */ (value), this.length);
      this.length += value.byteLength;
    } else if (Array.isArray(value)) {
      this.#header(LIST, value.length);
      for (const item of value) this.value(item);
    } else {
      const names = Object.keys(value);
      this.#header(RECORD, names.length);
      for (const name of names) {
        this.#text(name);
        this.value(value[name]);
      }
    }
  }

  /** @param {string} text */
  #text(text) {
    const isShort = text.length <= SHORT_TEXT_MAX;
    this.#reserve(5 + (isShort ? 3 * text.length : Buffer.byteLength(text)));
    const buffer = this.#buffer;
    const start = this.length + 5;
    let length = 0;
    while (isShort && length < text.length && text.charCodeAt(length) < 0x80) {
      buffer[start + length] = text.charCodeAt(length);
      length += 1;
    }
    if (length < text.length) length = buffer.write(text, start);
    this.#header(TEXT, length);
    this.length += length;
  }

  /**
   * @param {number} tag
   * @param {number} count
   */
  #header(tag, count) {
    this.#reserve(5);
    this.#buffer[this.length] = tag;
    this.length = this.#buffer.writeUInt32LE(count, this.length + 1);
  }

  /** @param {number} bytes */
  #reserve(bytes) {
    if (this.length + bytes <= this.#buffer.length) return;
    const larger = Buffer.allocUnsafeSlow(Math.max(this.length + bytes, 2 * this.#buffer.length));
    this.#buffer.copy(larger, 0, 0, this.length);
    this.#buffer = larger;
  }
}

/** Reads the values of a buffer in order. */
class Reader {
  #buffer;
  #at = 0;

  /** @param {Buffer} buffer */
  constructor(buffer) {
    this.#buffer = buffer;
  }

  get isDone() {
    return this.#at === this.#buffer.length;
  }

  /** @returns {any} */
  value() {
    const tag = this.#buffer[this.#at++];
    switch (tag) {
      case NULL:
        return null;
      case FALSE:
      case TRUE:
        return tag === TRUE;
      case NUMBER:
        this.#at += 8;
        return this.#buffer.readDoubleLE(this.#at - 8);
      case TEXT: {
        const length = this.#count();
        return this.#buffer.toString("utf8", this.#at, (this.#at += length));
      }
      case BYTES: {
        // A copy, so that a value that is kept does not keep all the other answers.
        const bytes = Buffer.allocUnsafe(this.#count());
        this.#buffer.copy(bytes, 0, this.#at, (this.#at += bytes.length));
        return bytes;
      }
      case LIST: {
        const items = [];
        for (let left = this.#count(); left > 0; left -= 1) items.push(this.value());
        return items;
      }
      case RECORD: {
        /** @type {Record<string, unknown>} */
        const record = {};
        for (let left = this.#count(); left > 0; left -= 1) record[this.value()] = this.value();
        return record;
      }
      case ENTRY:
        return new Entry(this.value(), this.value(), this.value());
      case KEY_VALUE:
        return new KeyValue(this.value(), this.value(), this.value(), this.value());
      default:
        throw new Error(`the native module sent the unknown tag ${tag}: reinstall coracle-kv`);
    }
  }

  #count() {
    this.#at += 4;
    return this.#buffer.readUInt32LE(this.#at - 4);
  }
}

exports.Reader = Reader;
exports.Writer = Writer;

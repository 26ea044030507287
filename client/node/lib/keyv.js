// Stores the entries of Keyv 5 and 6, and with it those of cache-manager and NestJS.
//
// It takes a TTL and no time of expiry, so Keyv 6 wraps it in its `KeyvBridgeAdapter`. That leaves
// namespaces to the store only if the store has `setMany`, `hasMany` and `deleteMany`.
"use strict";

const { EventEmitter } = require("node:events");
const { DURATION_MS_MAX, rules, text, withOptions } = require("./checks.js");
const { invalid } = require("./errors.js");
const { Keyspace } = require("./keyspace.js");

const OPTIONS = rules({ prefix: text });

/**
 * A storage adapter for Keyv. Give each Keyv its own, since Keyv sets its namespace. They can share
 * a client, which `disconnect` therefore leaves open.
 * @example
 * const cache = new Keyv({ store: new KeyvCoracle(kv), namespace: "users" });
 */
class KeyvCoracle extends EventEmitter {
  #kv;
  #prefix;

  /**
   * @param {Keyspace} kv A client, or one of its keyspaces.
   * @param {{ prefix?: string }} [options] `prefix` starts all keys. Default "keyv/".
   */
  constructor(kv, options) {
    super();
    if (!(kv instanceof Keyspace)) throw invalid("pass a Client or keyspace: new KeyvCoracle(kv)");
    this.#kv = kv;
    this.#prefix = String(withOptions({ prefix: "keyv/" }, options, OPTIONS).prefix);
    /** Keyv 5 offers `iterator()` only for dialects on its own list, so this names one. */
    this.opts = { dialect: "redis", url: "" };
    /** The namespace, which Keyv sets. @type {string | undefined} */
    this.namespace = undefined;
  }

  /**
   * Reads a serialized entry; undefined if it is absent.
   * @param {string} key
   * @returns {Promise<any>}
   */
  async get(key) {
    return (await this.#kv.get(this.#start() + key))?.text;
  }

  /**
   * Reads many serialized entries.
   * @param {string[]} keys
   * @returns {Promise<any[]>}
   */
  async getMany(keys) {
    const entries = await this.#kv.multiGet(keys.map((key) => this.#start() + key));
    return entries.map((entry) => entry?.text);
  }

  /**
   * Stores a serialized entry.
   * @param {string} key
   * @param {string} value
   * @param {number} [ttlMs] Without it, with 0 or beyond 100 years, the entry never expires.
   * @returns {Promise<void>}
   */
  async set(key, value, ttlMs) {
    if (ttlMs && ttlMs > DURATION_MS_MAX) ttlMs = 0;
    if (ttlMs && ttlMs < 0) await this.#kv.delete(this.#start() + key);
    else await this.#kv.put(this.#start() + key, value, { ttlMs: ttlMs || undefined });
  }

  /**
   * Stores many serialized entries, but not atomically. Of several with one key, the last counts.
   * @param {{ key: string, value: string, ttl?: number | undefined }[]} entries
   * @returns {Promise<boolean[]>} True for each entry.
   */
  async setMany(entries) {
    const last = new Map(entries.map((entry) => [entry.key, entry]));
    await Promise.all(last.values().map(({ key, value, ttl }) => this.set(key, value, ttl)));
    return entries.map(() => true);
  }

  /**
   * Deletes an entry. Of concurrent calls, only one finds that it existed.
   * @param {string} key
   * @returns {Promise<boolean>} Whether it existed.
   */
  async delete(key) {
    return (await this.#kv.delete(this.#start() + key, { ifPresent: true })).applied;
  }

  /**
   * Deletes many entries.
   * @param {string[]} keys
   * @returns {Promise<boolean | boolean[]>} Whether each existed; one answer if all have the same.
   */
  async deleteMany(keys) {
    const existed = await Promise.all(keys.map((key) => this.delete(key)));
    return new Set(existed).size > 1 ? existed : existed.every(Boolean);
  }

  /**
   * Tests whether an entry exists.
   * @param {string} key
   * @returns {Promise<boolean>}
   */
  async has(key) {
    return (await this.#kv.get(this.#start() + key)) !== null;
  }

  /**
   * Tests which entries exist.
   * @param {string[]} keys
   * @returns {Promise<boolean[]>}
   */
  async hasMany(keys) {
    return (await this.getMany(keys)).map((value) => value !== undefined);
  }

  /**
   * Deletes the entries of this namespace.
   * @returns {Promise<void>}
   */
  async clear() {
    await this.#kv.deleteRange({ prefix: this.#start() });
  }

  /**
   * Lists the keys and serialized entries of a namespace.
   * @param {string} [namespace]
   * @returns {AsyncGenerator<[string, any], void>}
   */
  async *iterator(namespace) {
    const prefix = this.#start(namespace);
    for await (const item of this.#kv.scan({ prefix })) {
      yield [item.key.slice(prefix.length), item.text];
    }
  }

  /** Returns the start of a namespace's keys. Keyv's own prefix is optional and ambiguous. */
  #start(namespace = this.namespace) {
    return `${this.#prefix}${encodeURIComponent(namespace ?? "")}/`;
  }
}

exports.KeyvCoracle = KeyvCoracle;

// Stores the sessions of express-session.
//
// It keeps no tombstones: a logout is final because only existing keys are replaced. With
// tombstones, `clear` would need a write for each session, and `length` would read every value.
"use strict";

const { Session, Store } = require("express-session");
const {
  DURATION_MS_MAX,
  duration,
  flag,
  positiveDuration,
  rules,
  text,
  withOptions,
} = require("./checks.js");
const { invalid } = require("./errors.js");
const { Keyspace } = require("./keyspace.js");

/** @import { SessionData } from "express-session" */

/**
 * Options of a session store.
 * @typedef {object} SessionStoreOptions
 * @property {string} [prefix] Start of the keys; not empty. Default "session/".
 * @property {number} [ttlMs] Lifetime of a session whose cookie has no expiry. Default one day.
 * @property {number} [touchAfterMs] Extend an unchanged session only by at least this much.
 *   Each extension is a replicated write. Default 0.
 * @property {boolean} [disableTouch] Never extend an unchanged session. Default false.
 */

const DAY_MS = 86_400_000;
const OPTIONS = rules({
  prefix: text,
  ttlMs: positiveDuration,
  touchAfterMs: duration,
  disableTouch: flag,
});

/**
 * A store for express-session. Sessions expire with their cookies. A request that is still running
 * cannot bring back a session that was destroyed, cleared or has expired.
 * @example
 * const store = new SessionStore(kv);
 * app.use(session({ store, secret, resave: false, saveUninitialized: false }));
 */
class SessionStore extends Store {
  #kv;
  #options;
  /**
   * The ids under which session objects are known to have been stored. If such a key is absent,
   * the session has ended; for any other object, it is new.
   * @type {WeakMap<object, string>}
   */
  #storedAs = new WeakMap();

  /**
   * @param {Keyspace} kv A client, or one of its keyspaces.
   * @param {SessionStoreOptions} [options]
   */
  constructor(kv, options) {
    super();
    if (!(kv instanceof Keyspace)) throw invalid("pass a Client or keyspace: new SessionStore(kv)");
    const defaults = { prefix: "session/", ttlMs: DAY_MS, touchAfterMs: 0, disableTouch: false };
    withOptions(defaults, options, OPTIONS);
    if (!defaults.prefix) throw invalid("the prefix is empty, so clear() would delete other keys");
    // A stale read could return a session after its logout.
    this.#kv = kv.keyspace(kv.name, { consistency: "linearizable" });
    this.#options = defaults;
  }

  /**
   * Reads a session; null if it is absent or expired.
   * @param {string} id
   * @param {(error: Error | null, session?: SessionData | null) => void} callback
   */
  get(id, callback) {
    report(callback, async () => {
      const entry = await this.#kv.get(this.#options.prefix + id);
      const session = entry && /** @type {SessionData} */ (entry.json());
      if (session) this.#storedAs.set(session, id);
      return session;
    });
  }

  /**
   * Builds a request's session from the result of `get`. express-session calls it.
   * @param {Parameters<Store["createSession"]>[0]} request
   * @param {SessionData} data
   * @returns {ReturnType<Store["createSession"]>}
   */
  createSession(request, data) {
    const [session, id] = [super.createSession(request, data), this.#storedAs.get(data)];
    if (id !== undefined) this.#storedAs.set(session, id);
    return session;
  }

  /**
   * Stores a session, or deletes it if its cookie has expired. Does nothing if the session has
   * ended since it was read.
   * @param {string} id
   * @param {SessionData} session
   * @param {(error: Error | null) => void} [callback]
   */
  set(id, session, callback) {
    report(callback, async () => {
      const [key, ttlMs] = [this.#options.prefix + id, this.#ttlMs(session)];
      if (ttlMs <= 0) {
        await this.#kv.delete(key);
      } else if (this.#storedAs.get(session) === id) {
        await this.#kv.put(key, JSON.stringify(session), { ttlMs, ifPresent: true });
      } else {
        await this.#kv.put(key, JSON.stringify(session), { ttlMs });
        // A request may save its new session early, and again when it ends.
        if (session instanceof Session) this.#storedAs.set(session, id);
      }
    });
  }

  /**
   * Extends a session. Never shortens it, and keeps what other requests changed or destroyed.
   * @param {string} id
   * @param {SessionData} session
   * @param {(error: Error | null) => void} [callback]
   */
  touch(id, session, callback) {
    report(callback, async () => {
      const [key, ttlMs] = [this.#options.prefix + id, this.#ttlMs(session)];
      if (this.#options.disableTouch || ttlMs <= 0) return;
      const entry = await this.#kv.get(key);
      if (!entry) return;
      const now = await this.#kv.serverTimeMs();
      if (now + ttlMs - (entry.expiresAtMs ?? 0) < this.#options.touchAfterMs) return;
      const touched = { .../** @type {SessionData} */ (entry.json()), cookie: session.cookie };
      // If the condition fails, another request has just stored or destroyed the session.
      await this.#kv.put(key, JSON.stringify(touched), { ttlMs, ifVersion: entry.version });
    });
  }

  /**
   * Deletes a session.
   * @param {string} id
   * @param {(error: Error | null) => void} [callback]
   */
  destroy(id, callback) {
    report(callback, async () => void (await this.#kv.delete(this.#options.prefix + id)));
  }

  /**
   * Reads all sessions into memory, each with its `id`.
   * @param {(error: Error | null, sessions?: (SessionData & { id: string })[]) => void} callback
   */
  all(callback) {
    report(callback, async () => {
      const { prefix } = this.#options;
      const sessions = [];
      for await (const item of this.#kv.scan({ prefix })) {
        const session = /** @type {SessionData} */ (item.json());
        sessions.push({ ...session, id: item.key.slice(prefix.length) });
      }
      return sessions;
    });
  }

  /**
   * Counts the sessions by scanning their keys.
   * @param {(error: Error | null, length?: number) => void} callback
   */
  length(callback) {
    report(callback, async () => {
      const pages = this.#kv.scanPages({ prefix: this.#options.prefix, keysOnly: true });
      let count = 0;
      for await (const page of pages) count += page.items.length;
      return count;
    });
  }

  /**
   * Deletes all sessions.
   * @param {(error: Error | null) => void} [callback]
   */
  clear(callback) {
    const { prefix } = this.#options;
    report(callback, async () => void (await this.#kv.deleteRange({ prefix })));
  }

  /** @param {SessionData} session */
  #ttlMs(session) {
    const expires = session.cookie?.expires;
    if (!expires) return this.#options.ttlMs;
    const ttlMs = new Date(expires).getTime() - Date.now();
    if (Number.isNaN(ttlMs)) throw invalid("the cookie's expiry is no date: check its maxAge");
    // A date such as the year 9999 is a common way to say "never".
    return Math.min(ttlMs, DURATION_MS_MAX);
  }
}

/**
 * Passes the result of some work to a callback, once even if the callback throws.
 * @template T
 * @param {((error: Error | null, result?: T) => void) | undefined} callback
 * @param {() => Promise<T>} work
 */
function report(callback, work) {
  work().then(
    (result) => callback?.(null, result),
    (error) => callback?.(error),
  );
}

exports.SessionStore = SessionStore;

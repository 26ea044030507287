// Defines reads at one version of the whole cluster.
"use strict";

/** @import { Index } from "./indexes.js" */
/** @import { Keyspace } from "./keyspace.js" */
/** @import { CallOptions, Key, ScanOptions } from "./options.js" */
/** @import { Entry, KeyValue } from "./results.js" */

/**
 * The whole cluster at one version. It holds nothing on the nodes. Reads reject with "VersionGone"
 * once the version is older than the keyspace's history.
 */
class Snapshot {
  #keyspace;

  /**
   * Not for applications: use `snapshot()`.
   * @param {Keyspace} keyspace
   * @param {string} version
   */
  constructor(keyspace, version) {
    this.#keyspace = keyspace;
    /** A watch `after` it reports exactly the changes that the snapshot lacks. @type {string} */
    this.version = version;
  }

  /**
   * Returns the same snapshot for reads in another keyspace.
   * @param {string} name
   * @returns {Snapshot}
   */
  keyspace(name) {
    return new Snapshot(this.#keyspace.keyspace(name), this.version);
  }

  /**
   * Returns an index, whose queries read at this snapshot's version.
   * @param {string} name
   * @returns {Index}
   */
  index(name) {
    return this.#keyspace.index(name, { at: this.version });
  }

  /**
   * Reads a key.
   * @param {Key} key
   * @param {CallOptions} [options]
   * @returns {Promise<Entry | null>} Null if the key was absent.
   */
  get(key, options) {
    return this.#keyspace.get(key, { ...options, at: this.version });
  }

  /**
   * Reads many keys.
   * @param {Iterable<Key>} keys
   * @param {CallOptions} [options]
   * @returns {Promise<(Entry | null)[]>} One result for each key, in order.
   */
  multiGet(keys, options) {
    return this.#keyspace.multiGet(keys, { ...options, at: this.version });
  }

  /**
   * Reads a range in key order.
   * @param {Omit<ScanOptions, "at">} [options]
   * @returns {AsyncGenerator<KeyValue, void, undefined>}
   */
  scan(options) {
    return this.#keyspace.scan({ ...options, at: this.version });
  }
}

exports.Snapshot = Snapshot;

// Offers a cluster in memory for the tests of an application.
"use strict";

const { duration, rules, text, whole, withOptions } = require("./checks.js");
const { Client, memoryClusters } = require("./client.js");
const { mailbox } = require("./mailbox.js");
const { callNative } = require("./native.js");

/** @import { ClientOptions } from "./options.js" */

const KEYSPACE_OPTIONS = rules({ entity: text });
const count = whole(0, Number.MAX_SAFE_INTEGER);

/**
 * An empty cluster in memory, with nodes 1 to 3, behind real clients. It needs no server and opens
 * no port. Its controls take effect before they return.
 * @example
 * const cluster = new MemoryCluster();
 * cluster.loseAnswers(1);
 * await cluster.client().increment("visits"); // 1: sent twice, applied once
 */
class MemoryCluster {
  #cluster = mailbox().startCluster();
  /** Weak, so that an unused client closes as it would elsewhere. @type {WeakRef<Client>[]} */
  #clients = [];

  /**
   * Creates a client. It ignores credentials, tokens and the address map.
   * @param {ClientOptions} [options]
   * @returns {Client}
   */
  client(options) {
    const seeds = ["memory"];
    memoryClusters.set(seeds, this.#cluster);
    const client = new Client(seeds, options);
    this.#clients.push(new WeakRef(client));
    return client;
  }

  /**
   * Creates a keyspace, unless it exists with the same rule.
   * @param {string} name
   * @param {{ entity?: string }} [options] `entity` says which keys can share a batch: "whole"
   *   (default), or a rule such as "delimiter:/" or "prefix:8".
   */
  createKeyspace(name, options) {
    const { entity } = withOptions({ entity: "whole" }, options, KEYSPACE_OPTIONS);
    const checked = text(name, "the keyspace's name");
    callNative(() => this.#cluster.createKeyspace(checked, entity));
  }

  /**
   * Applies the next writes, retries included, but drops their responses.
   * @param {number} writes
   */
  loseAnswers(writes) {
    this.#control("loseAnswers", count(writes, "the number of writes"));
  }

  /**
   * Drops the next requests, retries included.
   * @param {number} requests
   */
  loseRequests(requests) {
    this.#control("loseRequests", count(requests, "the number of requests"));
  }

  /**
   * Delays every later request. 0 ends the delay.
   * @param {number} ms
   */
  delay(ms) {
    this.#control("delay", duration(ms, "the delay"));
  }

  /**
   * Advances the clock by which keys expire.
   * @param {number} ms
   */
  advance(ms) {
    this.#control("advance", duration(ms, "the time"));
  }

  /**
   * Stops a node. The shards that it leads are unavailable until it restarts or fails over.
   * @param {number} node
   */
  stop(node) {
    this.#control("stop", count(node, "the node"));
  }

  /**
   * Restarts a node, fully caught up.
   * @param {number} node
   */
  restart(node) {
    this.#control("restart", count(node, "the node"));
  }

  /**
   * Stops a node and elects new leaders for its shards. Another node must be running.
   * @param {number} node
   */
  failOver(node) {
    this.#control("failOver", count(node, "the node"));
  }

  /**
   * Counts the open connections of all clients.
   * @returns {number}
   */
  connections() {
    return callNative(() => this.#cluster.connections());
  }

  /**
   * Closes the clients that this cluster has created.
   * @returns {Promise<void>}
   */
  async close() {
    await Promise.all(this.#clients.splice(0).map((client) => client.deref()?.close()));
  }

  /**
   * @param {string} name
   * @param {number} number
   */
  #control(name, number) {
    callNative(() => this.#cluster.control(name, number));
  }
}

exports.MemoryCluster = MemoryCluster;

// Defines the client, which owns the connections.
"use strict";

const { RULES, base64url, list, text, withOptions } = require("./checks.js");
const { invalid } = require("./errors.js");
const { Keyspace } = require("./keyspace.js");
const { mailbox, unwrap } = require("./mailbox.js");

/** @import { Fields } from "./checks.js" */
/** @import { Cluster } from "./native.js" */
/** @import { CallOptions, ClientOptions } from "./options.js" */
/** @import { Stats } from "./results.js" */

/**
 * The in-memory clusters, by the arrays that stand for their seeds.
 * @type {WeakMap<object, Cluster>}
 */
const memoryClusters = new WeakMap();

/**
 * A client of a Coracle cluster, and its keyspace "default". Create one for each process or worker.
 *
 * It connects at the first call, finds each key's node, and retries through failovers. A retried
 * write is applied once. Only pending calls keep the process alive, so closing is optional.
 * @example
 * const kv = new Client("n1:7400,n2:7400");
 * await kv.put("user/42", JSON.stringify(user), { ttlMs: 3_600_000 });
 */
class Client extends Keyspace {
  #handle;

  /**
   * @param {string | readonly string[]} seeds Some nodes, such as "n1:7400,n2:7400".
   * @param {ClientOptions} [options]
   */
  constructor(seeds, options) {
    const parts = Array.isArray(seeds) ? list(seeds, "the seeds") : [seeds];
    const joined = parts.map((seed) => text(seed, 'the seeds ("host:port,host:port")')).join(",");
    // The message omits the URL, which may hold a password.
    if (/^rediss?:\/\//.test(joined)) {
      throw invalid('the seeds are a Redis URL: pass Coracle nodes as "host:port"');
    }
    const settings = withOptions({ seeds: joined }, options, RULES.client);
    const handle = mailbox().open(settings, memoryClusters.get(Object(seeds)));
    const { consistency, maxStalenessMs, anyReplica } = settings;
    super(handle, "default", { consistency, maxStalenessMs, anyReplica }, false);
    this.#handle = handle;
  }

  /**
   * Waits until a node responds. Optional: it reveals wrong seeds or credentials at startup.
   * @param {CallOptions} [options]
   * @returns {Promise<this>}
   */
  async connect(options) {
    await this.#call(withOptions({ kind: "connect" }, options, RULES.call));
    return this;
  }

  /**
   * Returns a URL-safe mark of everything this client has seen, for another client's `takeIn`.
   * @returns {Promise<string>}
   */
  async sessionMark() {
    return (await this.#call({ kind: "sessionMark" })).toString("base64url");
  }

  /**
   * Merges another client's `sessionMark`, so that "session" reads return nothing older. Rejects
   * with "InvalidArgument" if the mark is damaged or belongs to another cluster.
   * @param {string} mark
   * @returns {Promise<void>}
   */
  async takeIn(mark) {
    await this.#call({ kind: "takeIn", mark: base64url(mark, "the mark") });
  }

  /**
   * Returns the counts of calls, retries and hedges.
   * @returns {Promise<Stats>}
   */
  async stats() {
    return this.#call({ kind: "stats" });
  }

  /**
   * Releases all locks and closes the connections. Pending and later calls, on all keyspaces,
   * reject with "Closed".
   * @returns {Promise<void>}
   */
  async close() {
    await this.#call({ kind: "close" });
  }

  /** @param {Fields} fields */
  async #call(fields) {
    return unwrap(await mailbox().send(this.#handle, fields, false));
  }
}

exports.Client = Client;
exports.memoryClusters = memoryClusters;

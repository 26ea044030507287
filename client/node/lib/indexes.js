// Defines the queries of an index.
"use strict";

const { RULES, fieldValue, text, withOptions } = require("./checks.js");
const { invalid } = require("./errors.js");

/** @import { Fields } from "./checks.js" */
/** @import { CallOptions, FieldValue, QueryListOptions, QueryScanOptions } from "./options.js" */
/** @import { ScanShape } from "./options.js" */
/** @import { KeyValue, Listing } from "./results.js" */

/**
 * The calls of a keyspace that read a range or a query.
 * @typedef {object} Source
 * @property {(fields: Fields) => AsyncGenerator<KeyValue, void, undefined>} scan
 * @property {(fields: Fields) => Promise<Listing>} list
 */

/**
 * The keys of a query. `with` returns a new scan of the same values, with bounds or other options.
 * @typedef {AsyncGenerator<KeyValue, void, undefined> & {
 *   with(options: QueryScanOptions): AsyncGenerator<KeyValue, void, undefined>
 * }} QueryScan
 */

/**
 * An index of a keyspace. A query returns what a scan at its version would, filtered and ordered by
 * the fields and then by key. It rejects with "IndexNotFilled" until the index is filled.
 *
 * An argument's place alone decides whether it is a value or the options. So an object from a
 * request is refused as a value, and cannot widen a query.
 */
class Index {
  #source;
  #fields;

  /**
   * Not for applications: use `index()`.
   * @param {Source} source
   * @param {string} name
   * @param {string} [at]
   */
  constructor(source, name, at) {
    this.#source = source;
    this.#fields = { index: text(name, "the index's name"), ...(at !== undefined && { at }) };
  }

  /**
   * The index's name in its keyspace.
   * @returns {string}
   */
  get name() {
    return this.#fields.index;
  }

  /**
   * Reads the keys whose first fields have these values, at one version. The timeout applies to
   * each page.
   * @example
   * for await (const item of byAuthor.scan("ada")) show(item);
   * for await (const item of byAuthor.scan("ada").with({ gte: since, reverse: true })) show(item);
   * @param {FieldValue[]} values At least one.
   * @returns {QueryScan}
   */
  scan(...values) {
    const query = this.#query(values);
    const scan = (/** @type {QueryScanOptions | undefined} */ options) =>
      this.#source.scan(withOptions({ ...query }, options, RULES.queryScan));
    // A generator sends nothing before its first item is read, so the unused one costs no request.
    return Object.assign(scan(undefined), { with: scan });
  }

  /**
   * Reads one page of the keys whose first fields have these values, of which it needs at least
   * one. The last argument is always the options.
   * @example
   * const { items, cursor } = await channels.index("by-author").list("ada", { limit: 50 });
   * @param {[first: FieldValue, ...more: FieldValue[], options: QueryListOptions]} query
   * @returns {Promise<Listing>}
   */
  async list(...query) {
    const options = query.length > 1 ? query.pop() : undefined;
    const fields = this.#query(query);
    if (options === undefined) throw invalid("a list needs options after its values: give a limit");
    return this.#source.list(withOptions(fields, options, RULES.queryList));
  }

  /**
   * Reads the whole index like `scan`. Bounds apply to the first field.
   * @param {QueryScanOptions} [options]
   * @returns {AsyncGenerator<KeyValue, void, undefined>}
   */
  scanAll(options) {
    return this.#source.scan(withOptions({ ...this.#fields }, options, RULES.queryScan));
  }

  /**
   * Reads one page of the whole index. Bounds apply to the first field.
   * @param {QueryListOptions} options
   * @returns {Promise<Listing>}
   */
  async listAll(options) {
    return this.#source.list(withOptions({ ...this.#fields }, options, RULES.queryList));
  }

  /**
   * Reads the keys that no query finds, although they may have every field. Such a key's value is
   * no JSON, or a field is an array or an object.
   * @param {CallOptions & Pick<ScanShape, "limit" | "keysOnly">} [options]
   * @returns {AsyncGenerator<KeyValue, void, undefined>}
   */
  leftOut(options) {
    const fields = { ...this.#fields, leftOut: true };
    return this.#source.scan(withOptions(fields, options, RULES.leftOut));
  }

  /** @param {unknown[]} values */
  #query(values) {
    // An empty array that is spread into the call must not select every key.
    if (values.length === 0) {
      throw invalid("a query needs a value: call scanAll or listAll to read the whole index");
    }
    const equal = values.map((value, at) => fieldValue(value, `value ${at + 1} of the query`));
    return { ...this.#fields, equal };
  }
}

exports.Index = Index;

// Defines the queries of an index.
"use strict";

const { RULES, fieldValue, text, withOptions } = require("./checks.js");
const { invalid } = require("./errors.js");

/** @import { Fields, Rules } from "./checks.js" */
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
 * An index of a keyspace. A query returns what a scan at its version would, filtered and ordered by
 * the fields and then by key. It rejects with "IndexNotFilled" until the index is filled.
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
   * each page. An object in the last place is the options, so check the type of a value that comes
   * from a request.
   * @example
   * for await (const item of channels.index("by-author").scan("ada", { gte: since })) show(item);
   * @param {[...values: FieldValue[]] | [...values: FieldValue[], options: QueryScanOptions]} query
   * @returns {AsyncGenerator<KeyValue, void, undefined>}
   */
  scan(...query) {
    const hasOptions = Object.prototype.toString.call(query.at(-1)) === "[object Object]";
    const options = hasOptions ? query.pop() : undefined;
    if (hasOptions && query.length === 0 && Object.keys(Object(options)).length === 0) {
      throw invalid("an empty object is no value of a field: call scan() to read the whole index");
    }
    return this.#source.scan(this.#query(query, options, RULES.queryScan));
  }

  /**
   * Reads one page of the keys whose first fields have these values.
   * @example
   * const { items, cursor } = await channels.index("by-author").list("ada", { limit: 50 });
   * @param {[...values: FieldValue[], options: QueryListOptions]} query
   * @returns {Promise<Listing>}
   */
  async list(...query) {
    return this.#source.list(this.#query(query.slice(0, -1), query.at(-1), RULES.queryList));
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

  /**
   * @param {unknown[]} values
   * @param {unknown} options
   * @param {Rules} allowed
   */
  #query(values, options, allowed) {
    const equal = values.map((value, at) => fieldValue(value, `value ${at + 1} of the query`));
    return withOptions({ ...this.#fields, equal }, options, allowed);
  }
}

module.exports = { Index };

// Reads the nodes' history, from which every rate and latency of a node or the cluster comes.

import { clock, duration } from "./format.js";
import { choice, empty } from "./parts.js";
import { fresh, read, state } from "./store.js";

/** @import { History, Series } from "./views.js" */

/** Nodes add a sample every 10 seconds. */
const EVERY_MS = 10_000;
/** The samples of the shortest span. */
const MINUTES_SAMPLES = 60;

/**
 * An answer keeps its shortened form, or it would be painted again.
 * @type {WeakMap<History, History>}
 */
const shortened = new WeakMap();

/** Returns the history of the chosen span. */
export function readHistory() {
  const answer = read("History", { span: state.span === "day" ? "day" : "hour" }, EVERY_MS);
  if (state.span !== "minutes" || !answer.data) return answer;
  if (!shortened.has(answer.data)) shortened.set(answer.data, lastMinutes(answer.data));
  return { ...answer, data: shortened.get(answer.data) };
}

/** @param {History} history @returns {History} */
function lastMinutes({ nodes, cluster, leaderChanges, ...rest }) {
  /** @template {object} T @param {T} fields */
  const cut = (fields) => {
    const entries = Object.entries(fields).map(([name, it]) => [
      name,
      Array.isArray(it) ? it.slice(-MINUTES_SAMPLES) : it,
    ]);
    return /** @type {T} */ (Object.fromEntries(entries));
  };
  return { ...cut(rest), cluster: cut(cluster), nodes: nodes.map(cut), leaderChanges };
}

/** Returns the figures of the latest 10-second sample, whatever the span, and its time in words. */
export function readLatest() {
  const history = fresh(read("History", { span: "hour" }, EVERY_MS));
  const endMs = history?.timesMs.at(-1);
  return {
    period: endMs == null ? "" : `${duration(history?.stepMs)} to ${clock(endMs)}`,
    /** @param {keyof Series} field @param {number} [node] Without it, of all nodes together. */
    figure: (field, node) =>
      (node ? history?.nodes.find((it) => it.id === node) : history?.cluster)?.[field].at(-1),
  };
}

export function spanChoice() {
  const spans = { minutes: "10 min", hour: "Hour", day: "Day" };
  return choice("Time span", spans, state.span, (it) => (state.span = it));
}

/** @param {History} history */
export function noSamples({ stepMs }) {
  const wait = stepMs > 60_000 ? "5 minutes" : "10 seconds";
  return empty(`There is no history yet. Nodes take a sample every ${wait}.`);
}

// Looks up the findings about a part of the cluster, so that no view shows it as better.

import { title } from "./format.js";
import { read } from "./store.js";

/** @import { Tone } from "./parts.js" */
/** @import { Finding } from "./views.js" */
/** @typedef {[tone: Tone, word: string]} State */

/** Orders tones, the worst first. */
export const SEVERITY = { critical: 0, warning: 1, busy: 2, good: 3, quiet: 3 };

/** A diagnosis asks all nodes, so it is read less often than the lists. */
export const readDiagnosis = () => read("Diagnosis", {}, 2000);

/** @param {Finding} finding @returns {Tone} */
export const toneOf = ({ severity }) => (severity === "info" ? "busy" : severity);

/** @param {Finding} finding @returns {State} */
export const stateOf = (finding) => [toneOf(finding), title(finding.problem)];

/** Among findings of one severity, these come first, and the last of them before all. */
const URGENT = ["node_down", "quorum_lost"];

/** @param {Finding} one @param {Finding} other */
const byUrgency = (one, other) =>
  SEVERITY[toneOf(one)] - SEVERITY[toneOf(other)] ||
  URGENT.indexOf(other.problem) - URGENT.indexOf(one.problem);

/** Returns a cause, or its consequence if that is worse. @param {Finding} cause */
export function worstOf(cause) {
  const critical = cause.consequences.filter((it) => it.severity === "critical");
  return [cause, ...critical].sort(byUrgency)[0];
}

/** Returns the causes, with the worst outcome first. @param {Finding[]} causes */
export const ranked = (causes) => causes.toSorted((a, b) => byUrgency(worstOf(a), worstOf(b)));

/** Returns the warnings and critical findings, the worst first. They last until the next answer. */
export function troubles() {
  const causes = readDiagnosis().data?.findings ?? [];
  const all = [...causes, ...causes.flatMap((it) => it.consequences)];
  return all.filter((it) => it.severity !== "info").sort(byUrgency);
}

/** @param {number} id */
export const ofNode = (id) => troubles().filter((it) => it.subject === `n${id}`);

/**
 * Returns the troubles whose evidence names something, such as `queue mail`.
 * @param {string} words @param {RegExp} problems
 */
export function about(words, problems) {
  const names = (/** @type {Finding} */ it) => ` ${it.evidence} `.includes(` ${words} `);
  return troubles().filter((it) => problems.test(it.problem) && names(it));
}

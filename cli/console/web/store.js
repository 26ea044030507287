// Keeps the latest answers and the page's state, and polls what the last drawing has read.

import { CallError, get, post, queryText } from "./api.js";

/** @import { Queries, Reads } from "./views.js" */

/**
 * @template T
 * @typedef {object} Answer
 * @property {T} [data] The latest content, which a later failure keeps, unless it is a refusal.
 * @property {CallError} [failure] Of the latest call.
 * @property {number} atMs When `data` arrived.
 * @property {number} askedMs When the latest call began.
 * @property {number} [oldMs] When `data` counts as old, if the running call has not ended by then.
 * @property {boolean} isRunning
 */

/** Polling period of a read that is made only on request. */
export const ONCE = Infinity;
/** Answers that are kept for a return to their view. Beyond it, those not in use are dropped. */
const ANSWERS_MAX = 64;
/** A call that has run this long marks its last answer as old. Silent nodes cost up to 2 s. */
const OVERDUE_MS = 4000;
/**
 * The same, for an answer that was already old when its view returned. It only avoids a flicker.
 */
const RETURNED_MS = 500;
const TICK_MS = 100;

export const state = {
  isFrozen: false,
  isUtc: true,
  /** Whether the console has refused the secret. */
  isLockedOut: false,
  /** @type {"minutes" | "hour" | "day"} */
  span: "hour",
  /** @type {"p99" | "median"} */
  latency: "p99",
  /** @type {"cluster" | "nodes"} */
  lines: "cluster",
  intervalMs: 1000,
};

/** @type {Map<string, Answer<unknown>>} */
const answers = new Map();
/** @type {Map<string, { kind: string, query: object, everyMs: number }>} */
const wanted = new Map();
let draw = () => {};
let isScheduled = false;
let drawnMs = 0;

/**
 * Returns the latest answer, and keeps it fresh as long as each drawing asks for it.
 * @template {keyof Reads} Kind
 * @param {Kind} kind
 * @param {Kind extends keyof Queries ? Queries[Kind] : object} [query]
 * @param {number} [everyMs] The period, unless the cluster's size calls for a longer one.
 */
export function read(kind, query, everyMs = 0) {
  const key = `${kind}?${queryText(query ?? {})}`;
  const period = kind === "Demo" ? everyMs : Math.max(everyMs, state.intervalMs);
  wanted.set(key, { kind, query: query ?? {}, everyMs: period });
  if (!answers.has(key)) answers.set(key, { atMs: 0, askedMs: 0, isRunning: false });
  return /** @type {Answer<Reads[Kind]>} */ (answers.get(key));
}

/** Makes the reads of a kind due at once. @param {keyof Reads} kind */
export function refresh(kind) {
  for (const [key, answer] of answers) if (key.startsWith(`${kind}?`)) answer.askedMs = 0;
  redraw();
}

/** Repeats the reads that were refused. */
export async function retry() {
  await post("retry").catch(() => {});
  for (const answer of answers.values()) if (answer.failure) answer.askedMs = 0;
}

/** @param {Answer<unknown>} answer */
export function isOld(answer) {
  if (answer.failure) return true;
  return answer.isRunning && Date.now() > (answer.oldMs ?? Infinity);
}

/**
 * Returns the content unless it is old, for a figure that has no room for its age.
 * @template T @param {Answer<T>} answer
 */
export const fresh = (answer) => (isOld(answer) ? undefined : answer.data);

/** Draws the page in the next frame. */
export function redraw() {
  if (isScheduled) return;
  isScheduled = true;
  requestAnimationFrame(() => {
    isScheduled = false;
    drawnMs = Date.now();
    wanted.clear();
    draw();
    poll();
  });
}

/**
 * Returns a listener that changes some state, and then draws.
 * @template [E=Event] @param {(event: E) => unknown} change
 */
export function on(change) {
  return (/** @type {E} */ event) => {
    change(event);
    redraw();
  };
}

/** @param {() => void} drawPage */
export function start(drawPage) {
  draw = drawPage;
  redraw();
  setInterval(() => {
    // Ages grow even if no answer arrives.
    if (Date.now() - drawnMs > 1000) redraw();
    else poll();
  }, TICK_MS);
}

function poll() {
  if (document.hidden || state.isLockedOut) return;
  for (const [key, answer] of answers) {
    const want = wanted.get(key);
    if (!want) {
      if (answers.size > ANSWERS_MAX && !answer.isRunning) answers.delete(key);
      continue;
    }
    const rests = state.isFrozen || answer.failure?.status === 403;
    const isDue = answer.askedMs === 0 || (!rests && Date.now() - answer.askedMs >= want.everyMs);
    if (isDue && !answer.isRunning) void ask(key, want, answer);
  }
}

/**
 * @param {string} key @param {{ kind: string, query: object, everyMs: number }} want @param {Answer<unknown>} answer
 */
async function ask(key, { kind, query, everyMs }, answer) {
  const wasFrozen = state.isFrozen;
  const now = Date.now();
  const hasRested = answer.atMs > 0 && now - answer.atMs > everyMs + OVERDUE_MS;
  const oldMs = now + (hasRested ? RETURNED_MS : OVERDUE_MS);
  Object.assign(answer, { isRunning: true, askedMs: now, oldMs });
  try {
    let data = await get(kind, query);
    while (data === undefined && wanted.has(key) && !document.hidden) data = await get(kind, query);
    if (data === undefined) answer.askedMs = 0;
    else if (wasFrozen || !state.isFrozen || !answer.data) {
      Object.assign(answer, { data, failure: undefined, atMs: Date.now() });
    }
  } catch (error) {
    answer.failure = CallError.of(error);
    if ([403, 404].includes(answer.failure.status)) answer.data = undefined;
    if (answer.failure.status === 401) state.isLockedOut = true;
  }
  answer.isRunning = false;
  redraw();
}

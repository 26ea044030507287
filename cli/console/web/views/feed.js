// Shows subscriptions with their lag, and on request the queues and dead letters.

import { link } from "../address.js";
import { about } from "../diagnosis.js";
import { ago, count, duration, sentence } from "../format.js";
import {
  answered,
  badge,
  bar,
  card,
  choice,
  coracle,
  empty,
  note,
  PAGE_ITEMS,
  runbookBadge,
  standing,
  table,
} from "../parts.js";
import { fresh, on, ONCE, read, refresh } from "../store.js";
import { bytesOf, exact } from "../text.js";
import { html } from "../vendor/lit-html/lit-html.js";

/** @import { Reads, Subscription } from "../views.js" */

/** From this share of `--keep`, a subscription is close to losing changes. */
const LAG_SHARE_HIGH = 0.5;

const LIST_EVERY_MS = 3000;
const COUNT_EVERY_MS = 10_000;

let isCounted = false;
/**
 * Whose dead letters or tasks are shown.
 * @type {{ kind: "DeadLetterList" | "DeadTaskList", name: string } | undefined}
 */
let dead;
/** The chosen one of several rings. */
let ring = "default";

/** Returns a keyspace of each ring that has one, by which commands select it. */
function ringKeyspaces() {
  const keyspaces = read("KeyspaceList", {}, COUNT_EVERY_MS).data?.items ?? [];
  return new Map(keyspaces.flatMap((it) => (it.ring ? [[it.ring, it.name]] : [])));
}

function scope() {
  const keyspace = ringKeyspaces().get(ring);
  return keyspace ? { keyspace } : {};
}

/** Adds the ring to a command. @param {string} command */
function inRing(command) {
  const { keyspace } = scope();
  return keyspace ? `${command} --keyspace ${keyspace}` : command;
}

function ringChoice() {
  const names = [...ringKeyspaces().keys()];
  if (!names.includes(ring)) ring = names[0] ?? "default";
  if (names.length < 2) return "";
  const options = Object.fromEntries(names.map((it) => [it, `Ring ${it}`]));
  return choice("Ring", options, ring, (it) => ((ring = it), (dead = undefined)));
}

export function feed() {
  const rings = ringChoice();
  const ask = on(() => ((isCounted = true), refresh("QueueList")));
  const areFew = areTasksFew();
  const counts = (isCounted || areFew) && read("QueueList", scope(), areFew ? COUNT_EVERY_MS : ONCE);
  const age = counts && counts.data ? `Counted ${ago(counts.atMs)}` : "";
  const tools = html`<span class="muted">${age}</span> <button @click=${ask}>Count tasks</button>`;
  const unasked = empty("Counting reads the key of every task, so many are counted on request.");
  const listed = answered(read("SubscriptionList", scope(), LIST_EVERY_MS), subscriptions);
  return html`${card("Subscriptions", listed, rings)}
  ${card("Queues", counts ? answered(counts, queues) : unasked, tools)}${deadOnes()}`;
}

/** Queues that fit in a page of keys are counted unasked, which costs no more. */
function areTasksFew() {
  const keyspaces = fresh(read("KeyspaceList", {}, COUNT_EVERY_MS))?.items;
  if (!keyspaces) return false;
  // The first queue creates its keyspace.
  const keyspace = ring === "default" ? "queues" : `queues-${ring}`;
  if (!keyspaces.some((it) => it.name === keyspace)) return true;
  const keys = fresh(read("EntryList", { keyspace }, COUNT_EVERY_MS))?.items;
  return keys !== undefined && keys.length < PAGE_ITEMS;
}

/** @param {NonNullable<typeof dead>["kind"]} kind @param {string} name */
function show(kind, name) {
  const choose = on(() => ((dead = { kind, name }), refresh(kind)));
  return html`<button class="small" aria-label="Show the dead ones of ${name}" @click=${choose}>
    Show
  </button>`;
}

/** @param {Subscription} it */
function prefix(it) {
  return bytesOf(it.prefix).length ? html`<span class="tag">${exact(it.prefix, 60)}</span>` : "";
}

/** @param {Subscription} it */
function lag({ lagMs, keepMs }) {
  return html`<div class="paired">
    ${bar(lagMs / keepMs, lagMs / keepMs >= LAG_SHARE_HIGH ? "warning" : "")}
    <span>${duration(lagMs)} of ${duration(keepMs)}</span>
  </div>`;
}

/**
 * Returns the findings about a queue or subscription of the chosen ring.
 * @param {string} words @param {RegExp} problems @param {string} [keyspace]
 */
function findingsOf(words, problems, keyspace) {
  return about(words, problems).filter(({ evidence }) => {
    const [, kind, name] = /^\S+ \S+ of (ring|keyspace) (\S+)/.exec(evidence) ?? [];
    return kind === "keyspace" ? name === keyspace : (name ?? "default") === ring;
  });
}

/** @param {Subscription} it */
function state({ name, keyspace, state, lagMs, keepMs }) {
  const found = findingsOf(`subscription ${name}`, /^(subscription_|dead_letters)/, keyspace);
  // Findings come later than the lag, and need the role `monitor`.
  if (!found.length && state === "active" && lagMs / keepMs >= LAG_SHARE_HIGH) {
    const isOver = lagMs > keepMs;
    const late = isOver ? badge("critical", "Beyond --keep") : badge("warning", "Late");
    const runbook = isOver ? "subscription_gap" : "subscription_late";
    return html`<a href=${link({ runbook })}>${late}</a>`;
  }
  const tones = /** @type {const} */ ({ active: "good", loading: "busy", orphaned: "warning" });
  return standing([tones[state], sentence(state)], found);
}

/** @param {Reads["SubscriptionList"]} list */
function subscriptions({ items }) {
  if (!items.length)
    return empty(
      "There is no subscription. This command creates one:",
      "subscription create NAME --keyspace KEYSPACE",
    );
  const all = table(
    "Subscriptions",
    [
      ["Name", (it) => html`<strong>${it.name}</strong>`],
      ["State", state],
      ["Keyspace", (it) => html`${it.keyspace} ${prefix(it)}`],
      ["Members", (it) => count(it.members), "number"],
      ["Lag against --keep", lag, "whole"],
      ["Dead letters", (it) => show("DeadLetterList", it.name), "number"],
    ],
    items,
    (it) => it.name,
  );
  return html`${all}${note("A subscription has acknowledged every change older than its lag.")}`;
}

/** @param {Reads["QueueList"]} list */
function queues({ items }) {
  if (!items.length)
    return empty("There is no queue. This command creates one:", inRing("queue create NAME"));
  const troubles = (/** @type {string} */ name) =>
    findingsOf(`queue ${name}`, /^(queue_|dead_tasks)/).map(runbookBadge);
  return table(
    "Queues",
    [
      ["Name", (it) => html`<strong>${it.name}</strong> ${troubles(it.name)}`],
      ["Tasks due", (it) => count(it.due), "number"],
      ["Delayed or taken", (it) => count(it.later), "number"],
      [
        "Dead tasks",
        (it) => html`${count(it.dead)} ${it.dead ? show("DeadTaskList", it.name) : ""}`,
        "number",
      ],
    ],
    items,
    (it) => it.name,
  );
}

/** Says that a list has more than its page. @param {unknown[]} items @param {string} command */
function rest(items, command) {
  if (items.length <= PAGE_ITEMS) return "";
  return empty(
    `These are the first ${PAGE_ITEMS}. This command lists more:`,
    inRing(`${command} --limit 1000`),
  );
}

function deadOnes() {
  if (!dead) return "";
  const { kind, name } = dead;
  const query = { ...scope(), name };
  if (kind === "DeadLetterList") {
    const letters = answered(read(kind, query, LIST_EVERY_MS), ({ items }) => {
      if (!items.length) return empty("There is no dead letter.");
      return html`${table(
        "Dead letters",
        [
          ["Key", (it) => exact(it.key, 200)],
          ["Change", (it) => it.type],
          ["Created", (it) => ago(it.createdMs), "number"],
        ],
        items.slice(0, PAGE_ITEMS),
      )}${rest(items, `subscription dead ${name}`)}`;
    });
    return card(`Dead letters of ${name}`, letters);
  }
  const tasks = answered(read(kind, query, LIST_EVERY_MS), ({ items }) => {
    if (!items.length) return empty("There is no dead task.");
    return html`${table(
      "Dead tasks",
      [
        ["Body", (it) => exact(it.body, 200)],
        ["Attempts", (it) => count(it.attempts), "number"],
        ["Created", (it) => ago(it.createdMs), "number"],
      ],
      items.slice(0, PAGE_ITEMS),
    )}${coracle(inRing(`queue retry ${name} --all`))}${rest(items, `queue dead ${name}`)}`;
  });
  return card(`Dead tasks of ${name}`, tasks);
}

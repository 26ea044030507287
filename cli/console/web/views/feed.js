// Shows subscriptions with their lag, and on request the queues and dead letters.

import { ago, count, duration, sentence } from "../format.js";
import { answered, badge, bar, card, choice, coracle, empty, note, table } from "../parts.js";
import { fresh, on, ONCE, read, refresh } from "../store.js";
import { bytesOf, exact } from "../text.js";
import { html } from "../vendor/lit-html/lit-html.js";

/** @import { Reads, Subscription } from "../views.js" */

/** From this share of `--keep`, a subscription is close to losing changes. */
const LAG_SHARE_HIGH = 0.5;

/** A page of keys. Queues that fit in one are counted unasked, which costs no more. */
const PAGE_KEYS = 100;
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
  const listed = answered(read("SubscriptionList", scope(), 3000), subscriptions);
  return html`${card("Subscriptions", listed, rings)}
  ${card("Queues", counts ? answered(counts, queues) : unasked, tools)}${deadOnes()}`;
}

function areTasksFew() {
  const keyspaces = fresh(read("KeyspaceList", {}, COUNT_EVERY_MS))?.items;
  if (!keyspaces) return false;
  // The first queue creates its keyspace.
  const keyspace = ring === "default" ? "queues" : `queues-${ring}`;
  if (!keyspaces.some((it) => it.name === keyspace)) return true;
  const keys = fresh(read("EntryList", { keyspace }, COUNT_EVERY_MS))?.items;
  return keys !== undefined && keys.length < PAGE_KEYS;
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

/** @param {Reads["SubscriptionList"]} list */
function subscriptions({ items }) {
  if (!items.length)
    return empty(
      "There is no subscription. This command creates one:",
      "subscription create NAME --keyspace KEYSPACE",
    );
  const tones = /** @type {const} */ ({ active: "good", loading: "busy", orphaned: "warning" });
  const all = table(
    "Subscriptions",
    [
      ["Name", (it) => html`<strong>${it.name}</strong>`],
      ["State", (it) => badge(tones[it.state], sentence(it.state))],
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
  return table(
    "Queues",
    [
      ["Name", (it) => html`<strong>${it.name}</strong>`],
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

function deadOnes() {
  if (!dead) return "";
  const { kind, name } = dead;
  if (kind === "DeadLetterList") {
    const letters = answered(read(kind, { ...scope(), name }, ONCE), ({ items }) => {
      if (!items.length) return empty("There is no dead letter.");
      return table(
        "Dead letters",
        [
          ["Key", (it) => exact(it.key, 200)],
          ["Change", (it) => it.type],
          ["Created", (it) => ago(it.createdMs), "number"],
        ],
        items,
      );
    });
    return card(`Dead letters of ${name}`, letters);
  }
  const tasks = answered(
    read(kind, { ...scope(), name }, ONCE),
    ({ items }) =>
      html`${table(
        "Dead tasks",
        [
          ["Body", (it) => exact(it.body, 200)],
          ["Attempts", (it) => count(it.attempts), "number"],
          ["Created", (it) => ago(it.createdMs), "number"],
        ],
        items,
      )}${coracle(inRing(`queue retry ${name} --all`))}`,
  );
  return card(`Dead tasks of ${name}`, tasks);
}

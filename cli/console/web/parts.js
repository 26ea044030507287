// The pieces that all views are made of.

import { link } from "./address.js";
import { SEVERITY, stateOf } from "./diagnosis.js";
import { ago, count, sentence, UNKNOWN } from "./format.js";
import { isOld, on, read, retry } from "./store.js";
import { message, visible } from "./text.js";
import { repeat } from "./vendor/lit-html/directives/repeat.js";
import { html, nothing } from "./vendor/lit-html/lit-html.js";

/** @import { CallError } from "./api.js" */
/** @import { State } from "./diagnosis.js" */
/** @import { Finding } from "./views.js" */
/** @import { Answer } from "./store.js" */
/** @typedef {"good" | "busy" | "quiet" | "warning" | "critical"} Tone */
/**
 * A heading, how to draw a cell, and its class: `number` aligns right.
 * @template Row @typedef {[string, (row: Row) => unknown, string?]} Column
 */

/** Rows of a table, which keeps a drawing quick. The rest is counted. */
const ROWS_MAX = 200;
/** Keys, letters or tasks on a page. The console sends one more if others follow. */
export const PAGE_ITEMS = 100;
/** Tables with more columns become a block for each row where they are narrow. */
const NARROW_COLUMNS_MAX = 4;

/** @type {Record<number, string>} */
const FAILURES = { 400: "Not valid", 403: "Refused", 404: "Not found", 409: "Not available" };

/** The disclosures that the user has opened or closed. @type {Map<string, boolean>} */
const opened = new Map();

/** @param {string} heading @param {unknown} content @param {unknown} [tools] */
export function card(heading, content, tools) {
  return html`<section class="card">
    <header>
      <h2>${heading}</h2>
      ${tools ? html`<div class="tools">${tools}</div>` : ""}
    </header>
    ${content}
  </section>`;
}

/** A state as a word, with a shape for its tone. @param {Tone} tone @param {unknown} word */
export const badge = (tone, word) => html`<span class="badge ${tone}">${word}</span>`;

/** A finding as a state that leads to its runbook. @param {Finding} finding */
export const runbookBadge = (finding) =>
  html`<a href=${link({ runbook: finding.problem })}>${badge(...stateOf(finding))}</a>`;

/**
 * A state with the findings about the same thing, which replace one that looks good.
 * @param {State} state @param {Finding[]} findings
 */
export function standing([tone, word], findings) {
  const isKept = !findings.length || SEVERITY[tone] < SEVERITY.good;
  return html`${isKept ? badge(tone, word) : ""} ${findings.map(runbookBadge)}`;
}

/** @param {number | null} id */
export function nodeLink(id) {
  return id ? html`<a href=${link({ node: id })}>n${id}</a>` : UNKNOWN;
}

/** @param {number | null} id */
export function shardLink(id, prefix = "") {
  if (id == null) return UNKNOWN;
  return html`<a href=${link({ shard: id })}>${id === 0 ? "meta" : `${prefix}${id}`}</a>`;
}

/** @template T @param {T[]} items @param {(item: T) => unknown} draw */
export function some(items, draw, limit = 8) {
  const shown = items.slice(0, limit).map((it, index) => html`${index ? ", " : ""}${draw(it)}`);
  return html`${shown}${items.length > limit ? ` and ${count(items.length - limit)} more` : ""}`;
}

/** A bar, which is dashed if its share is unknown. @param {number | null} share */
export function bar(share, tone = "") {
  if (share == null || Number.isNaN(share)) return html`<span class="bar unknown"></span>`;
  return html`<span class="bar ${tone}"
    ><i .style=${`width:${Math.min(1, share) * 100}%`}></i
  ></span>`;
}

/** Labelled figures. @param {([string, unknown] | false | null | undefined)[]} pairs */
export function facts(pairs, kind = "facts") {
  const drawn = pairs.map((it) =>
    it
      ? html`<div>
          <dt>${it[0]}</dt>
          <dd>${it[1]}</dd>
        </div>`
      : "",
  );
  return html`<dl class=${kind}>${drawn}</dl>`;
}

/** A command for the terminal. The console never runs it. @param {string} text */
export function command(text) {
  /** @param {{ currentTarget: HTMLElement }} event */
  const copy = async ({ currentTarget: button }) => {
    await navigator.clipboard.writeText(text);
    button.textContent = "Copied";
    setTimeout(() => (button.textContent = "Copy"), 1500);
  };
  return html`<div class="command">
    <code>${visible(text, true)}</code><button class="small" @click=${copy}>Copy</button>
  </div>`;
}

/** Makes a text one word for a shell. @param {string} word */
export const quoted = (word) =>
  /^[\w.,:/-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`;

/**
 * Adds the flags that name this cluster to a command, so that pasting it reaches no other.
 * @param {string} line
 */
export function withFlags(line) {
  return [line, ...(read("Console").data?.flags ?? []).flat().map(quoted)].join(" ");
}

/** A command of `coracle` for this cluster. @param {string} words */
export const coracle = (words) => command(withFlags(`coracle ${words}`));

/** Says what the figures above it mean. @param {unknown} text */
export const note = (text) => html`<p class="note">${text}</p>`;

/** Says that there is nothing, and which command changes that. @param {string} text */
export function empty(text, next = "") {
  return html`<div class="empty">
    <p>${text}</p>
    ${next ? coracle(next) : ""}
  </div>`;
}

/**
 * Buttons of which one is chosen.
 * @template {string} T
 * @param {string} label @param {Partial<Record<T, string>>} options @param {T} chosen
 * @param {(value: T) => unknown} choose
 */
export function choice(label, options, chosen, choose) {
  const buttons = /** @type {[T, string][]} */ (Object.entries(options)).map(
    ([value, name]) =>
      html`<button aria-pressed=${value === chosen} @click=${on(() => choose(value))}>
        ${name}
      </button>`,
  );
  return html`<div class="choice" role="group" aria-label=${label}>${buttons}</div>`;
}

/**
 * Content that is drawn, and so read, only while it is open.
 * @param {string} id @param {unknown} summary @param {() => unknown} content
 */
export function disclosure(id, summary, content, opensAtFirst = false) {
  const isOpen = opened.get(id) ?? opensAtFirst;
  const toggle = on((event) => (event.preventDefault(), opened.set(id, !isOpen)));
  return html`<details ?open=${isOpen}>
    <summary @click=${toggle}>${summary}</summary>
    ${isOpen ? content() : ""}
  </details>`;
}

/**
 * @template Row
 * @param {string} label @param {Column<Row>[]} columns @param {Row[]} rows
 * @param {(row: Row, index: number) => unknown} [identify] Keeps the focus in a row that moves.
 */
export function table(label, columns, rows, identify = (_, index) => index, limit = ROWS_MAX) {
  const cells = (/** @type {Row} */ row) =>
    columns.map(
      ([name, draw, kind]) =>
        html`<td class=${kind ?? nothing} data-label=${name}>${draw(row)}</td>`,
    );
  const head = columns.map(([name, , kind]) => html`<th class=${kind ?? nothing}>${name}</th>`);
  const more = rows.length - limit;
  return html`<div class="table ${columns.length > NARROW_COLUMNS_MAX ? "stacks" : ""}">
    <table aria-label=${label}>
      <thead>
        <tr>
          ${head}
        </tr>
      </thead>
      <tbody>
        ${repeat(
          rows.slice(0, limit),
          identify,
          (row) =>
            html`<tr>
              ${cells(row)}
            </tr>`,
        )}
      </tbody>
    </table>
    ${more > 0 ? html`<p class="note">${count(more)} more are not shown.</p>` : ""}
  </div>`;
}

/** @param {CallError} error */
export function failure(error) {
  const isRefusal = error.status === 403;
  return html`<div class="failure">
    <p>
      ${badge("warning", FAILURES[error.status] ?? "No answer")} ${message(sentence(error.message))}
    </p>
    ${error.next ? html`<p class="muted">${message(error.next, true)}</p>` : ""}
    ${error.status === 503 ? html`<p><a href="#/overview">See the findings</a></p>` : ""}
    ${isRefusal ? html`<button @click=${retry}>Ask again</button>` : ""}
  </div>`;
}

/**
 * Draws an answer. An old one is grey and says its age, and a missing one says why.
 * @template T @param {Answer<T>} answer @param {(data: T) => unknown} draw
 */
export function answered(answer, draw) {
  const old = isOld(answer);
  const findings = html`<a href="#/overview">See the findings</a>`;
  if (answer.data === undefined) {
    if (answer.failure) return failure(answer.failure);
    return html`<p class="waiting">${old ? html`No answer yet. ${findings}` : "Reading…"}</p>`;
  }
  const why = answer.failure?.message ?? "the cluster has not answered since";
  const age = html`<p class="age">
    ${badge("warning", `Read ${ago(answer.atMs)}`)} ${visible(sentence(why))}. ${findings}
  </p>`;
  return html`${old ? age : ""}
    <div class="answer ${old ? "old" : ""}">${draw(answer.data)}</div>`;
}

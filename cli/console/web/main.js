// Starts the page, and draws its frame: the rail, the top bar, the view and the panel.

import { current, link, select } from "./address.js";
import { adoptSecret } from "./api.js";
import { answering, readCluster } from "./cluster.js";
import { ranked, readDiagnosis, toneOf, troubles, worstOf } from "./diagnosis.js";
import { ago, title } from "./format.js";
import { badge, command } from "./parts.js";
import { fresh, isOld, on, read, redraw, start, state } from "./store.js";
import { html, nothing, render, svg } from "./vendor/lit-html/lit-html.js";
import { backups } from "./views/backups.js";
import { feed } from "./views/feed.js";
import { keys, stopWatch } from "./views/keys.js";
import { load } from "./views/load.js";
import { nodes } from "./views/nodes.js";
import { operations } from "./views/operations.js";
import { overview } from "./views/overview.js";
import { panel } from "./views/panel.js";
import { shards } from "./views/shards.js";
import { slow } from "./views/slow.js";

/**
 * Each view's name, drawing and icon, in the order of their digits.
 * @type {[string, () => unknown, string][]}
 */
const VIEWS = [
  [
    "overview",
    overview,
    "M8 2a6 6 0 1 0 0 12A6 6 0 0 0 8 2zm0 3.5a2.5 2.5 0 1 0 0 5 2.5 2.5 0 0 0 0-5z",
  ],
  ["nodes", nodes, "M2.5 2.5h11v4.5h-11zM2.5 9h11v4.5h-11zM5 4.75h.01M5 11.25h.01"],
  ["shards", shards, "M8 2a6 6 0 1 0 0 12A6 6 0 0 0 8 2zM8 2v6l5 3.2M8 8l-5 3.2"],
  ["operations", operations, "M2.5 5h11L11 2.5M13.5 11h-11L5 13.5"],
  ["load", load, "M1.5 8.5h3l2-5.5 3 10 2-4.5h3"],
  ["slow", slow, "M8 2a6 6 0 1 0 0 12A6 6 0 0 0 8 2zM8 4.8V8l2.2 1.5"],
  ["backups", backups, "M2 3h12v3H2zM3 6v7.5h10V6M6.5 9h3"],
  ["feed", feed, "M3 3a10 10 0 0 1 10 10M3 7.5A5.5 5.5 0 0 1 8.5 13M3.5 12.5h.01"],
  ["keys", keys, "M5.5 7.5a3 3 0 1 0 0 6 3 3 0 0 0 0-6zM7.7 8.3l5.8-5.8M11.5 4.5l2 2"],
];

/** Where frame.css puts the panel in the view's place. */
const NARROW = "(max-width: 1099px)";

let isMenuOpen = false;

/** @param {string} path */
const icon = (path) =>
  html`<svg class="icon" viewBox="0 0 16 16" aria-hidden="true">${svg`<path d=${path} />`}</svg>`;

/** @param {string} shown */
function rail(shown) {
  const links = VIEWS.map(
    ([name, , path], index) =>
      html`<a
        href=${link({}, name)}
        aria-current=${name === shown ? "page" : nothing}
        aria-keyshortcuts=${index + 1}
        @click=${on(() => (isMenuOpen = false))}
      >
        ${icon(path)}${title(name)}<kbd aria-hidden="true">${index + 1}</kbd>
      </a>`,
  );
  const version = read("Console").data?.version;
  return html`<nav class=${isMenuOpen ? "open" : ""} aria-label="Views">
    <div class="brand">
      <img src="icon.svg" alt="" width="22" height="22" />Coracle
      <button aria-expanded=${isMenuOpen} @click=${on(() => (isMenuOpen = !isMenuOpen))}>
        ${icon("M2.5 4h11M2.5 8h11M2.5 12h11")}Menu
      </button>
    </div>
    <div class="links">${links}</div>
    <p>${version ? `Version ${version}` : ""}</p>
  </nav>`;
}

function worstFinding() {
  const [about, diagnosis] = [read("Console"), readDiagnosis()];
  if (about.failure?.status === 0) return badge("critical", "The console does not answer");
  // A diagnosis takes seconds to notice what the lists show at once.
  const shards = readCluster().data?.shards ?? [];
  const [worst, ...others] = ranked(fresh(diagnosis)?.findings ?? []).map(worstOf);
  const more = others.length ? `, and ${others.length} more` : "";
  const overview = (/** @type {unknown} */ state) => html`<a href="#/overview">${state}</a>`;
  if (shards.some((it) => it.word === "No quorum"))
    return overview(badge("critical", "Quorum lost"));
  const stopped = shards.find((it) => it.tone === "critical");
  if (stopped && worst?.severity !== "critical") return overview(badge("critical", stopped.word));
  if (diagnosis.failure?.status === 403) return badge("quiet", "Findings are refused");
  if (isOld(diagnosis)) {
    const wasCritical = troubles()[0]?.severity === "critical";
    return badge(wasCritical ? "critical" : "warning", "No diagnosis");
  }
  if (!diagnosis.data) return badge("quiet", "Checking…");
  if (!worst || worst.severity === "info") {
    const isHurt = shards.some((it) => it.tone === "warning");
    if (isHurt || !diagnosis.data.healthy) return badge("warning", "Degraded");
    if (!worst) return badge("good", "Healthy");
  }
  const words = `${title(worst.problem)}${worst.subject && `: ${worst.subject}`}`;
  return overview(badge(toneOf(worst), words + more));
}

/** Opens the node or shard that the search field names. @param {SubmitEvent} event */
function find(event) {
  event.preventDefault();
  const field = /** @type {HTMLInputElement} */ (document.getElementById("find"));
  const text = field.value.trim().toLowerCase();
  const cluster = readCluster().data;
  const node = cluster?.nodes.find((it) => text === `n${it.id}` || text === it.address);
  const number = text === "meta" ? "0" : text.replace(/^s(hard)?\s*/, "");
  const shard = cluster?.shards.find((it) => String(it.id) === number);
  if (!node && !shard) {
    field.setCustomValidity(
      "There is no such node or shard. Type n3 for a node, or 7 for a shard.",
    );
    field.reportValidity();
    return;
  }
  field.value = "";
  field.blur();
  select(node ? { node: node.id } : { shard: shard?.id });
}

function topBar() {
  const about = read("Console");
  const cluster = readCluster();
  const all = cluster.data?.nodes;
  const name = about.data?.context ?? (about.data?.demo ? "demo" : about.data?.endpoints[0]);
  const age = state.isFrozen || isOld(cluster) ? `answered ${ago(cluster.atMs)}` : "answer";
  /** @param {{ target: HTMLInputElement }} event */
  const forgive = ({ target }) => target.setCustomValidity("");
  return html`<header class="top">
    <div class="standing">
      <strong>${name}</strong><span role="status">${worstFinding()}</span>
      <span class="muted">${all ? `${answering(all)} ${age}` : ""}</span>
    </div>
    <div class="tools">
      <form role="search" @submit=${find}>
        <input
          id="find"
          aria-label="Find a node or shard"
          placeholder="Find a node or shard"
          autocomplete="off"
          aria-keyshortcuts="/"
          @input=${forgive}
        /><kbd aria-hidden="true">/</kbd>
      </form>
      <button
        title="Switch between UTC and local time"
        @click=${on(() => (state.isUtc = !state.isUtc))}
      >
        ${state.isUtc ? "UTC" : "Local"}
      </button>
      <button
        aria-pressed=${state.isFrozen}
        title="Freeze updates (space)"
        @click=${on(() => (state.isFrozen = !state.isFrozen))}
      >
        ${icon(state.isFrozen ? "M5 3l8 5-8 5z" : "M5.5 3.5v9M10.5 3.5v9")}Freeze
      </button>
    </div>
  </header>`;
}

function lockedOut() {
  return html`<main class="locked">
    <img src="icon.svg" alt="" width="40" height="40" />
    <h1>This link is not valid</h1>
    <p>
      Each start of the console makes a new link. Open the one that it printed, or start another.
    </p>
    ${command("coracle console")}
  </main>`;
}

function page() {
  if (state.isLockedOut) return lockedOut();
  state.intervalMs = read("Console").data?.intervalMs ?? state.intervalMs;
  const [name, view] = VIEWS.find(([it]) => it === current().view) ?? VIEWS[0];
  const side = panel();
  document.title = `${title(name)} · Coracle`;
  return html`<div class="frame ${side ? "with-panel" : ""}">
    ${rail(name)}${topBar()}
    <main>
      <h1>${title(name)}</h1>
      ${view()}
    </main>
    ${side}
  </div>`;
}

/** @param {KeyboardEvent} event */
function shortcut(event) {
  const target = /** @type {HTMLElement} */ (event.target);
  if (event.ctrlKey || event.metaKey || event.altKey) return;
  if (target.matches("input, select")) {
    if (event.key === "Escape") target.blur();
    return;
  }
  const view = VIEWS[Number(event.key) - 1];
  if (view) location.hash = link({}, view[0]);
  else if (event.key === "/") document.getElementById("find")?.focus();
  else if (event.key === "Escape") select({});
  else if (event.key === " " && !target.matches("button, summary"))
    state.isFrozen = !state.isFrozen;
  else return;
  event.preventDefault();
  redraw();
}

let shownView = current().view;
addEventListener("hashchange", async () => {
  if (await adoptSecret()) location.reload();
  if (current().view !== shownView) {
    shownView = current().view;
    stopWatch();
    scrollTo(0, 0);
  } else if (matchMedia(NARROW).matches) scrollTo(0, 0);
  redraw();
});
addEventListener("keydown", shortcut);
// Another tab has opened a newer link.
addEventListener("storage", () => state.isLockedOut && location.reload());
await adoptSecret();
start(() => render(page(), document.body));

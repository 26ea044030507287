// Lists the keys and indexes of a keyspace, shows a key with its value, and watches changes.

import { CallError, watch } from "../api.js";
import { ago, bytes, count, date } from "../format.js";
import {
  answered,
  card,
  choice,
  coracle,
  empty,
  facts,
  failure,
  nodeLink,
  PAGE_ITEMS,
  quoted,
  shardLink,
  table,
} from "../parts.js";
import { on, read, redraw, refresh, state } from "../store.js";
import { bytesOf, exact, hex, hexDump, indentJson, visible } from "../text.js";
import { repeat } from "../vendor/lit-html/directives/repeat.js";
import { html, nothing } from "../vendor/lit-html/lit-html.js";
import { indexes } from "./indexes.js";

/** @import { Entry, Hex, Reads, Text, WatchEvent } from "../views.js" */

/** What is shown of a value, and of a key or value in a list. The command has the rest. */
const VALUE_BYTES_MAX = 64 * 1024;
const PREVIEW_MAX = 200;
const SHORTENED = "These are the first 64 KiB. The command prints all.";
/** Changes that a watch shows. Older ones are dropped. */
const CHANGES_MAX = 1000;
/** Reading keys may be audited, so they are polled slowly. */
const EVERY_MS = 10_000;

/** The search outlasts a reload here. In the address, keys would enter the browser's history. */
const STORED = "coracle-search";

const view = {
  keyspace: "",
  prefix: "",
  /** The first key of each page after the first, up to the one shown. @type {Hex[]} */
  starts: [],
  /** @type {Hex | undefined} */
  selected: undefined,
  /** @type {"text" | "json" | "hex"} */
  form: "json",
};
Object.assign(view, JSON.parse(sessionStorage.getItem(STORED) ?? "{}"));

/**
 * @typedef {{ number: number, type: string, version: string, key: unknown, value: unknown }} Change
 */
/**
 * @type {{ abort?: AbortController, changes: Change[], shown: Change[], after?: string, failure?:
 * CallError } | undefined}
 */
let watching;

const keyspace = () => view.keyspace || read("Console").data?.keyspace || "default";
const scope = () => ({ keyspace: keyspace(), prefix: hex(bytesOf({ utf8: view.prefix })) });

export function stopWatch() {
  watching?.abort?.abort();
  watching = undefined;
}

/** Starts the watch's stream, or resumes it after the last version that it has completed. */
async function stream() {
  if (!watching) return;
  const [mine, abort] = [watching, new AbortController()];
  mine.abort = abort;
  try {
    await watch({ ...scope(), after: mine.after }, abort.signal, (line) => {
      if ("what" in line) throw new CallError(500, line.what, line.next);
      if (line.type === "resolved") mine.after = line.version;
      else record(mine.changes, line);
    });
    mine.failure = new CallError(0, "the watch has ended", null);
  } catch (error) {
    if (!abort.signal.aborted) mine.failure = CallError.of(error);
  }
  redraw();
}

/** @param {Change[]} changes @param {WatchEvent} event */
function record(changes, { type, version, key, value }) {
  const short = (/** @type {Text | undefined} */ text) => (text ? exact(text, PREVIEW_MAX) : "");
  changes.unshift({
    number: (changes[0]?.number ?? 0) + 1,
    type,
    version,
    key: short(key),
    value: short(value),
  });
  changes.length = Math.min(changes.length, CHANGES_MAX);
}

// Only a visible tab streams. Changes after the last resolved version arrive again on its return.
document.addEventListener("visibilitychange", () => {
  if (!watching || watching.failure) return;
  watching.abort?.abort();
  const { after } = watching;
  if (document.hidden) return;
  if (after)
    watching.changes = watching.changes.filter((it) => BigInt(it.version) <= BigInt(after));
  void stream();
});

/** Returns what the form names. */
function asked() {
  const form = new FormData(/** @type {HTMLFormElement} */ (document.querySelector(".search")));
  return { keyspace: form.get("keyspace"), prefix: form.get("prefix") };
}

/** Lists what the form names. @param {Event} event */
function search(event) {
  event.preventDefault();
  sessionStorage.setItem(STORED, JSON.stringify(asked()));
  Object.assign(view, { ...asked(), starts: [], selected: undefined });
  stopWatch();
  refresh("EntryList");
}

/** @param {MouseEvent} event */
function toggleWatch(event) {
  if (event.detail > 1) return;
  if (watching) return stopWatch();
  if (asked().keyspace !== keyspace() || asked().prefix !== view.prefix) search(event);
  watching = { changes: [], shown: [] };
  void stream();
}

export function keys() {
  const about = read("Console");
  if (!about.data) return answered(about, () => "");
  const listed = read("KeyspaceList", {}, EVERY_MS).data?.items ?? [];
  const labels = new Map(listed.map(({ name, ring }) => [name, ring && `${name} (ring ${ring})`]));
  const options = [...new Set([keyspace(), ...labels.keys()])].sort();
  const option = (/** @type {string} */ it) =>
    html`<option value=${it} ?selected=${it === keyspace()}>${labels.get(it) ?? it}</option>`;
  // A caller who may not list keyspaces can still name one.
  const picker =
    read("KeyspaceList", {}, EVERY_MS).failure?.status === 403
      ? html`<input name="keyspace" .value=${keyspace()} pattern="[\\w.\\-]+" />`
      : html`<select name="keyspace">
          ${repeat(options, (it) => it, option)}
        </select>`;
  const page = read("EntryList", { ...scope(), start: view.starts.at(-1) }, EVERY_MS);
  /** @param {Event} event */
  const changed = (event) => event.target instanceof HTMLSelectElement && search(event);
  return html`<form class="search" @submit=${search} @change=${changed}>
      <label>Keyspace ${picker}</label>
      <label class="grow"
        >Prefix <input name="prefix" .value=${view.prefix} autocomplete="off" spellcheck="false"
      /></label>
      <button class="primary">List</button>
      <button type="button" aria-pressed=${Boolean(watching)} @click=${on(toggleWatch)}>
        Watch
      </button>
    </form>
    ${changes()}
    <div class="pair keys">
      ${card("Keys", answered(page, list), pages(page.data))}${card("Value", value())}
    </div>
    ${indexes(listed.find((it) => it.name === keyspace()))}`;
}

/** @param {Reads["EntryList"]} [page] */
function pages(page) {
  // Both buttons lead on from the page that is drawn, however often they are pressed.
  const { starts } = view;
  const next = page?.items[PAGE_ITEMS];
  return html`<span class="muted">Page ${starts.length + 1}</span>
    <button
      class="small"
      aria-disabled=${!starts.length}
      @click=${on(() => (view.starts = starts.slice(0, -1)))}
    >
      Previous
    </button>
    <button
      class="small"
      aria-disabled=${!next}
      @click=${on(() => next && (view.starts = [...starts, hex(bytesOf(next.key))]))}
    >
      Next
    </button>`;
}

/** @param {Reads["EntryList"]} page */
function list({ items }) {
  if (view.starts.length && !items.length) return empty("There are no more keys.");
  if (!items.length)
    return empty(
      "There is no such key. This command writes one:",
      `put --keyspace ${keyspace()} KEY VALUE`,
    );
  const rows = items.slice(0, PAGE_ITEMS).map((it) => ({ ...it, id: hex(bytesOf(it.key)) }));
  const row = (/** @type {(typeof rows)[number]} */ { id, key }) =>
    html`<li>
      <button
        aria-current=${id === view.selected || nothing}
        @click=${on(() => (view.selected = id))}
      >
        ${exact(key, PREVIEW_MAX)}
      </button>
    </li>`;
  return html`<ul class="key-list">
    ${repeat(rows, (it) => it.id, row)}
  </ul>`;
}

/** Names a key to a command. The encoding also applies to the value. @param {Text} key */
function argument(key) {
  if ("utf8" in key && !/^-|[\p{C}\p{Zl}\p{Zp}]/u.test(key.utf8)) return quoted(key.utf8);
  const escaped = Array.from(bytesOf(key), (byte) => {
    const character = String.fromCharCode(byte);
    return /[\w/.:]/.test(character) ? character : `\\x${hex(Uint8Array.of(byte))}`;
  });
  return `--encoding escape '${escaped.join("")}'`;
}

function value() {
  if (view.selected === undefined) return empty("Select a key to see its value.");
  const query = { keyspace: keyspace(), key: view.selected };
  const place = read("KeyShard", query, EVERY_MS).data;
  return answered(read("Entry", query, EVERY_MS), (entry) => {
    const { size, forms } = formsOf(entry);
    const form =
      forms[view.form] === undefined
        ? "utf8" in (entry.value ?? { utf8: "" })
          ? "text"
          : "hex"
        : view.form;
    const names = {
      ...(forms.text ? { text: "Text" } : {}),
      ...(forms.json ? { json: "JSON" } : {}),
      hex: "Hex",
    };
    return html`<h3 class="key-name">${exact(entry.key)}</h3>
      ${facts(
        [
          ["Version", html`<code>${entry.version}</code>`],
          ["Value size", bytes(size)],
          [
            "Expires",
            entry.expiresAtMs
              ? html`<time title=${date(entry.expiresAtMs)}>${ago(entry.expiresAtMs)}</time>`
              : "Never",
          ],
          [
            "Shard",
            html`${shardLink(place?.shard ?? null)}
              <span class="muted">on</span> ${nodeLink(place?.leader ?? null)}`,
          ],
        ],
        "facts row",
      )}
      <div class="tools">${choice("Show the value as", names, form, (it) => (view.form = it))}</div>
      <pre class="value" tabindex="0" role="region" aria-label="Value">${forms[form]}</pre>
      ${size > VALUE_BYTES_MAX ? html`<p class="note">${SHORTENED}</p>` : ""}
      ${coracle(`get --keyspace ${query.keyspace} ${argument(entry.key)}`)}`;
  });
}

/** @type {WeakMap<Entry, { size: number, forms: Record<typeof view.form, unknown> }>} */
const prepared = new WeakMap();

/** Returns the ways to show a value, which are made once for each answer. @param {Entry} entry */
function formsOf(entry) {
  const known = prepared.get(entry);
  if (known) return known;
  const whole = entry.value ?? { utf8: "" };
  const all = bytesOf(whole);
  const head = all.subarray(0, VALUE_BYTES_MAX);
  const text =
    "utf8" in whole
      ? new TextDecoder("utf-8", { ignoreBOM: true }).decode(head, { stream: true })
      : null;
  const json = text && head.length === all.length ? indentJson(text) : null;
  const forms = {
    text: text == null ? undefined : visible(text, true),
    json: json ? visible(json, true) : undefined,
    hex: hexDump(head),
  };
  prepared.set(entry, { size: all.length, forms });
  return { size: all.length, forms };
}

function changes() {
  if (!watching) return "";
  if (!state.isFrozen) watching.shown = [...watching.changes];
  const { shown } = watching;
  const rows = table(
    "Changes",
    [
      ["Change", (it) => html`<span class="tag">${it.type}</span>`],
      ["Key", (it) => it.key],
      ["Value", (it) => it.value],
      ["Version", (it) => html`<code>${it.version}</code>`],
    ],
    shown,
    (it) => it.number,
    CHANGES_MAX,
  );
  const list = html`<div class="changes" tabindex="0" role="group" aria-label="Changes">
    ${rows}
  </div>`;
  const none = watching.failure ? "" : empty("Waiting for a change…");
  const content = html`${watching.failure ? failure(watching.failure) : ""}
  ${shown.length ? list : none}`;
  return card(
    "Changes",
    content,
    html`<span class="muted">${count(shown[0]?.number ?? 0)} so far</span>`,
  );
}

// Shows keys and values exactly: nothing is interpreted, and what is invisible is spelled out.

import { html } from "./vendor/lit-html/lit-html.js";

/** @import { Text } from "./views.js" */

/** Control, bidirectional and other invisible characters. The second leaves lines and tabs. */
const HIDDEN = /([\p{Cc}\p{Cf}\p{Zl}\p{Zp}]+)/u;
const HIDDEN_IN_LINES = /((?:[^\P{Cc}\n\t]|[\p{Cf}\p{Zl}\p{Zp}])+)/u;
/** Nesting beyond this is not indented further, so that the text cannot grow quadratically. */
const INDENT_MAX = 16;

/** The commands that have subcommands. */
const GROUPS =
  "access|backup|cert|config|context|index|keyspace|limit|node|operation|queue|rebalance|" +
  "region|replica|ring|scale|shard|standby|subscription|upgrade";
/** The commands that findings give with the name of a queue or subscription. */
const NAMED = String.raw`(?:queue|subscription) (?:dead|redeliver|retry|seek) [\w.-]*\w`;
const NAME = String.raw`coracle (?:${NAMED}|(?:${GROUPS}) [a-z-]+|top (?:keys|conflicts)|[a-z]+)`;
/** A flag, or a word that cannot be prose, such as n3 or a URL. */
const ARGUMENT = String.raw`(?:--[a-z-]+|(?=[a-z:]*[\d_/])[\w,.:/-]*\w)`;
/** A command in a sentence. One that follows a colon and ends the message may end in any name. */
const COMMAND = new RegExp(
  String.raw`((?<=: )${NAME} [\w-]+$|(?<![\w/.-])${NAME}(?: ${ARGUMENT})*)`,
);

/** @param {Text} text */
export function bytesOf(text) {
  if ("utf8" in text) return new TextEncoder().encode(text.utf8);
  return Uint8Array.from(atob(text.base64), (it) => it.charCodeAt(0));
}

/** @param {Uint8Array} bytes */
export function hex(bytes, separator = "") {
  return Array.from(bytes, (it) => it.toString(16).padStart(2, "0")).join(separator);
}

/**
 * Escapes are marked, so that they differ from text that only looks like one.
 * @param {string} text @param {RegExp} pattern @param {(character: string) => string} escape
 */
function marked(text, pattern, escape) {
  const run = (/** @type {string} */ part) =>
    html`<span class="escape">${Array.from(part, escape).join("")}</span>`;
  return text.split(pattern).map((part, index) => (index % 2 ? run(part) : part));
}

/** @param {string} text */
export function visible(text, keepsLines = false) {
  const pattern = keepsLines ? HIDDEN_IN_LINES : HIDDEN;
  return marked(text, pattern, (it) => `\\u{${it.codePointAt(0)?.toString(16)}}`);
}

/** Shows a message of the cluster, with the commands in it as code. @param {string} text */
export function message(text, keepsLines = false) {
  return text
    .replace(/`(coracle [^`]*)`/g, "$1")
    .split(COMMAND)
    .map((it, at) => (at % 2 ? html`<code class="inline">${it}</code>` : visible(it, keepsLines)));
}

/** Shows up to `limit` characters or bytes. @param {Text} text */
export function exact(text, limit = Infinity, keepsLines = false) {
  const whole = "utf8" in text ? text.utf8 : atob(text.base64);
  // A mere slice would keep the whole of a long value in memory.
  const shown = [...whole.slice(0, limit)].join("");
  const byte = (/** @type {string} */ it) => `\\x${it.charCodeAt(0).toString(16).padStart(2, "0")}`;
  const parts = "utf8" in text ? visible(shown, keepsLines) : marked(shown, /([^ -~]+)/, byte);
  const more = whole.length > limit ? html`<span class="escape">…</span>` : "";
  return html`<bdi class="exact">${parts}${more}</bdi>`;
}

/** @param {Uint8Array} bytes */
export function hexDump(bytes) {
  const lines = [];
  for (let at = 0; at < bytes.length; at += 16) {
    lines.push(`${at.toString(16).padStart(4, "0")}  ${hex(bytes.subarray(at, at + 16), " ")}`);
  }
  return lines.join("\n");
}

/**
 * Indents JSON token by token, so that numbers keep all their digits. Returns null for other text.
 * @param {string} text
 */
export function indentJson(text) {
  try {
    JSON.parse(text);
  } catch {
    return null;
  }
  let depth = 0;
  const line = () => `\n${"  ".repeat(Math.min(depth, INDENT_MAX))}`;
  return text.replace(/"(?:[^"\\]|\\.)*"|\{\s*\}|\[\s*\]|[{}[\],:]|\s+/g, (token) => {
    if (token === "{" || token === "[") return (depth++, token + line());
    if (token === "}" || token === "]") return (depth--, line() + token);
    if (token === ",") return token + line();
    return token === ":" ? ": " : token.trim();
  });
}

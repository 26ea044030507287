// Shows each backup with its latest restorable time, and a standby with its lag.

import { about, troubles } from "../diagnosis.js";
import { ago, bytes, date, duration, sentence, UNKNOWN } from "../format.js";
import { answered, badge, bar, card, empty, facts, standing } from "../parts.js";
import { read } from "../store.js";
import { message, visible } from "../text.js";
import { html } from "../vendor/lit-html/lit-html.js";
import { progress } from "./operations.js";

/** @import { Tone } from "../parts.js" */
/** @import { Backup, Standby } from "../views.js" */

/** @type {Record<Backup["state"], Tone>} */
const TONES = {
  ok: "good",
  running: "busy",
  cancelled: "quiet",
  partial: "warning",
  late: "warning",
  behind: "warning",
  failed: "critical",
};

export function backups() {
  const standby = read("Standby", {}, 2000);
  const list = answered(read("BackupList", {}, 2000), ({ items }) => {
    if (items.length) return items.map(backup);
    return empty(
      "This cluster has no backup. This command makes one every day:",
      "backup create main --to s3://BUCKET/PREFIX --every 1d",
    );
  });
  const isPlain = (standby.data?.role ?? "primary") === "primary";
  return [
    isPlain ? "" : card("Standby", answered(standby, following)),
    card("What can be restored", list),
  ];
}

/** @param {number | null | undefined} ms */
const moment = (ms, otherwise = UNKNOWN) =>
  ms == null ? html`<b>${otherwise}</b>` : html`<b>${ago(ms)}</b><small>${date(ms)}</small>`;

/** The upper 48 bits of a version are a time. @param {string | null | undefined} version */
const timeOf = (version) => (version ? Number(BigInt(version) >> 16n) : null);

/** @param {Backup} it */
function backup(it) {
  const { latest, complete, deltas } = it;
  const errors = [
    latest?.state === "failed" && `The latest base failed: ${latest.message}`,
    it.pruneError && `Pruning failed: ${it.pruneError}`,
    deltas?.error,
    deltas?.gaps.length && `The changes have gaps in ${deltas.gaps.join(", ")}`,
    deltas?.unlogged.length && `No changes are logged for ${deltas.unlogged.join(", ")}`,
  ].filter((text) => typeof text === "string" && text !== "");
  const settings = [
    it.everyMs ? `every ${duration(it.everyMs)}` : "not scheduled",
    it.keepMs && `kept for ${duration(it.keepMs)}`,
    it.continuous && "continuous",
    it.encrypted && "encrypted",
    it.without.length && `without ${it.without.join(", ")}`,
    complete?.job && `${bytes(complete.job.storedBytes)} in the latest base`,
  ];
  const running = latest && latest.endedMs == null && progress(latest);
  const word = it.state === "ok" ? "OK" : sentence(it.state);
  return html`<article class="entry">
    <header>
      <h3>${it.name}</h3>
      ${standing([TONES[it.state], word], about(`backup ${it.name}`, /^backup_/))}
      <code class="muted end">${visible(it.url)}</code>
    </header>
    ${facts(
      [
        [
          "Restorable to",
          moment(deltas?.restorableMs ?? timeOf(complete?.job?.version), "Nothing yet"),
        ],
        ["Latest base", moment(complete?.endedMs, "None yet")],
        ["Verified", moment(it.verifiedMs, "Never")],
        ["Next base", moment(it.nextMs)],
      ],
      "facts large",
    )}
    ${
      running
        ? html`${bar(running[0])}
            <p class="muted">A base is running: ${running[1]}</p>`
        : ""
    }
    ${errors.map((text) => html`<p>${badge("warning", message(sentence(String(text))))}</p>`)}
    <p class="muted">${sentence(settings.filter(Boolean).join(" · "))}</p>
  </article>`;
}

/** @param {Standby} it */
function following(it) {
  const tone = ["unattended", "stopped", "outdated"].includes(it.state)
    ? "warning"
    : it.state === "following"
      ? "good"
      : "busy";
  const behind = troubles().filter((it) => it.problem === "standby_behind");
  return html`<article class="entry">
    <header>
      <h3>This cluster is ${it.role === "standby" ? "a standby" : it.role}</h3>
      ${standing([tone, sentence(it.state)], behind)}
      <code class="muted end">${visible(it.url ?? "")}</code>
    </header>
    ${facts(
      [
        it.role === "standby" && ["Behind its primary", html`<b>${duration(it.behindMs)}</b>`],
        it.role === "standby" && [
          "Applied up to",
          moment(it.appliedAt ? Date.parse(it.appliedAt) : null),
        ],
        it.standbyOf != null && ["Primary", html`<code>${it.standbyOf}</code>`],
        it.successor != null && ["Successor", html`<code>${it.successor}</code>`],
      ],
      "facts large",
    )}
    ${it.message ? html`<p>${message(sentence(it.message))}</p>` : ""}
  </article>`;
}

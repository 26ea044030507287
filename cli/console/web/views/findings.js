// Shows the diagnosis: each cause with its evidence, command and runbook, and its consequences.

import { link } from "../address.js";
import { ranked, readDiagnosis, toneOf, worstOf } from "../diagnosis.js";
import { count, plural, sentence, title } from "../format.js";
import { answered, badge, card, command, disclosure, shardLink, some } from "../parts.js";
import { message, visible } from "../text.js";
import { html } from "../vendor/lit-html/lit-html.js";

/** @import { Diagnosis, Finding } from "../views.js" */

export function findings() {
  return card("Findings", answered(readDiagnosis(), list));
}

/** @param {Diagnosis} diagnosis */
function list({ findings, omitted, nodes, nodesHeard, shards, unreached = [] }) {
  const errors = () =>
    unreached.map((it) => html`<p class="note">${it.address}: ${visible(it.error)}</p>`);
  const unheard = unreached.length
    ? disclosure("unreached", `${plural(unreached.length, "node")} not reached`, errors)
    : "";
  if (!findings.length) {
    return html`<div class="all-well">
        <svg viewBox="0 0 32 32" aria-hidden="true"><path d="M10 16.5l4 4 8-9" /></svg>
        <p>
          <strong>No problems found</strong><br />
          <span class="muted">
            Checked ${count(nodesHeard)} of ${plural(nodes, "node")} and ${plural(shards, "shard")}.
          </span>
        </p>
      </div>
      ${unheard}`;
  }
  const rest = html`<p class="note"><code>coracle doctor</code> lists ${count(omitted)} more.</p>`;
  return html`<div class="findings">${ranked(findings).map(cause)}</div>
    ${omitted ? rest : ""}${unheard}`;
}

/** Names the worst that follows from a cause, and then the cause. @param {Finding} finding */
function heading(finding) {
  const worst = worstOf(finding);
  const origin = worst === finding ? "" : `${worst.subject} Cause: ${title(finding.problem)} `;
  return html`<strong>${title(worst.problem)}</strong>
    <span>${visible(origin + finding.subject)}</span>
    ${badge(toneOf(worst), sentence(worst.severity))}`;
}

/** @param {Finding} finding @param {number} index */
function cause(finding, index) {
  const { problem, subject, consequences, shards } = finding;
  const consequence = (/** @type {Finding} */ it) =>
    html`<li>
      <a href=${link({ runbook: it.problem })}>${title(it.problem)}</a> ${visible(it.subject)}
      <span class="muted">${message(it.evidence)}</span>
    </li>`;
  const folded = () =>
    html`<ul>
      ${consequences.map(consequence)}
    </ul>`;
  const worst = worstOf(finding);
  const id = `${problem} ${subject}`;
  const more = plural(consequences.length, "consequence");
  const body = () =>
    html`<p>${message(sentence(finding.evidence), true)}</p>
      ${finding.advice ? html`<p class="muted">${message(sentence(finding.advice), true)}</p>` : ""}
      ${finding.command ? command(finding.command) : ""}
      <p class="muted">
        <a href=${link({ runbook: problem })}>Runbook</a>
        ${shards.length ? html` · Shards ${some(shards, (it) => shardLink(it))}` : ""}
      </p>
      ${consequences.length ? disclosure(`${id} more`, more, folded, worst !== finding) : ""}`;
  return html`<article class="finding ${toneOf(worst)}">
    ${disclosure(id, heading(finding), body, index === 0)}
  </article>`;
}

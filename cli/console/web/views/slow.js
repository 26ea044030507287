// Shows each slow request as a bar of its stages.

import { clock, count, date, micros, sum } from "../format.js";
import { answered, badge, card, empty, nodeLink, note, shardLink, some } from "../parts.js";
import { read } from "../store.js";
import { html } from "../vendor/lit-html/lit-html.js";

/** @import { Reads, SlowRequest, TopList } from "../views.js" */

const SHOWN_MAX = 100;
const MEANING =
  "Each node keeps its last 256 requests that took longer than observability.slow_request, " +
  "250 ms by default.";

export function slow() {
  return card(
    "Latest slow requests",
    answered(read("SlowRequestList", {}, 2000), (it) => slowRequests(it, SHOWN_MAX)),
  );
}

/** Names the nodes that a list lacks. @param {TopList<unknown>} list */
export function absent({ missingNodes }) {
  if (!missingNodes.length) return "";
  return html`<p class="note">
    Without ${some(missingNodes, (it) => `n${it.id} (${it.state})`)}.
  </p>`;
}

/** @param {Reads["SlowRequestList"]} list @param {number} limit */
export function slowRequests(list, limit) {
  const notes = html`${note(MEANING)}${absent(list)}`;
  if (!list.items.length) return html`${empty("No request was slow.")}${notes}`;
  const shown = list.items.slice(0, limit);
  const longest = Math.max(...shown.map((it) => it.tookUs));
  const more = list.items.length - shown.length + list.omitted;
  return html`<ol class="requests">
      ${shown.map((it) => request(it, longest))}
    </ol>
    ${more ? html`<p class="note">${count(more)} earlier ones are not shown.</p>` : ""}
    ${notes}`;
}

/** @param {SlowRequest} it @param {number} longest */
function request(it, longest) {
  const parts = it.stages.map(
    ({ name, tookUs }) =>
      html`<i class="stage-${name}" .style=${`width:${(tookUs / it.tookUs) * 100}%`}></i>`,
  );
  const named = it.stages.map((it) => ({
    ...it,
    label: it.node ? `${it.name} to n${it.node}` : it.name,
  }));
  // Retries repeat the same few stages, so each has one label with its sum.
  const labels = [...new Set(named.map((it) => it.label))].map((label) => {
    const same = named.filter((it) => it.label === label);
    const text = same.length > 1 ? `${same.length} × ${label}` : label;
    const took = micros(sum(same.map((it) => it.tookUs)));
    return html`<span class="key stage-${same[0].name}">${text} <b>${took}</b></span>`;
  });
  return html`<li>
    <div>
      <p><strong>${it.operation}</strong> ${it.reason ? badge("warning", it.reason) : ""}</p>
      <p class="muted">
        <time title=${date(it.endedMs)}>${clock(it.endedMs)}</time> · ${nodeLink(it.node)}
        ${it.shard == null ? "" : html`· ${shardLink(it.shard, "shard ")}`} · from a ${it.origin}
      </p>
    </div>
    <div>
      <div class="stages" .style=${`width:${(it.tookUs / longest) * 100}%`}>${parts}</div>
      <p class="labels">
        ${labels}${it.stagesOmitted ? html`<span>and ${it.stagesOmitted} more</span>` : ""}
        ${it.traceId ? html`<span>trace <code>${it.traceId}</code></span>` : ""}
      </p>
    </div>
    <b>${micros(it.tookUs)}</b>
  </li>`;
}

// Draws figures over time. All charts share one cursor, and a band marks past problems.

import { Drawing, palette } from "./drawing.js";
import { clock, compact, date, duration, most, rate, title, UNKNOWN } from "./format.js";
import { noSamples } from "./history.js";
import { disclosure, table } from "./parts.js";
import { state } from "./store.js";
import { html, render } from "./vendor/lit-html/lit-html.js";
import uPlot from "./vendor/uplot/uPlot.esm.js";

/** @import { Figure } from "./format.js" */
/** @import { Column } from "./parts.js" */
/** @import { History, Series } from "./views.js" */
/** @typedef {[name: string, field: keyof Series, write: (value: Figure) => string]} Line */
/**
 * @typedef {object} Input
 * @property {History} history
 * @property {Series | undefined} series Without it, each node has a line.
 * @property {Line} line
 * @property {boolean} isUtc
 */

const HEIGHT = 116;
/** The colours of the nodes' lines. More nodes than these all have the first. */
const HUES = /** @type {const} */ (["accent", "hue-1", "hue-2", "hue-3", "hue-4", "muted"]);
/** The distances between two labels of a time axis. */
export const TIME_STEPS_MS = [
  10, 30, 60, 120, 300, 600, 900, 1800, 3600, 10_800, 21_600, 43_200,
].map((seconds) => seconds * 1000);

/** @param {number} ms @param {number} stepMs */
export const timeLabel = (ms, stepMs) => clock(ms).slice(0, stepMs < 60_000 ? 8 : 5);

/**
 * Returns whether a sum lacks the sample of a node.
 * @param {History} history @param {Input["series"]} series @param {number} at
 */
function isPartial(history, series, at) {
  const reporting = series === history.cluster ? series.nodesReporting[at] : 0;
  return reporting > 0 && reporting < history.nodes.length;
}

/** @param {History} history @param {number} index Of a node. */
const hueOf = ({ nodes }, index) => HUES[nodes.length > HUES.length ? 0 : index];

/**
 * Draws a chart for each line, and offers the same figures as a table.
 * @param {string} id @param {History} history @param {Input["series"]} series @param {Line[]} lines
 */
export function charts(id, history, series, lines) {
  if (!history.timesMs.length) return noSamples(history);
  const drawn = lines.map(
    (line) =>
      html`<time-chart .input=${{ history, series, line, isUtc: state.isUtc }}></time-chart>`,
  );
  /** @type {Column<number>[]} */
  const columns = [
    ["Time", (at) => date(history.timesMs[at])],
    ...lines.map((line) => {
      const cell = (/** @type {number} */ at) =>
        reading({ history, series, line }, at).filter(Boolean).join(" · ");
      return /** @type {Column<number>} */ ([line[0], cell, "number"]);
    }),
    ["Problems", (at) => history.problems[at].map(title).join(", ") || UNKNOWN],
  ];
  const rows = () =>
    table("History", columns, [...history.timesMs.keys()].reverse(), undefined, 360);
  return html`<div class="charts">${drawn}</div>
    <div class="below">${disclosure(id, "Show as a table", rows)}${legend(history, series)}</div>`;
}

/** @param {History} history @param {Input["series"]} series */
function legend(history, series) {
  const key = (/** @type {string} */ kind, /** @type {string} */ text) =>
    html`<span class="key ${kind}">${text}</span>`;
  const named = series || history.nodes.length > HUES.length ? [] : history.nodes;
  const hasPartial = history.timesMs.some((_, at) => isPartial(history, series, at));
  return html`<div class="legend">
    ${named.map((it, index) => key(`line ${hueOf(history, index)}`, `n${it.id}`))}
    ${hasPartial ? key("line partial", "Lacks a node's samples") : ""}
    ${history.problems.some((it) => it.length) ? key("band", "Nodes reported a problem") : ""}
    <span class="note">Each point covers ${duration(history.stepMs)}</span>
  </div>`;
}

/**
 * Returns the figure at a time, and whose it is unless that is plain.
 * @param {Omit<Input, "isUtc">} input @param {number} at
 */
function reading({ history, series, line: [, field, write] }, at) {
  if (series) {
    const whose = `${series.nodesReporting[at]} of ${history.nodes.length} nodes`;
    return [write(series[field][at]), isPartial(history, series, at) ? whose : ""];
  }
  const peak = most(history.nodes.map((it) => it[field][at]));
  const node = history.nodes.find((it) => it[field][at] === peak);
  return [write(peak), peak ? `highest: n${node?.id}` : ""];
}

/**
 * Returns the values and the look of each stroke. Where a sum lacks a node, it is dashed, so that
 * missing samples do not look like less load.
 * @param {Input} input @returns {[(number | null)[], uPlot.Series][]}
 */
function strokes({ history, series, line: [, field] }) {
  /** @param {(typeof HUES)[number]} hue */
  const look = (hue) => {
    const stroke = () => palette()[hue];
    return { stroke, width: 1.5, points: { size: 4, space: 24, fill: stroke } };
  };
  if (!series) return history.nodes.map((it, index) => [it[field], look(hueOf(history, index))]);
  const lacks = (/** @type {number} */ at) => isPartial(history, series, at);
  const whole = series[field].map((it, at) => (lacks(at) ? null : it));
  const partial = series[field].map((it, at) => ([at - 1, at, at + 1].some(lacks) ? it : null));
  const dash = [3, 3].map((it) => it * devicePixelRatio);
  return [
    [partial, { ...look("accent"), dash, points: { size: 4, space: 24 } }],
    [whole, { ...look("accent"), fill: () => `${palette().accent}1a` }],
  ];
}

/** @extends {Drawing<Input>} */
class Chart extends Drawing {
  /** @type {uPlot | undefined} */
  #plot;
  /** What the plot was made for. */
  #shape = "";
  #head = document.createElement("header");

  disconnectedCallback() {
    super.disconnectedCallback();
    this.#plot?.destroy();
    this.#plot = undefined;
  }

  /** @param {Input} input */
  paint(input) {
    const drawn = strokes(input);
    /** @type {uPlot.AlignedData} */
    const data = [input.history.timesMs, ...drawn.map(([values]) => values)];
    const shape = [input.line[1], drawn.length, !input.series].join();
    if (!this.#plot || shape !== this.#shape) {
      this.#plot?.destroy();
      this.#shape = shape;
      this.append(this.#head);
      const looks = drawn.map(([, look]) => look);
      this.#plot = new uPlot(this.#options(input.line, looks), data, this);
      this.#plot.root.ariaHidden = "true";
    } else {
      this.#plot.setSize({ width: this.clientWidth, height: HEIGHT });
      this.#plot.setData(data);
    }
    this.#caption();
  }

  /** Shows the figure at the cursor, or else the latest. */
  #caption() {
    if (!this.current) return;
    const { history, line } = this.current;
    const cursor = this.#plot?.cursor.idx;
    const at = Math.min(cursor ?? Infinity, history.timesMs.length - 1);
    // The latest figure of a day covers 5 minutes, and would contradict the tiles and cards.
    const isShown = cursor != null || history.stepMs < 60_000;
    const [figure, whose] = isShown ? reading(this.current, at) : ["", ""];
    const notes = [
      cursor == null ? "" : clock(history.timesMs[at]),
      whose,
      ...(cursor == null ? [] : history.problems[at].map(title)),
    ];
    const note = notes.filter(Boolean).join(" · ");
    render(
      html`<h3>${line[0]}</h3>
        <b>${figure}</b><span title=${note}>${note}</span>`,
      this.#head,
    );
  }

  /** @param {uPlot} plot */
  #bands(plot) {
    const { timesMs, problems, stepMs } = /** @type {Input} */ (this.current).history;
    const { ctx, bbox } = plot;
    const x = (/** @type {number} */ ms) =>
      Math.round(Math.max(bbox.left, plot.valToPos(ms, "x", true)));
    ctx.save();
    ctx.fillStyle = palette()["warning-mark"];
    ctx.globalAlpha = 0.15;
    timesMs.forEach((ms, at) => {
      if (!problems[at].length) return;
      const [left, width] = [x(ms - stepMs), x(ms) - x(ms - stepMs)];
      ctx.fillRect(left, bbox.top, width, bbox.height);
    });
    ctx.restore();
  }

  /** @param {Line} line @param {uPlot.Series[]} looks @returns {uPlot.Options} */
  #options([, field, write], looks) {
    const axis = {
      stroke: () => palette().muted,
      font: `10px ${palette().font}`,
      ticks: { show: false },
    };
    const mark = (/** @type {number} */ it) =>
      write === rate ? compact(it) : write(it).replace(" cores", "");
    const isBytes = field.endsWith("Bytes");
    return {
      width: this.clientWidth,
      height: HEIGHT,
      padding: [8, 24, 0, 0],
      legend: { show: false },
      cursor: { y: false, sync: { key: "time" }, drag: { x: false, y: false } },
      scales: {
        x: { time: false, range: (_, low, high) => [Math.min(low, high - 60_000), high] },
        y: { range: (_, __, high) => [0, high ? high * 1.15 : 1] },
      },
      axes: [
        {
          ...axis,
          size: 22,
          space: 62,
          incrs: TIME_STEPS_MS,
          grid: { show: false },
          values: (_, times, __, ___, step) => times.map((ms) => timeLabel(ms, step)),
        },
        {
          ...axis,
          size: isBytes ? 58 : 46,
          space: 26,
          ...(isBytes ? { incrs: Array.from({ length: 50 }, (_, power) => 2 ** power) } : {}),
          grid: { stroke: () => palette().line, width: 1 },
          values: (_, values) => values.map((it) => (it ? mark(it) : "0")),
        },
      ],
      series: [{}, ...looks],
      hooks: { drawAxes: [(plot) => this.#bands(plot)], setCursor: [() => this.#caption()] },
    };
  }
}

customElements.define("time-chart", Chart);

// Draws figures over time. All charts share one cursor, and a band marks past problems.

import { Drawing, palette } from "./drawing.js";
import { clock, compact, date, rate, title, UNKNOWN } from "./format.js";
import { choice, disclosure, empty, table } from "./parts.js";
import { read, state } from "./store.js";
import { html, render } from "./vendor/lit-html/lit-html.js";
import uPlot from "./vendor/uplot/uPlot.esm.js";

/** @import { Figure } from "./format.js" */
/** @import { Column } from "./parts.js" */
/** @import { History, Series } from "./views.js" */
/** @typedef {[name: string, field: keyof Series, write: (value: Figure) => string]} Line */
/** @typedef {{ history: History, series: Series, line: Line, isUtc: boolean }} Input */

const HEIGHT = 116;
/** The distances between two labels of a time axis. */
export const TIME_STEPS_MS = [
  10, 30, 60, 120, 300, 600, 900, 1800, 3600, 10_800, 21_600, 43_200,
].map((seconds) => seconds * 1000);

/** @param {number} ms @param {number} stepMs */
export const timeLabel = (ms, stepMs) => clock(ms).slice(0, stepMs < 60_000 ? 8 : 5);

/** Nodes add a sample every 10 seconds. */
export const readHistory = () => read("History", { span: state.span }, 10_000);

export function spanChoice() {
  return choice("Time span", { hour: "Hour", day: "Day" }, state.span, (it) => (state.span = it));
}

/** @param {History} history */
export function noSamples({ stepMs }) {
  const wait = stepMs > 60_000 ? "5 minutes" : "10 seconds";
  return empty(`There is no history yet. Nodes take a sample every ${wait}.`);
}

/**
 * Draws a chart for each line, and offers the same figures as a table.
 * @param {string} id @param {History} history @param {Series} series @param {Line[]} lines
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
    ...lines.map(
      ([name, field, write]) =>
        /** @type {Column<number>} */ ([name, (at) => write(series[field][at]), "number"]),
    ),
    ["Problems", (at) => history.problems[at].map(title).join(", ") || UNKNOWN],
  ];
  const rows = () =>
    table("History", columns, [...history.timesMs.keys()].reverse(), undefined, 360);
  const hadProblem = history.problems.some((it) => it.length);
  const band = html`<span class="key band">Nodes reported a problem</span>`;
  return html`<div class="charts">${drawn}</div>
    <div class="below">${disclosure(id, "Show as a table", rows)}${hadProblem ? band : ""}</div>`;
}

/** @extends {Drawing<Input>} */
class Chart extends Drawing {
  /** @type {uPlot | undefined} */
  #plot;
  #head = document.createElement("header");

  disconnectedCallback() {
    super.disconnectedCallback();
    this.#plot?.destroy();
    this.#plot = undefined;
  }

  /** @param {Input} input */
  paint({ history, series, line }) {
    /** @type {uPlot.AlignedData} */
    const data = [history.timesMs, series[line[1]]];
    if (!this.#plot) {
      this.append(this.#head);
      this.#plot = new uPlot(this.#options(line), data, this);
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
    const { history, series, line } = this.current;
    const cursor = this.#plot?.cursor.idx;
    const at = Math.min(cursor ?? Infinity, history.timesMs.length - 1);
    const isPartial =
      series === history.cluster && series.nodesReporting[at] < history.nodes.length;
    const notes = [
      cursor == null ? "" : clock(history.timesMs[at]),
      isPartial ? `${series.nodesReporting[at]} of ${history.nodes.length} nodes` : "",
      ...(cursor == null ? [] : history.problems[at].map(title)),
    ];
    const note = notes.filter(Boolean).join(" · ");
    const figure = line[2](series[line[1]][at]);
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
    timesMs.forEach((ms, at) => {
      if (!problems[at].length) return;
      const [left, width] = [x(ms - stepMs), x(ms) - x(ms - stepMs)];
      ctx.globalAlpha = 0.13;
      ctx.fillRect(left, bbox.top, width, bbox.height);
      ctx.globalAlpha = 1;
      ctx.fillRect(left, bbox.top, width, 2 * devicePixelRatio);
    });
    ctx.restore();
  }

  /** @param {Line} line @returns {uPlot.Options} */
  #options([, field, write]) {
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
      series: [
        {},
        {
          stroke: () => palette().accent,
          fill: () => `${palette().accent}1a`,
          width: 1.5,
          points: { size: 4, space: 24, fill: () => palette().accent },
        },
      ],
      hooks: { drawAxes: [(plot) => this.#bands(plot)], setCursor: [() => this.#caption()] },
    };
  }
}

customElements.define("time-chart", Chart);

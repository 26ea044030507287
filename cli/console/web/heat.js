// Draws the heat map of load: time across, and the ring downward.

import { TIME_STEPS_MS, timeLabel } from "./chart.js";
import { Drawing, palette } from "./drawing.js";
import { clock, rate } from "./format.js";

/** @import { History } from "./views.js" */
/**
 * @typedef {object} Input
 * @property {History} history
 * @property {[number, number] | undefined} range The times to show.
 * @property {number | undefined} selected A shard.
 * @property {boolean} isUtc
 */

/** The scale reaches at least this many keys a second, so that a quiet cluster looks quiet. */
const TOP_MIN = 1000;
const [LEFT, BOTTOM, TOP] = [44, 22, 6];
/** A shorter drag is a click. */
const DRAG_PX_MIN = 6;
const ROW_PX_MIN = 2;
/** The least distance between the numbers of two shards. */
const LABEL_PX_MIN = 11;

/**
 * Returns the power of ten at the scale's upper end. Its lower end is 1.
 * @param {History} history
 */
export function decades({ heat }) {
  const top = heat.reduce((all, [it]) => Math.max(all, it ? it[3] + it[4] : 0), TOP_MIN);
  return Math.ceil(Math.log10(top));
}

/**
 * Returns the indexes of the times in a range.
 * @param {History} history @param {Input["range"]} range
 */
export function columnsOf({ timesMs }, range) {
  const all = [...timesMs.keys()];
  const within = all.filter((at) => !range || (range[0] <= timesMs[at] && timesMs[at] <= range[1]));
  return within.length ? within : all;
}

/** Rounds to the screen's pixels, since an edge within one shows as a seam. @param {number} px */
const snap = (px) => Math.round(px * devicePixelRatio) / devicePixelRatio;

/** Returns the theme's colour for each share of the scale. */
function scale() {
  const channels = (/** @type {string} */ hex) =>
    [1, 3, 5].map((at) => parseInt(hex.trim().slice(at, at + 2), 16));
  const stops = palette().heat.split(",").map(channels);
  return (/** @type {number} */ share) => {
    const at = Math.max(0, Math.min(0.9999, share)) * (stops.length - 1);
    const [low, high] = [stops[Math.floor(at)], stops[Math.floor(at) + 1]];
    return `rgb(${low.map((it, index) => Math.round(it + (high[index] - it) * (at % 1)))})`;
  };
}

/**
 * Returns the shards whose numbers have room, with the middle of their arcs. The latest arcs
 * precede those that a split or merge has ended, and busy shards precede quiet ones.
 * @param {History} history @param {number[]} columns @param {number} gap A share of the ring.
 */
function labels({ heat }, columns, gap) {
  /** @type {[id: number, middle: number, from: number, to: number][]} */
  const placed = [];
  const seen = new Set();
  for (const [id, from, to] of columns.toReversed().flatMap((at) => heat[at])) {
    if (seen.has(id)) continue;
    seen.add(id);
    const middle = (from + (to || 1)) / 2;
    const isTaken = placed.some(
      ([, other, low, high]) => Math.abs(other - middle) < gap || (low <= middle && middle < high),
    );
    if (!isTaken) placed.push([id, middle, from, to || 1]);
  }
  return placed;
}

/**
 * Sends the events `zoom`, with a range of times, and `pick`, with a shard.
 * @extends {Drawing<Input>}
 */
class Heat extends Drawing {
  #tip = Object.assign(document.createElement("output"), { hidden: true });
  #brush = Object.assign(document.createElement("i"), { hidden: true });
  /** Where a drag began. @type {number | undefined} */
  #anchor;

  constructor() {
    super();
    this.addEventListener("pointerdown", (event) => {
      this.#anchor = event.offsetX;
      this.setPointerCapture(event.pointerId);
    });
    this.addEventListener("pointermove", (event) => this.#hover(event));
    this.addEventListener("pointerup", (event) => this.#release(event));
    this.addEventListener("pointerleave", () => {
      this.#tip.hidden = this.#brush.hidden = true;
      this.#anchor = undefined;
    });
  }

  /** @param {Input} input */
  paint({ history, range, selected }) {
    const pen = this.blank();
    if (!this.#tip.isConnected) this.append(this.#brush, this.#tip);
    const [width, height] = [this.clientWidth - LEFT, this.clientHeight - BOTTOM - TOP];
    const [columns, top] = [columnsOf(history, range), decades(history)];
    const x = (/** @type {number} */ index) => snap(LEFT + (index * width) / columns.length);
    const y = (/** @type {number} */ position) => snap(TOP + position * height);
    const colour = scale();
    columns.forEach((at, index) => {
      const [left, wide] = [x(index), Math.max(snap(1), x(index + 1) - x(index))];
      // While a node's sample is missing, a shard without load is unknown, not idle.
      const isWhole = history.cluster.nodesReporting[at] >= history.nodes.length;
      pen.fillStyle = isWhole ? colour(0) : palette().sunken;
      pen.fillRect(left, y(0), wide, y(1) - y(0));
      // The busiest comes last, so that a row shows its hottest shard.
      for (const [, from, to, reads, writes] of history.heat[at].toReversed()) {
        const high = Math.max(snap(ROW_PX_MIN), y(to || 1) - y(from));
        pen.fillStyle = colour(Math.log10(reads + writes) / top);
        pen.fillRect(left, Math.min(y(from), y(1) - high), wide, high);
      }
    });
    const arc = history.heat.findLast((it) => it.some(([id]) => id === selected));
    const [, from, to] = arc?.find(([id]) => id === selected) ?? [];
    if (from !== undefined) {
      Object.assign(pen, { strokeStyle: palette().text, lineWidth: 1.5 });
      pen.strokeRect(LEFT + 1, y(from), width - 2, Math.max(ROW_PX_MIN, y(to || 1) - y(from)));
    }
    Object.assign(pen, { fillStyle: palette().muted, textAlign: "right" });
    pen.font = `10px ${palette().font}`;
    for (const [id, position] of labels(history, columns, LABEL_PX_MIN / height)) {
      pen.fillText(String(id), LEFT - 8, y(position));
    }
    pen.fillText("Shard", LEFT - 8, y(1) + 13);
    const [first, spanMs] = [
      history.timesMs[columns[0]] - history.stepMs,
      columns.length * history.stepMs,
    ];
    const step = TIME_STEPS_MS.find((it) => (it / spanMs) * width >= 70) ?? spanMs;
    pen.textAlign = "center";
    for (let ms = Math.ceil(first / step) * step; ms < first + spanMs; ms += step) {
      const left = ((ms - first) / spanMs) * width;
      if (left > 20 && left < width - 24) pen.fillText(timeLabel(ms, step), LEFT + left, y(1) + 13);
    }
  }

  /** Returns the time and the hottest shard at a point. @param {number} x @param {number} y */
  #at(x, y) {
    const { history, range } = /** @type {Input} */ (this.current);
    const columns = columnsOf(history, range);
    const share = Math.max(0, Math.min(0.9999, (x - LEFT) / (this.clientWidth - LEFT)));
    const at = columns[Math.floor(share * columns.length)];
    const height = this.clientHeight - BOTTOM - TOP;
    const position = (y - TOP) / height;
    const cell = history.heat[at].find(
      ([, from, to]) =>
        from <= position && position < Math.max(to || 1, from + ROW_PX_MIN / height),
    );
    return { ms: history.timesMs[at], cell };
  }

  /** @param {PointerEvent} event */
  #hover({ offsetX: x, offsetY: y }) {
    const { ms, cell } = this.#at(x, y);
    const load = cell && ` · shard ${cell[0]} · ${rate(cell[3] + cell[4])} keys/s`;
    Object.assign(this.#tip, { hidden: false, value: `${clock(ms)}${load ?? ""}` });
    const left = Math.max(0, Math.min(x + 12, this.clientWidth - this.#tip.offsetWidth));
    Object.assign(this.#tip.style, { left: `${left}px`, top: `${Math.max(0, y - 34)}px` });
    if (this.#anchor === undefined) return;
    this.#brush.hidden = false;
    this.#brush.style.left = `${Math.min(x, this.#anchor)}px`;
    this.#brush.style.width = `${Math.abs(x - this.#anchor)}px`;
  }

  /** @param {PointerEvent} event */
  #release({ offsetX: x, offsetY: y }) {
    const anchor = this.#anchor ?? x;
    this.#anchor = undefined;
    this.#brush.hidden = true;
    if (Math.abs(x - anchor) < DRAG_PX_MIN) {
      this.dispatchEvent(new CustomEvent("pick", { detail: this.#at(x, y).cell?.[0] }));
    } else {
      const detail = [Math.min(x, anchor), Math.max(x, anchor)].map((it) => this.#at(it, y).ms);
      this.dispatchEvent(new CustomEvent("zoom", { detail }));
    }
  }
}

customElements.define("heat-map", Heat);

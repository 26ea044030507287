// Draws the ring: a track for each node or zone, and a segment for each replica.

import { select } from "./address.js";
import { groups, loadOf } from "./cluster.js";
import { Drawing, palette } from "./drawing.js";

/** @import { Arc, Cluster } from "./cluster.js" */
/**
 * @typedef {{ cluster: Cluster, selected?: number, isStill: boolean, stressed?: Set<number> }}
 * Input
 */
/** @typedef {{ from: number, to: number, shards: Arc[] }} Cell One arc, or several narrow ones. */
/** @typedef {ReturnType<typeof measure>} Shape */
/** @typedef {CanvasRenderingContext2D} Pen */

/** With more tracks than this, nodes share their zone's, and then their region's. */
const NODE_TRACKS_MAX = 8;
const ZONE_TRACKS_MAX = 10;
/** Narrower arcs merge. */
const ARC_PX_MIN = 3;
const LABEL_PX_MAX = 84;
/** The least distance between two exclamation marks. */
const ALARM_PX_MIN = 40;
const SLIDE_MS = 600;
/** The pulse is slow, so few frames suffice. Beyond these many arcs it would only flicker. */
const PULSE_FRAME_MS = 120;
const PULSING_ARCS_MAX = 128;
/** What a track shows at a cell. Of merged arcs, the highest wins. */
const [NONE, LEARNER, FOLLOWER, LEADER, SILENT] = [0, 1, 2, 3, 4];

const calm = matchMedia("(prefers-reduced-motion: reduce)");

/** @param {Cluster} cluster */
function tracksOf({ nodes }) {
  if (nodes.length <= NODE_TRACKS_MAX) return groups(nodes, (it) => `n${it.id}`);
  // Zones of one name in two regions are different zones.
  const isShared = nodes.some((a) => nodes.some((b) => a.zone === b.zone && a.region !== b.region));
  const zones = groups(nodes, (it) =>
    isShared && it.region ? `${it.region} ${it.zone}` : it.zone || "nodes",
  );
  return zones.length <= ZONE_TRACKS_MAX ? zones : groups(nodes, (it) => it.region || "nodes");
}

/** @param {Pen} pen @param {number} size @param {Cluster} cluster */
function measure(pen, size, cluster) {
  const tracks = tracksOf(cluster);
  const outer = size / 2 - 20;
  const pitch = Math.min(26, (outer * 0.47) / tracks.length);
  const inner = outer - pitch * tracks.length;
  const font = `500 ${Math.min(11, Math.max(8, pitch))}px ${palette().font}`;
  pen.font = font;
  const label = Math.max(...tracks.map(([name]) => pen.measureText(name).width));
  // The ring is open at the top, where the tracks have their names.
  const gap = (Math.min(label, LABEL_PX_MAX) + 14) / (inner + pitch / 2);
  const [start, turn] = [-Math.PI / 2 + gap / 2, 2 * Math.PI - gap];
  const trackOf = new Map(tracks.flatMap(([, all], index) => all.map((it) => [it.id, index])));
  /** @type {Cell[]} */
  const cells = [];
  const isNarrow = (/** @type {{ from: number, to: number }} */ it) =>
    (it.to - it.from) * turn * inner < ARC_PX_MIN;
  for (const arc of cluster.arcs) {
    const last = cells.at(-1);
    if (last && isNarrow(last) && isNarrow(arc)) {
      last.to = arc.to;
      last.shards.push(arc);
    } else cells.push({ from: arc.from, to: arc.to, shards: [arc] });
  }
  return { tracks, trackOf, cells, outer, inner, pitch, start, turn, font };
}

/**
 * Begins the path of a cell between two radii.
 * @param {Pen} pen @param {Shape} shape @param {Cell} cell
 * @param {number} low @param {number} high
 */
function sector(pen, { start, turn }, cell, low, high) {
  const [from, to] = [start + cell.from * turn, start + cell.to * turn];
  const margin = cell.shards.length > 1 ? 0 : Math.min(2, ((to - from) * low) / 8);
  pen.beginPath();
  pen.arc(0, 0, high, from + margin / high, to - margin / high);
  pen.arc(0, 0, low, to - margin / low, from + margin / low, true);
  pen.closePath();
}

/** @param {Pen} pen @param {Shape} shape @param {Cell} cell @param {number} track */
function segment(pen, shape, cell, track) {
  const margin = Math.min(2.5, shape.pitch / 7);
  const high = shape.outer - track * shape.pitch;
  sector(pen, shape, cell, high - shape.pitch + margin, high - margin);
}

/** @param {Pen} pen @param {string} colour */
function hatching(pen, colour) {
  const tile = new OffscreenCanvas(6, 6);
  const lines = /** @type {OffscreenCanvasRenderingContext2D} */ (tile.getContext("2d"));
  lines.strokeStyle = colour;
  lines.lineWidth = 1.4;
  lines.stroke(new Path2D("M-1 7L7 -1M-1 1L1 -1M5 7L7 5"));
  return pen.createPattern(tile, "repeat") ?? colour;
}

/** @param {Shape} shape @param {Cell} cell @param {Set<number>} silent */
function statesOf({ tracks, trackOf }, cell, silent) {
  const states = tracks.map(() => NONE);
  for (const shard of cell.shards) {
    for (const node of [...shard.voters, ...shard.learners, ...shard.joining]) {
      const track = trackOf.get(node);
      if (track === undefined) continue;
      let state = shard.voters.includes(node) ? FOLLOWER : LEARNER;
      if (node === shard.leader) state = LEADER;
      states[track] = Math.max(states[track], silent.has(node) ? SILENT : state);
    }
  }
  return states;
}

/** @extends {Drawing<Input>} */
class Ring extends Drawing {
  /** @type {Shape | undefined} */
  #shape;
  /** Each shard's last leader, and the one before. @type {Map<number, [number, number, number]>} */
  #leaders = new Map();
  #timer = 0;

  constructor() {
    super();
    this.addEventListener("click", (event) => this.#click(event));
    this.addEventListener("keydown", (event) => this.#walk(event));
  }

  /** @param {Input} input */
  paint(input) {
    const { cluster, selected } = input;
    const [pen, size, now] = [this.blank(), this.clientWidth, performance.now()];
    if (!cluster.nodes.length) return;
    const shape = (this.#shape = measure(pen, size, cluster));
    const moves = !calm.matches && !input.isStill && cluster.arcs.length <= PULSING_ARCS_MAX;
    const peak = cluster.arcs.reduce((all, it) => Math.max(all, loadOf(it) ?? 0), 0);
    pen.translate(size / 2, size / 2);
    pen.textAlign = "center";
    pen.lineJoin = "round";
    this.#tracks(pen, shape, cluster);
    const hatches = [
      hatching(pen, palette()["warning-mark"]),
      hatching(pen, palette()["critical-mark"]),
    ];
    let slides = false;
    for (const cell of shape.cells) {
      const [shard] = cell.shards;
      const slide = moves ? this.#slide(shape, shard, now) : 0;
      const load = moves ? (loadOf(shard) ?? 0) / Math.max(peak, 10) : 0;
      const pulse = 1 - 0.24 * load * (0.5 + 0.5 * Math.sin(now / 420 + shard.from * 9));
      const isDown = cell.shards.some((it) => it.tone === "critical");
      const isFaint = input.stressed && !cell.shards.some((it) => input.stressed?.has(it.id));
      const look = { isDown, pulse, strength: isFaint ? 0.25 : 1 };
      slides ||= slide !== 0;
      statesOf(shape, cell, cluster.silent).forEach((state, track) => {
        if (state === NONE) return;
        segment(pen, shape, cell, state === LEADER ? track + slide : track);
        if (cell.shards.length === 1)
          return this.#replica(pen, state, hatches[Number(isDown)], look);
        // An outline would fill a merged cell, so its tint tells how many of its shards lead here.
        const led = cell.shards.filter((it) => shape.trackOf.get(it.leader ?? 0) === track);
        pen.fillStyle = palette()[state === SILENT ? "warning-mark" : "accent"];
        pen.globalAlpha =
          state === SILENT ? 1 : look.strength * (0.25 + (0.75 * led.length) / cell.shards.length);
        pen.fill();
        pen.globalAlpha = 1;
      });
    }
    this.#marks(pen, shape, selected);
    clearTimeout(this.#timer);
    if (slides || (moves && peak > 0)) {
      const again = () => this.isConnected && this.current && this.paint(this.current);
      this.#timer = window.setTimeout(
        () => requestAnimationFrame(again),
        slides ? 0 : PULSE_FRAME_MS,
      );
    }
  }

  /** @param {Pen} pen @param {Shape} shape @param {Cluster} cluster */
  #tracks(pen, shape, cluster) {
    shape.tracks.forEach(([name, nodes], track) => {
      segment(pen, shape, { from: 0, to: 1, shards: [] }, track);
      pen.fillStyle = palette().sunken;
      pen.fill();
      const isSilent = nodes.every((it) => cluster.silent.has(it.id));
      pen.fillStyle = isSilent ? palette().warning : palette().muted;
      pen.fillText(name, 0, -shape.outer + (track + 0.5) * shape.pitch + 1, LABEL_PX_MAX);
    });
  }

  /**
   * Paints the current path.
   * @param {Pen} pen @param {number} state @param {CanvasPattern | string} hatch
   * @param {{ isDown: boolean, pulse: number, strength: number }} look
   */
  #replica(pen, state, hatch, { isDown, pulse, strength }) {
    const usual = state === SILENT ? "warning-mark" : "accent";
    const colour = palette()[isDown ? "critical-mark" : usual];
    pen.fillStyle = state === SILENT ? hatch : colour;
    pen.globalAlpha = strength * [0, 0, 0.1, pulse, 1][state];
    pen.fill();
    pen.globalAlpha = strength * [0, 1, 0.6, pulse, 1][state];
    pen.strokeStyle = colour;
    pen.setLineDash(state === LEARNER ? [1.5, 2.5] : []);
    pen.stroke();
    pen.setLineDash([]);
    pen.globalAlpha = 1;
  }

  /**
   * Paints the wedges of unavailable shards, the selection, and the labels that have room.
   * @param {Pen} pen @param {Shape} shape @param {number} [selected]
   */
  #marks(pen, shape, selected) {
    const { outer, inner, start, turn } = shape;
    let lastAlarm = -Infinity;
    for (const cell of shape.cells) {
      const angle = start + ((cell.from + cell.to) / 2) * turn;
      const [x, y] = [Math.cos(angle) * (outer + 11), Math.sin(angle) * (outer + 11) + 0.5];
      const isSelected = cell.shards.some((it) => it.id === selected);
      if (cell.shards.some((it) => it.tone === "critical")) {
        pen.fillStyle = palette()["critical-mark"];
        sector(pen, shape, cell, inner, outer);
        pen.globalAlpha = cell.shards.length > 1 ? 0.85 : 0.2;
        pen.fill();
        pen.globalAlpha = 1;
        if ((angle - lastAlarm) * outer > ALARM_PX_MIN) {
          lastAlarm = angle;
          pen.fill(new Path2D(`M${x - 7.5} ${y}a7.5 7.5 0 1 0 15 0a7.5 7.5 0 1 0 -15 0`));
          pen.fillStyle = palette().surface;
          pen.font = `700 11px ${palette().font}`;
          pen.fillText("!", x, y + 0.5);
        }
      } else if ((cell.to - cell.from) * turn * outer > 30) {
        pen.font = `${isSelected ? 700 : 400} 10px ${palette().font}`;
        pen.fillStyle = isSelected ? palette().text : palette().muted;
        pen.fillText(String(cell.shards[0].id), x, y, 18);
      }
      if (isSelected) {
        sector(pen, shape, cell, inner - 2, outer + 2);
        Object.assign(pen, { strokeStyle: palette().text, lineWidth: 2 });
        pen.stroke();
      }
    }
  }

  /**
   * Returns by how many tracks a new leader is still away from its own.
   * @param {Shape} shape @param {Arc} shard @param {number} now
   */
  #slide({ trackOf }, { id, leader }, now) {
    if (leader == null) return 0;
    let known = this.#leaders.get(id) ?? [leader, leader, 0];
    if (known[0] !== leader) known = [leader, known[0], now];
    this.#leaders.set(id, known);
    const left = Math.max(0, 1 - (now - known[2]) / SLIDE_MS);
    const track = trackOf.get(leader) ?? 0;
    return left && ((trackOf.get(known[1]) ?? track) - track) * left ** 3;
  }

  /** @param {MouseEvent} event */
  #click({ offsetX, offsetY }) {
    if (!this.#shape || this.tabIndex < 0) return;
    const { cells, tracks, start, turn, outer, inner, pitch } = this.#shape;
    const [x, y] = [offsetX - this.clientWidth / 2, offsetY - this.clientWidth / 2];
    if (Math.hypot(x, y) < inner) return;
    const at = ((Math.atan2(y, x) - start + 4 * Math.PI) % (2 * Math.PI)) / turn;
    const shards = cells.find((it) => it.from <= at && at < it.to)?.shards ?? [];
    const shard = shards.find((it) => it.tone !== "good") ?? shards[0];
    const nodes = tracks[Math.floor((outer - Math.hypot(x, y)) / pitch)]?.[1];
    if (shard) select({ shard: shard.id });
    else if (nodes?.length === 1) select({ node: nodes[0].id });
  }

  /** @param {KeyboardEvent} event */
  #walk(event) {
    const step = { ArrowRight: 1, ArrowDown: 1, ArrowLeft: -1, ArrowUp: -1 }[event.key];
    const arcs = this.current?.cluster.arcs;
    if (!step || !arcs?.length) return;
    event.preventDefault();
    const index = arcs.findIndex((it) => it.id === this.current?.selected);
    const next = index < 0 && step < 0 ? -1 : (index + step) % arcs.length;
    select({ shard: arcs.at(next)?.id });
  }
}

customElements.define("shard-ring", Ring);

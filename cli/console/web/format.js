// Writes figures and times for people. An unknown figure is a dash, never zero.

import { state } from "./store.js";

/** @typedef {number | null | undefined} Figure */

export const UNKNOWN = "–";
const GROUPED = new Intl.NumberFormat("en-US", { maximumFractionDigits: 0 });

/** @param {(value: number) => string} write @returns {(value: Figure) => string} */
const known = (write) => (value) => (value == null ? UNKNOWN : write(value));

/** Three significant digits at most, without trailing zeros. @param {number} value */
const short = (value) => String(Number(value.toFixed(value < 10 ? 1 : 0)));

export const count = known((value) => GROUPED.format(value));

export const rate = known((value) => {
  if (value > 0 && value < 0.05) return "<0.1";
  return value < 10 ? short(value) : count(value);
});

/** For axes and tiles. */
export const compact = known((value) => {
  if (value >= 1e6) return `${short(value / 1e6)}M`;
  return value >= 1e3 ? `${short(value / 1e3)}k` : String(Number(value.toPrecision(3)));
});

export const bytes = known((value) => {
  const power = Math.min(5, Math.floor(Math.log2(Math.max(1, value)) / 10));
  return `${short(value / 1024 ** power)} ${["B", "KiB", "MiB", "GiB", "TiB", "PiB"][power]}`;
});

export const micros = known((us) => {
  if (us < 1000) return `${Math.round(us)} µs`;
  return us < 999_500 ? `${short(us / 1000)} ms` : `${short(us / 1e6)} s`;
});

export const duration = known((ms) => {
  if (ms < 999.5) return `${short(ms)} ms`;
  if (ms < 90_000) return `${short(ms / 1000)} s`;
  if (ms < 90 * 60_000) return `${Math.round(ms / 60_000)} min`;
  return ms < 48 * 3_600_000 ? `${short(ms / 3_600_000)} h` : `${short(ms / 86_400_000)} d`;
});

export const percent = known((share) => `${Math.round(share * 100)} %`);

export const cores = known((millicores) => `${Number((millicores / 1000).toFixed(2))} cores`);

export const ago = known((ms) => {
  const passed = Math.round((Date.now() - ms) / 1000) * 1000;
  if (passed === 0) return "just now";
  return passed > 0 ? `${duration(passed)} ago` : `in ${duration(-passed)}`;
});

/** @param {number} ms */
function iso(ms) {
  const offset = state.isUtc ? 0 : new Date(ms).getTimezoneOffset() * 60_000;
  return new Date(ms - offset).toJSON() ?? "";
}

export const clock = known((ms) => iso(ms).slice(11, 19));

export const date = known(
  (ms) => `${iso(ms).slice(0, 19).replace("T", " ")}${state.isUtc ? " UTC" : ""}`,
);

/** @param {number} amount @param {string} noun */
export const plural = (amount, noun) => `${count(amount)} ${noun}${amount === 1 ? "" : "s"}`;

/**
 * Turns a name such as node_down, or a clause, into the start of a sentence.
 * @param {string} name
 */
export const sentence = (name) => name.charAt(0).toUpperCase() + name.slice(1);

/** @param {string} problem */
export const title = (problem) => sentence(problem.replaceAll("_", " ").replace("cpu", "CPU"));

/** Returns the sum, or null if no figure is known. @param {Figure[]} figures */
export function sum(figures) {
  const given = figures.filter((it) => it != null);
  return given.length ? given.reduce((all, it) => all + it, 0) : null;
}

/** Returns the largest, or null if no figure is known. @param {Figure[]} figures */
export function most(figures) {
  const given = figures.filter((it) => it != null);
  return given.length ? given.reduce((all, it) => Math.max(all, it)) : null;
}

// The base of the elements that draw on a canvas, and so must follow their size and the theme.

const dark = matchMedia("(prefers-color-scheme: dark)");
const COLOURS = /** @type {const} */ ([
  "text",
  "muted",
  "line",
  "surface",
  "sunken",
  "accent",
  "warning",
  "warning-mark",
  "critical-mark",
  "hue-1",
  "hue-2",
  "hue-3",
  "hue-4",
  "heat",
]);

/** @typedef {Record<(typeof COLOURS)[number], string> & { font: string }} Palette */

/** @type {Palette | undefined} */
let known;
dark.addEventListener("change", () => (known = undefined));

/** Returns the style sheet's colours. */
export function palette() {
  if (known) return known;
  const style = getComputedStyle(document.body);
  const colours = COLOURS.map((name) => [name, style.getPropertyValue(`--${name}`)]);
  known = /** @type {Palette} */ (Object.fromEntries([...colours, ["font", style.fontFamily]]));
  return known;
}

/** @template {object} Input */
export class Drawing extends HTMLElement {
  /** @type {Input | undefined} */
  current;
  canvas = document.createElement("canvas");
  #paint = () => void (this.current && this.clientWidth > 0 && this.paint(this.current));
  // Painting may change the layout, which an observer must not do at once.
  #observer = new ResizeObserver(() => requestAnimationFrame(this.#paint));

  /** Paints only if a field differs from the last input's. @param {Input} input */
  set input(input) {
    const before = Object.values(this.current ?? {});
    this.current = input;
    if (Object.values(input).some((it, index) => it !== before[index])) queueMicrotask(this.#paint);
  }

  connectedCallback() {
    this.#observer.observe(this);
    dark.addEventListener("change", this.#paint);
  }

  disconnectedCallback() {
    this.#observer.disconnect();
    dark.removeEventListener("change", this.#paint);
  }

  /** @param {Input} input */
  paint(input) {
    throw new TypeError(`${this.localName} cannot paint ${input}`);
  }

  /** Returns the cleared canvas, whose unit is a CSS pixel. */
  blank() {
    if (!this.canvas.isConnected) this.prepend(this.canvas);
    this.canvas.width = Math.round(this.clientWidth * devicePixelRatio);
    this.canvas.height = Math.round(this.clientHeight * devicePixelRatio);
    const pen = /** @type {CanvasRenderingContext2D} */ (this.canvas.getContext("2d"));
    pen.scale(devicePixelRatio, devicePixelRatio);
    pen.font = `11px ${palette().font}`;
    pen.textBaseline = "middle";
    return pen;
  }
}

// Keeps the view and the selection in the address, such as #/nodes?node=3. It never holds a key.

/** @typedef {{ node?: number, shard?: number, runbook?: string }} Selection */

/** @returns {{ view: string } & Selection} */
export function current() {
  const [view, query] = location.hash.slice(2).split("?");
  const given = new URLSearchParams(query);
  const id = (/** @type {string} */ name) =>
    /^\d{1,15}$/.test(given.get(name) ?? "") ? Number(given.get(name)) : undefined;
  const runbook = /^[a-z_0-9]+$/.exec(given.get("runbook") ?? "")?.[0];
  return { view: view || "overview", node: id("node"), shard: id("shard"), runbook };
}

/** Returns the address of a selection. @param {Selection} selection */
export function link(selection, view = current().view) {
  const query = Object.entries(selection).map(([name, value]) => `?${name}=${value}`);
  return `#/${view}${query.join("")}`;
}

/** @param {Selection} selection */
export function select(selection) {
  location.hash = link(selection);
}

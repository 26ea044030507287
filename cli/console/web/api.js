// Calls the console's routes with the secret of the link.

/** @import { Actions, Failure, WatchLine } from "./views.js" */

const STORED = "coracle-secret";

/** A call that failed. Status 0 means that the console itself gave no answer. */
export class CallError extends Error {
  /** @param {number} status @param {string} what @param {string | null} next */
  constructor(status, what, next) {
    super(what);
    this.status = status;
    this.next = next;
  }

  /** @param {unknown} error */
  static of(error) {
    if (error instanceof CallError) return error;
    return new CallError(0, "the console does not answer", "start it again and open its new link");
  }
}

/** Moves a secret or a launch code out of the address. Returns whether there was one. */
export async function adoptSecret() {
  const [, isCode, given] = /^#(code=)?([0-9a-f]{16,})$/.exec(location.hash) ?? [];
  if (!given) return false;
  history.replaceState(null, "", "#/overview");
  try {
    const secret = isCode ? (await (await send("POST", "launch", {}, given)).json()).secret : given;
    localStorage.setItem(STORED, secret);
  } catch {
    // A used code leaves the stored secret in place, and the first read judges that.
  }
  return true;
}

/** @param {object} query */
export function queryText(query) {
  const given = Object.entries(query).filter(([, value]) => value != null && value !== "");
  return new URLSearchParams(given).toString();
}

/**
 * @param {string} method @param {string} route @param {object} query
 * @param {string | null} secret @param {AbortSignal} [signal]
 */
async function send(method, route, query, secret = localStorage.getItem(STORED), signal) {
  const headers = { authorization: `Bearer ${secret}` };
  const text = queryText(query);
  const response = await fetch(`api/${route}${text && `?${text}`}`, { method, headers, signal });
  if (response.ok) return response;
  /** @type {Failure} */
  const failure = await response.json();
  throw new CallError(response.status, failure.what, failure.next);
}

/**
 * Returns a document, or undefined if the read goes on and the caller should ask again.
 * @param {string} kind @param {object} query @returns {Promise<unknown>}
 */
export async function get(kind, query) {
  const response = await send("GET", kind, query);
  const document = await response.json();
  return response.status === 202 ? undefined : document;
}

/** @param {keyof Actions} route @param {object} [query] */
export async function post(route, query = {}) {
  await (await send("POST", route, query)).json();
}

/**
 * Passes on the lines of a watch until it ends or is aborted.
 * @param {object} query @param {AbortSignal} signal @param {(line: WatchLine) => void} receive
 */
export async function watch(query, signal, receive) {
  const response = await send("GET", "watch", query, undefined, signal);
  const reader = response.body?.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  for (let chunk = await reader?.read(); chunk && !chunk.done; chunk = await reader?.read()) {
    const lines = (rest + chunk.value).split("\n");
    rest = lines.pop() ?? "";
    for (const line of lines) if (line) receive(JSON.parse(line));
  }
  if (rest) receive(JSON.parse(rest));
}

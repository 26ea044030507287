// Serves the page with generated answers, for states and sizes that real nodes are slow to reach.

import { readFile } from "node:fs/promises";
import { createServer } from "node:http";
import { extname } from "node:path";

import { answers } from "./answers.js";

/** @type {Record<string, string>} */
const TYPES = {
  ".html": "text/html",
  ".css": "text/css",
  ".js": "text/javascript",
  ".svg": "image/svg+xml",
};

/** Returns the console's own content security policy. */
async function policy() {
  const source = await readFile(new URL("../src/http.rs", import.meta.url), "utf8");
  return /"(default-src[^"]+)"/.exec(source)?.[1].replace(/\\\n\s*/g, "") ?? "default-src 'none'";
}

/**
 * Starts a server. A test may change `documents`, give a kind a status in `statuses`, and read
 * `asked`.
 * @param {Parameters<typeof answers>[0]} world
 */
export async function serve(world) {
  const headers = { "content-security-policy": await policy() };
  const documents = answers(world);
  /** @type {Record<string, number>} */
  const statuses = {};
  /** @type {string[]} */
  const asked = [];
  const server = createServer(async (request, response) => {
    const { pathname } = new URL(request.url ?? "", "http://localhost");
    if (!pathname.startsWith("/api/")) {
      const name = pathname === "/" ? "/index.html" : pathname;
      const file = await readFile(new URL(`../web${name}`, import.meta.url)).catch(() => null);
      response.writeHead(file ? 200 : 404, {
        ...headers,
        "content-type": TYPES[extname(name)] ?? "",
      });
      return response.end(file);
    }
    const kind = /** @type {keyof typeof documents} */ (pathname.slice("/api/".length));
    asked.push(kind);
    const status = statuses[kind] ?? 200;
    const what =
      status === 403 ? "cert:guest lacks the role monitor" : "the meta group has no quorum";
    const body = status === 200 ? documents[kind] : { what, next: "coracle doctor" };
    const answer = () => response.writeHead(status).end(JSON.stringify({ kind, ...body }));
    setTimeout(answer, status === 202 ? 1500 : 0).unref();
  });
  await new Promise((done) => server.listen(0, "127.0.0.1", () => done(null)));
  const { port } = /** @type {import("node:net").AddressInfo} */ (server.address());
  const close = () => (server.close(), server.closeAllConnections());
  return { link: `http://127.0.0.1:${port}/#${"0".repeat(64)}`, documents, statuses, asked, close };
}

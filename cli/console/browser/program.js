// Runs the program `coracle` in a home of its own, and ends everything that it has started.

import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";

import { until } from "./tab.js";

const PROGRAM = process.env.CORACLE_PROGRAM ?? "coracle";

export class Home {
  folder = mkdtempSync(join(tmpdir(), "coracle-console-"));
  /** No setting of the user's reaches the program. The page is that of the checkout. */
  #options = {
    cwd: this.folder,
    env: {
      HOME: this.folder,
      TMPDIR: this.folder,
      PATH: process.env.PATH,
      CORACLE_CONSOLE_WEB: fileURLToPath(new URL("../web", import.meta.url)),
    },
  };
  /** @type {import("node:child_process").ChildProcess[]} */
  #children = [];

  /** Returns a command's output. @param {string} words @param {string[]} more Words with spaces. */
  async run(words, ...more) {
    const all = [...words.split(" "), ...more];
    return (await promisify(execFile)(PROGRAM, all, this.#options)).stdout;
  }

  /** Starts a process, and waits until it prints something that matches. @param {string} words */
  async start(words, pattern = /http:\/\/127\.0\.0\.1:\d+\/#[0-9a-f]{64}/) {
    const child = spawn(PROGRAM, words.split(" "), this.#options);
    this.#children.push(child);
    let printed = "";
    for (const stream of [child.stdout, child.stderr]) stream.on("data", (it) => (printed += it));
    child.on("error", (error) => (printed += error.message));
    const probe = () => pattern.exec(printed)?.[0] ?? (child.exitCode !== null && "ended");
    const found = await until(words, probe).catch(() => "ended");
    if (found === "ended") throw new Error(`coracle ${words} did not start:\n${printed}`);
    return String(found);
  }

  async end() {
    const running = this.#children.filter((it) => it.exitCode === null && it.signalCode === null);
    await Promise.all(
      running.map(async (child) => {
        const timer = setTimeout(() => child.kill("SIGKILL"), 10_000);
        child.kill("SIGINT");
        await once(child, "exit");
        clearTimeout(timer);
      }),
    );
    rmSync(this.folder, { recursive: true, force: true });
  }
}

// Uses the package's declarations from an ES module. `npm run lint` checks the types.

import session from "express-session";
import Keyv from "keyv";
import { Check, Client, CoracleError, Delete, Increment, Put, key } from "coracle-kv";
import type { Entry, Keyspace, Operation, Outcome, PutOptions } from "coracle-kv";
import { SessionStore } from "coracle-kv/express-session";
import { KeyvCoracle } from "coracle-kv/keyv";

interface User {
  name: string;
}

const kv = new Client(["n1:7400", "n2:7400"], { name: "shop", token: process.env.TOKEN });

export const sessions = session({ store: new SessionStore(kv), secret: "change me" });
export const cache = new Keyv<User>({ store: new KeyvCoracle(kv.keyspace("cache")) });

/** Changes a user without losing a concurrent change. */
export async function rename(id: number, name: string, signal?: AbortSignal): Promise<boolean> {
  let entry: Entry | null = await kv.get(`user/${id}`, { signal });
  while (entry) {
    const options: PutOptions = { ifVersion: entry.version, signal };
    const changed = JSON.stringify({ ...entry.json<User>(), name });
    const { applied, current } = await kv.put(`user/${id}`, changed, options);
    if (applied) return true;
    entry = current;
  }
  return false;
}

/** Pays an open order, and returns the outcome even if the call fails. */
export async function pay(orders: Keyspace, id: number): Promise<Outcome> {
  const operations: Operation[] = [
    new Check(`${id}/hold`, { ifAbsent: true }),
    new Put(`${id}/state`, "paid", { ifValue: "open" }),
    new Increment(`${id}/events`),
    new Delete(`${id}/reminder`),
  ];
  try {
    return (await orders.batch(operations, { timeoutMs: 500 })).applied ? "applied" : "not_applied";
  } catch (error) {
    if (error instanceof CoracleError && error.kind === "TimedOut") return error.outcome;
    throw error;
  }
}

/** Logs an event that expires with its order, and returns the user's latest ones. */
export async function log(orders: Keyspace, id: number, user: string): Promise<string[]> {
  await orders.createIndex("by-user", ["$.user", "$.at"], { onProgress: (it) => it.keysRead });
  const counter: string = key(id, "events");
  const options = { counter, expiresAtMs: (await orders.get(key(id, "state")))?.expiresAtMs };
  await orders.append(key(id, "event", ""), JSON.stringify({ user, at: Date.now() }), options);
  const events = (await orders.snapshot()).index("by-user").scan(user);
  return Array.fromAsync(events.with({ reverse: true, limit: 9 }), (item) => item.key);
}

/** Returns one page of names, and the token of the next. */
export async function names(resume: string | null): Promise<[string[], string | null]> {
  for await (const page of kv.scanPages({ prefix: "user/", pageBytes: 16_384, resume })) {
    return [page.items.map((item) => item.json<User>().name), page.resumeToken];
  }
  return [[], null];
}

// Lists mistakes that the declarations must catch, from CommonJS.

import { Increment, key } from "coracle-kv";
import { MemoryCluster } from "coracle-kv/testing";

export async function mistakes(): Promise<void> {
  const kv = new MemoryCluster().client();
  const entry = await kv.get("a");
  // @ts-expect-error The key may be absent.
  entry.text;
  // @ts-expect-error The condition may be undefined.
  await kv.put("a", "b", { ifVersion: entry?.version });
  // @ts-expect-error The option is ttlMs.
  await kv.put("a", "b", { ttl: 60 });
  // @ts-expect-error Objects need JSON.stringify.
  await kv.put("a", { name: "Ada" });
  // @ts-expect-error A counter is a number.
  const text: string = await kv.increment("a", 1, { ttlMs: 1 });
  // @ts-expect-error Options follow the amount.
  await kv.increment("a", { ttlMs: 1 });
  // @ts-expect-error So do bounds.
  await kv.tryIncrement("a", { max: 1 });
  // @ts-expect-error Also in a batch.
  new Increment("a", { max: 1 });
  // @ts-expect-error And in a transaction.
  await kv.transact((tx) => tx.increment("a", { max: 1 }));
  // @ts-expect-error Only operations form a batch.
  await kv.batch([new Increment(text), { put: "a" }]);
  // @ts-expect-error Parsed JSON is unknown unless a type is given.
  entry?.json().name;
  // @ts-expect-error A value of a query may be undefined.
  kv.index("a").scan(entry?.text);
  // @ts-expect-error So may a bound.
  await kv.index("a").list("b", { limit: 1, gt: entry?.text });
  // @ts-expect-error A scan takes its options through `with`.
  kv.index("a").scan("b", { reverse: true });
  // @ts-expect-error A page of the whole index needs `listAll`.
  await kv.index("a").list({ limit: 1 });
  // @ts-expect-error A list needs a limit.
  await kv.index("a").list("b");
  // @ts-expect-error An append needs a counter.
  await kv.append(key("a", 1, ""), "b", {});
}

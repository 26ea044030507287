// Generates the documents of a cluster of any size. They have the types of views.d.ts.

/** @import { Backup, Finding, History, Node, Operation } from "../web/views.js" */
/** @import { Reads, Series, Shard } from "../web/views.js" */
/**
 * @typedef {{ nodes: number, shards: number, down?: number[], regions?: string[], demo?: boolean }}
 * World
 */

const [MIB, GIB, MINUTE, HOUR] = [2 ** 20, 2 ** 30, 60_000, 3_600_000];
const NOW = Date.now();

/** @template T @param {number} length @param {(index: number) => T} make */
const many = (length, make) => Array.from({ length }, (_, index) => make(index));

/** A number from 0 to 1 that depends only on its seed. @param {number} seed */
const noise = (seed) => Math.abs(Math.sin(seed * 12.9898 + 1) * 43758.5453) % 1;

/** @param {World} world @returns {Node[]} */
function nodesOf({ nodes, shards, down = [], regions }) {
  return many(nodes, (index) => {
    const [id, region] = [index + 1, regions?.[index % regions.length]];
    const zone = region ? `${region}-${"abc"[Math.floor(index / 3) % 3]}` : "abc"[index % 3];
    const answers = !down.includes(id);
    const address = `10.0.0.${id}:7400`;
    const figures = {
      leaders: Math.round(shards / nodes), replicas: Math.round((3 * shards) / nodes),
      uptimeMs: 290 * HOUR, diskFreeBytes: (180 + 150 * noise(id)) * GIB, diskTotalBytes: 500 * GIB,
      storageKeyId: id === 1 ? "1bc5d0556e6ca6e0" : undefined,
    };
    return {
      id, state: answers ? "active" : "down",
      recordedState: "active", answers, region, zone, address, peerAddress: "", httpAddress: "",
      version: "0.3.0", weight: 0.5, ...(answers && figures),
    };
  });
}

/** @param {World} world @returns {Shard[]} */
function shardsOf({ nodes, shards, down = [] }) {
  const position = (/** @type {number} */ at) =>
    (((BigInt(at) << 64n) / BigInt(shards)) % (1n << 64n)).toString(16).padStart(16, "0");
  return many(shards + 1, (id) => {
    const voters = many(3, (it) => ((id * 2 + it) % nodes) + 1);
    const live = voters.filter((it) => !down.includes(it));
    return {
      id, start: position(Math.max(0, id - 1)),
      end: position(id), epoch: 1, term: 4, leader: live.length > 1 ? live[0] : null, voters,
      live: live.length, learners: id % 7 === 3 ? [((id * 2 + 3) % nodes) + 1] : [], joining: [],
      leaving: [], joint: false, stateBytes: (200 + 300 * noise(id)) * MIB,
      readsPerSecond: 900 * noise(id + 1), writesPerSecond: 300 * noise(id + 2),
      appliedIndex: 1_204_551 + id * 977,
    };
  });
}

/** @param {Shard[]} shards @param {number[]} down @returns {Reads["LagList"]} */
function lagsOf(shards, down) {
  const items = shards
    .filter((it) => it.leader != null)
    .map(({ id, voters }) => ({
      shard: id,
      replicas: voters.map((node, replica) => {
        if (!down.includes(node)) return { replica, entries: replica, ms: replica * 2 };
        // The first voter led the shard, so its successor has never heard it.
        return { replica, entries: replica ? 9120 : null, ms: replica ? 48_000 : null };
      }),
    }));
  return { items };
}

/** @param {World} world @returns {History} */
function historyOf({ nodes, shards }) {
  const isBad = (/** @type {number} */ at) => at > 228 && at < 244;
  /** @param {number} scale The number of nodes. @returns {Series} */
  const series = (scale, seed = 0) => ({
    nodesReporting: many(360, (at) => (scale > 1 && isBad(at) ? scale - 1 : scale)),
    requestsPerSecond: many(360, (at) =>
      Math.round(
        scale * (1900 + 300 * Math.sin(at / 45 + seed) + 120 * noise(at) - (isBad(at) ? 500 : 0)),
      ),
    ),
    errorsPerSecond: many(360, (at) => (isBad(at) ? Math.round(14 * noise(at)) : 0)),
    readP50Us: many(360, (at) => Math.round(210 + 30 * noise(at + 3))),
    writeP50Us: many(360, (at) => Math.round(1900 + 200 * noise(at + 4))),
    readP99Us: many(360, (at) => Math.round(800 + 160 * noise(at + seed) + (isBad(at) ? 900 : 0))),
    writeP99Us: many(360, (at) =>
      Math.round(4200 + 900 * (seed + noise(at + 2)) + (isBad(at) ? 9000 * noise(at) : 0)),
    ),
    cpuMillicores: many(360, (at) => Math.round(scale * (1400 + 200 * noise(at)))),
    memoryBytes: many(360, (at) => scale * (3 * GIB + at * MIB)),
    diskFreeBytes: many(360, () => scale * 200 * GIB),
  });
  const rows = Math.min(shards, 128);
  /** @param {number} at @param {number} row @returns {History["heat"][0][0]} */
  const cell = (at, row) => {
    const id = Math.floor((row * shards) / rows);
    const hot =
      row === Math.floor(rows * 0.7) && at > 200
        ? 40
        : row === Math.floor(rows * 0.2) && at % 90 < 25
          ? 12
          : 1;
    const load = Math.round(
      hot *
        (15 + 130 * noise(row) ** 2) *
        (1 + 0.4 * Math.sin(at / 45) + 0.3 * noise(at * 131 + row)),
    );
    return [id + 1, id / shards, (id + 1) / shards, load, Math.round(load / 4)];
  };
  return {
    stepMs: 10_000, timesMs: many(360, (at) => NOW - (NOW % 10_000) - (359 - at) * 10_000),
    cluster: series(nodes),
    nodes: many(nodes, (it) => ({ id: it + 1, state: "up", ...series(1, it % 7) })),
    problems: many(360, (at) => (isBad(at) ? ["node_down"] : [])),
    heat: many(360, (at) => many(rows, (row) => cell(at, row)).sort((a, b) => b[3] - a[3])),
    leaderChanges: many(14, (it) => ({
      noticedMs: NOW - (19 + 3 * Math.floor(it / 3)) * MINUTE, shard: it + 1, term: 4,
      leader: ((Math.floor(it / 3) + 1 + (it % 2)) % nodes) + 1,
      previous: (Math.floor(it / 3) % nodes) + 1,
    })),
  };
}

/** @param {number[]} down @param {Shard[]} shards @returns {Finding[]} */
function findingsOf(down, shards) {
  const unled = shards.filter((it) => it.leader == null).map((it) => it.id);
  const lost = {
    problem: "no_quorum", subject: "", shards: unled,
    evidence: `${unled.length} shards have 1 of 3 voters`, command: "", advice: "",
    consequences: [],
  };
  return down.map((id) => ({
    problem: "node_down", severity: unled.length ? "critical" : "warning", subject: `n${id}`,
    shards: shards.filter((it) => it.voters.includes(id)).map((it) => it.id),
    evidence: `no node has heard from n${id} for 48 s, and it refuses connections`,
    command: `coracle node gone n${id}`,
    advice: "start it again; run this only if its disk is lost",
    consequences: unled.length ? [{ ...lost, severity: "critical" }] : [],
  }));
}

/**
 * Puts all that a cluster has into the ring `default`, and adds the ring `us` with the same arcs.
 * @param {Pick<Reads, "ShardList" | "KeyspaceList">} documents
 */
export function addRing({ ShardList: { items: shards }, KeyspaceList: { items: keyspaces } }) {
  for (const it of [...shards, ...keyspaces]) it.ring = "default";
  shards.push(...shards.slice(1).map((it) => ({ ...it, id: it.id + shards.length, ring: "us" })));
  keyspaces.push({ ...keyspaces[0], id: 99, name: "users-us", ring: "us" });
}

/** @param {Partial<Operation>} fields @returns {Operation} */
function operation(fields) {
  return {
    id: 1, kind: "rebalance", state: "done", cancelling: false, movesDone: 0, movesAll: 0,
    bytesDone: 0, bytesAll: 0, beganMs: NOW - 3 * HOUR, endedMs: NOW - 2.9 * HOUR, estimateMs: null,
    node: null, message: "", undoes: null, split: null, merge: null, moves: [], transfers: [],
    ...fields,
  };
}

/** @param {Node[]} nodes */
function control(nodes) {
  const job = {
    url: "s3://acme-backups/prod/main", version: String(BigInt(NOW - 3 * HOUR) << 16n),
    recordsDone: 8_120_400, partsDone: 10, partsAll: 16, storedBytes: 2.1 * GIB, attempts: 1,
    keyspaces: [],
  };
  const base = operation({
    id: 42, kind: "backup", state: "running", beganMs: NOW - 2 * MINUTE, endedMs: null, job,
  });
  const complete = operation({ id: 38, kind: "backup", job: { ...job, partsDone: 16 } });
  const moves = many(4, (it) => ({
    shard: it + 1, fromNode: ((it * 2 + 2) % nodes.length) + 1,
    toNode: ((it * 2 + 5) % nodes.length) + 1, bytes: 320 * MIB,
  }));
  const moving = operation({
    id: 41, state: "running", beganMs: NOW - 4 * MINUTE, endedMs: null, movesDone: 1, movesAll: 4,
    bytesDone: 480 * MIB, bytesAll: 1280 * MIB, estimateMs: 95_000,
    message: "waiting for the new replica of shard 2 to catch up",
    moves: moves.map((it) => ({
      ...it, fromReplica: 1, toReplica: 2, state: "running", message: "", attempts: 1,
    })),
  });
  /** @type {Backup} */
  const backup = {
    name: "main", url: job.url, everyMs: 24 * HOUR, keepMs: 720 * HOUR, keepMonthly: 0, without: [],
    continuous: true, state: "running", createdMs: 0, latest: base, complete,
    nextMs: NOW + 21 * HOUR, verifiedMs: NOW - 2 * HOUR, prunedMs: null, pruneError: "",
    encrypted: true,
    deltas: { cursor: "1", restorableMs: NOW - 4000, unlogged: [], gaps: [], error: "" },
  };
  /** @satisfies {Partial<Reads>} */
  const documents = {
    OperationList: {
      items: [
        base, moving,
        complete,
        operation({
          id: 37, kind: "decommission", node: 2, state: "cancelled", movesAll: 9, bytesAll: 3 * GIB,
        }),
      ],
    },
    RebalanceStatus: {
      operations: [],
      balancer: {
        state: "ready", reasons: [], automatic: true, movesAtATime: 2, downAfterMs: 10 * MINUTE,
        diskFillMax: 0.85, threshold: 0.1, splitBytes: GIB, splitLoad: 0, splitPauseMs: 0,
      },
    },
    RebalancePlan: {
      clusterId: "c", epoch: 9, moves, transfers: [], movesMin: 4, bytes: 1280 * MIB,
      estimateMs: 130_000, stalled: [],
      nodes: nodes.map(({ id }) => ({
        node: id, replicasBefore: 7 + id, replicasAfter: 10, leadersBefore: id, leadersAfter: 3,
        bytesBefore: (2 + id / 3) * GIB, bytesAfter: 3 * GIB, loadBefore: 1, loadAfter: 1,
      })),
    },
    BackupList: {
      items: [
        backup,
        {
          ...backup, name: "offsite", url: "gs://acme-offsite/prod", state: "failed",
          continuous: false, deltas: null, verifiedMs: null,
          latest: operation({ state: "failed", message: "the bucket refused the write" }),
        },
      ],
    },
  };
  return documents;
}

function contents() {
  const subscription = {
    keyspace: "orders", prefix: { utf8: "" }, keepMs: 24 * HOUR, ackTimeoutMs: 30_000, attempts: 10,
    backoffMinMs: 100, backoffMaxMs: 30_000, withBefore: false, acknowledged: "1",
  };
  /** @satisfies {Partial<Reads>} */
  const documents = {
    Standby: {
      clusterId: "c", role: "standby", state: "following", standbyOf: "7f3a9c1e52d04b86",
      continues: null, successor: null, url: "s3://acme-backups/east/main", applied: "1",
      appliedAt: new Date(NOW - 2400).toJSON(), behindMs: 2400, message: null,
    },
    SubscriptionList: {
      items: [
        { ...subscription, name: "mailer", state: "active", members: 3, lagMs: 180 },
        {
          ...subscription, name: "search-index", prefix: { utf8: "order/" }, state: "active",
          members: 0, lagMs: 15 * HOUR,
        },
      ],
    },
    DeadLetterList: {
      items: [
        { id: "1", createdMs: NOW - HOUR, type: "put", key: { utf8: "order/1017" }, version: "1" },
      ],
    },
    QueueList: {
      items: [
        { name: "emails", due: 12, later: 4810, dead: 0 },
        { name: "thumbnails", due: 0, later: 0, dead: 2 },
      ],
    },
    LimitList: {
      items: [{
        name: "import", principal: "cert:analytics", keyspace: "default", operationsPerSecond: 500,
        bytesPerSecond: null, quotaBytes: 2 ** 30, storedBytes: 2 ** 31,
      }],
    },
    Usage: {
      items: [{ principal: "cert:analytics", operations: 91_050, bytes: 3e7, refused: 315, idleMs: 2 }],
      unreportedNodes: [],
    },
  };
  return documents;
}

function keys() {
  /** @satisfies {Partial<Reads>} */
  const documents = {
    KeyspaceList: {
      items: ["default", "queues"].map((name, id) => ({
        id, name, entity: "", historyMs: 0, indexes: id ? undefined : ["by-total", "members"],
      })),
    },
    IndexList: {
      items: [
        {
          name: "by-total", fields: ["$.total"], match: null, filled: true, shards: 8,
          shardsFilled: 8, keysRead: 0,
        },
        {
          name: "members", fields: ["key[2]", "$.since"], match: "*/member/*", filled: false,
          shards: 8, shardsFilled: 3, keysRead: 412_000,
        },
      ],
    },
    EntryList: {
      items: many(100, (it) => ({ key: { utf8: `order/${1000 + it}` }, version: "1" })),
    },
    Entry: {
      key: { utf8: "order/1003" }, version: "1885412305113088001",
      value: {
        utf8: '{"id":9007199254740993,"total":41.50,"items":[{"sku":"oar-2m","count":2}]}',
      },
    },
    Runbook: {
      problem: "node_down",
      text: "A node does not answer.\n\n1. Start it again.\n2. Look at `coracle node ls`.",
    },
  };
  return documents;
}

/** @param {Node[]} nodes */
function activity(nodes) {
  const missingNodes = nodes
    .filter((it) => !it.answers)
    .map(({ id }) => ({ id, state: /** @type {const} */ ("down") }));
  const stages = [
    ["queue", "replicate"],
    ["forwarded"],
    ["tried", "pause", "forwarded"],
    ["queue", "read"],
  ];
  /** @satisfies {Partial<Reads>} */
  const documents = {
    TopNodeList: {
      items: nodes.map(({ id, answers }) => {
        const figure = (/** @type {number} */ scale) =>
          answers ? Math.round(scale * (0.6 + 0.8 * noise(id + scale))) : null;
        return {
          id, state: answers ? "up" : "down",
          version: "0.3.0", requestsPerSecond: figure(2200), errorsPerSecond: figure(0),
          readP99Us: figure(700), writeP99Us: figure(4000), cpuMillicores: figure(1500),
          cpuLimitMillicores: 4000, memoryBytes: figure(3 * GIB), diskFreeBytes: null,
          diskTotalBytes: null, leaders: null,
        };
      }),
    },
    TopKeyList: {
      omitted: 0, missingNodes,
      items: ["cart/8812", "stock/oar-2m", null].map((utf8, it) => ({
        shard: 12 - it * 4, node: it + 1, keyspace: "shop", key: utf8 ? { utf8 } : null,
        truncated: false, readsPerSecond: 3100 / (1 + it * 4), writesPerSecond: 420 / (1 + it),
        share: 0.8 / (1 + it),
      })),
    },
    SlowRequestList: {
      omitted: 0, missingNodes,
      items: many(8, (it) => {
        const parts = stages[it % 4].map((name, at) => ({
          name, node: name === "forwarded" ? 2 : null,
          tookUs: Math.round(40_000 + 400_000 * noise(it * 3 + at)),
        }));
        return {
          endedMs: NOW - it * 47_000, node: (it % 3) + 1, origin: "client",
          operation: it % 4 === 3 ? "scan" : "put", shard: it + 3,
          tookUs: parts.reduce((all, part) => all + part.tookUs, 0),
          reason: it === 2 ? "NO_LEADER" : null, stages: parts, stagesOmitted: 0,
          traceId: it === 0 ? "4bf92f3577b34da6a3ce929d0e0e4736" : null,
        };
      }),
    },
  };
  return documents;
}

/** @param {Node[]} nodes @returns {Reads["NodeStatus"]} */
function statusOf(nodes) {
  return {
    node: null, clusterId: "c", startCount: 1, uptimeMs: 290 * HOUR, draining: false,
    diskFreeBytes: 212 * GIB, diskTotalBytes: 500 * GIB, logBytes: 310 * MIB, recovering: [],
    problems: [], warnings: [], groups: [],
    vitals: {
      version: "0.3.0", syncP99Us: 1800, diskReserveBytes: 0, memoryBytes: 3 * GIB,
      memoryLimitBytes: 8 * GIB, cpuMillicores: 1500, cpuLimitMillicores: 4000, latePermille: 0,
      cpuThrottledPermille: 0, cpuPressurePermille: 0, requests: 0, requestsOverloaded: 0,
      leadershipsLost: 0, hotShards: [], lockedEntities: 7,
    },
    peers: nodes.slice(1).map(({ id, address, answers }) => ({
      node: id, address, connected: answers, silentMs: answers ? 40 : 48_000, roundTripUs: 310,
    })),
  };
}

/** @param {World} world @param {Node[]} nodes */
function regionsOf({ regions = [], shards }, nodes) {
  return regions.map((name, at) => {
    const members = nodes.filter((it) => it.region === name);
    const links = regions
      .map((to, other) => ({
        to, roundTripMs: 5 + 4.3 * (at + other),
        bytesPerSecond: (1 + at) * MIB,
      }))
      .filter((it) => it.to !== name);
    return {
      name, nodes: members.length,
      nodesUp: members.filter((it) => it.answers).length, voters: 1, readReplicas: 0,
      leaders: at ? 0 : shards, home: at === 0, links,
    };
  });
}

/** @param {World} world */
export function answers(world) {
  const { down = [], demo = false } = world;
  const [nodes, shards] = [nodesOf(world), shardsOf(world)];
  const unled = shards.filter((it) => it.leader == null).map((it) => it.id);
  /** @satisfies {Partial<Reads>} */
  const documents = {
    Console: {
      version: "0.3.0", context: demo ? null : "prod", endpoints: [], keyspace: null, demo,
      flags: [["--context", "prod"]],
      intervalMs: nodes.length > 10 ? 5000 : 1000,
      nodes: nodes.map(({ id, answers }) => ({
        id, state: answers ? "up" : "down",
        silentMs: answers ? 200 : 48_000,
      })),
    },
    NodeList: { items: nodes },
    ShardList: { items: shards },
    Shard: {
      ...shards[1],
      replicas: shards[1].voters.map((node, it) => ({
        shard: 1, replica: it, node, zone: "a", role: "voter",
        state: down.includes(node) ? "down" : it ? "following" : "leader",
      })),
    },
    LagList: lagsOf(shards, down),
    KeyShard: {
      key: { utf8: "" }, keyspace: "default", entity: { utf8: "" }, position: "", shard: 3,
      leader: 2, voters: [], learners: [],
    },
    History: historyOf(world),
    Diagnosis: {
      healthy: !down.length, findings: findingsOf(down, shards), omitted: 0, node: 1,
      clusterId: "c", nodes: nodes.length, nodesHeard: nodes.length - down.length,
      shards: world.shards,
    },
    ClusterStatus: {
      clusterId: "c", mapEpoch: 9, nodes: nodes.length, nodesAnswering: nodes.length - down.length,
      shards: world.shards, readReplicas: 0, keyspaces: 4, closedKeyspaces: [], canFinalize: false,
      stateBytes: world.shards * 350 * MIB, logBytes: GIB, operations: [], warnings: [],
      nodesToLose: down.length ? 0 : 1, zoneToLose: !down.length, withoutQuorum: unled,
      withoutLeader: unled, underReplicated: [], refusingWrites: [], sickNodes: [],
      silentNodes: down, recovering: [], drainingNodes: [], decommissioningNodes: [],
      joiningReplicas: 0, regions: regionsOf(world, nodes),
    },
    NodeStatus: statusOf(nodes),
    Demo: {
      nodes: nodes.map(({ id, zone, answers }) => ({
        id, zone,
        state: answers ? "running" : "killed",
      })),
      hotKey: false, acknowledged: 312_480, lost: 0,
      fault: down.length
        ? {
            kind: "killed", node: down[0], agoMs: 9000, keysReadBack: 512, keysLeft: 0,
            shards: many(3, (it) => ({ shard: it * 5 + 1, resumedMs: 380 + it * 110 })),
          }
        : null,
    },
  };
  return { ...documents, ...control(nodes), ...contents(), ...keys(), ...activity(nodes) };
}

// The JSON of the console's routes, which are all below /api/. It is written by hand from the serde
// attributes of the commands' views; documents may gain fields.
//
// Each request needs `Authorization: Bearer SECRET`. Shard 0 is the meta group, which has no arc.
// Times named `…Ms` are milliseconds since the Unix epoch, or lengths. `null` means unknown or
// none, never zero. Parameters may contain only letters, digits, `_`, `-` and `.`.

/** Bytes: as text if they are valid UTF-8. */
export type Text = { utf8: string } | { base64: string };
/** Bytes in a parameter, as two hex digits each. */
export type Hex = string;
/** A 64-bit version, in decimal. */
export type Version = string;
/** A ring position, as 16 hex digits. An end of all zeros is the end of the ring. */
export type Position = string;

/** What every answer with status 200 or 202 has besides its content. */
export interface Document<Kind extends string> {
  apiVersion: "coracle.cli/v1";
  kind: Kind;
}

/** Status 202: the read goes on. Ask again at once. */
export type Pending = Document<"Pending">;

/**
 * Any other status. 400: a bad parameter. 401: a wrong secret. 403: the cluster refuses the caller,
 * and is not asked again until `POST retry`. 404: no such key or route. 405: not a read. 409: a
 * closed keyspace or an expired version. 421: a foreign host or origin. 429: too many requests.
 * 503: no quorum or no node. 500: anything else.
 */
export interface Failure {
  kind: "Failure";
  what: string;
  next: string | null;
}

export interface List<Item> {
  items: Item[];
}

export interface TopList<Item> extends List<Item> {
  omitted: number;
  missingNodes: { id: number; state: Absence }[];
}

export type Absence = "down" | "refused";

/** The content of each `GET` route. Its name is the document's kind. */
export interface Reads {
  // These need no quorum.
  Console: Console;
  /** Takes 2 s or more without a quorum, and then has `operations: null`. */
  ClusterStatus: ClusterStatus;
  /** Takes up to 2 s while a node is silent. */
  Diagnosis: Diagnosis;
  /** Includes nodes that have left. */
  NodeList: List<Node>;
  NodeStatus: NodeStatus;
  ShardList: List<Shard>;
  Shard: Shard & { replicas: Replica[] };
  ReplicaList: List<Replica>;
  /** Lacks the shards without a leader. */
  LagList: List<{ shard: number; replicas: Lag[] }>;
  KeyShard: KeyShard;
  /** Rates are null in the first answer, which has no earlier reading. */
  TopNodeList: List<TopNode>;
  /** Rates are 0 in the first answer. */
  TopShardList: TopList<TopShard>;
  TopKeyList: TopList<HotKey>;
  SlowRequestList: TopList<SlowRequest>;
  History: History;
  /** The text is that of `coracle doctor --explain`. */
  Runbook: { problem: string; text: string };
  /** Only in the demo. It costs the cluster nothing. */
  Demo: Demo;
  // These may need a quorum.
  LimitList: List<Limit>;
  Usage: List<Caller> & { unreportedNodes: number[] };
  OperationList: List<Operation>;
  RebalanceStatus: { balancer: Balancer; operations: Operation[] };
  /** Only on request. The whole document is the file for `coracle rebalance apply`. */
  RebalancePlan: Plan;
  BackupList: List<Backup>;
  Standby: Standby;
  SubscriptionList: List<Subscription>;
  DeadLetterList: List<DeadLetter>;
  /** Only on request, unless tasks are few: it reads every task's key. */
  QueueList: List<{ name: string; due: number; later: number; dead: number }>;
  DeadTaskList: List<Task>;
  KeyspaceList: List<Keyspace>;
  IndexList: List<Index>;
  /** Up to 101 keys, without values. The last of those starts the next page. */
  EntryList: List<Entry>;
  /** The whole value, which the page must shorten. */
  Entry: Entry;
}

/** The queries of the routes that take one. */
export interface Queries {
  NodeStatus: { node: number };
  Shard: { shard: number };
  ReplicaList: { shard?: number };
  KeyShard: { keyspace?: string; key: Hex };
  History: { span: "hour" | "day" };
  Runbook: { explain: string };
  /** In these four, the keyspace selects one of several rings. */
  SubscriptionList: { keyspace?: string };
  QueueList: { keyspace?: string };
  DeadLetterList: { keyspace?: string; name: string };
  DeadTaskList: { keyspace?: string; name: string };
  IndexList: { keyspace: string };
  EntryList: { keyspace?: string; prefix?: Hex; start?: Hex };
  Entry: { keyspace?: string; key: Hex };
  watch: { keyspace?: string; prefix?: Hex; after?: Version };
}

/** The answers of the `POST` routes, none of which has a body. */
export interface Actions {
  /** Sent with the launch code in place of the secret. Works once, within a minute. */
  launch: { secret: string };
  /** Forgets refusals and shared answers. */
  retry: object;
  /** The next three take `?node=3`; without it they hit the busiest shard's leader. */
  "demo/kill": Demo;
  "demo/pause": Demo;
  "demo/isolate": Demo;
  /** Takes `?node=3`; without it, restores all. Answers when they run. */
  "demo/restore": Demo;
  /** Answers when the node has joined. There are at most nine. */
  "demo/add": Demo;
  /** Makes the key `hot` hot, or ends that. */
  "demo/hot": Demo;
}

/** A line of `GET watch`, whose status is always 200. A failure is the last line. */
export type WatchLine = WatchEvent | Failure;

export interface WatchEvent {
  /** `resolved` has no key: all changes up to its version were sent. */
  type: "put" | "delete" | "resolved";
  key?: Text;
  value?: Text;
  version: Version;
  expiresAtMs?: number;
}

export interface Console {
  version: string;
  context: string | null;
  endpoints: string[];
  /** The flags with which a command reaches this cluster as this caller. */
  flags: [name: string, value: string][];
  /** The context's default keyspace. */
  keyspace: string | null;
  demo: boolean;
  /** How often to poll: 1000, or 5000 in a large cluster. */
  intervalMs: number;
  /** Other documents show a `pending` node as down. `silentMs` counts since a peer heard it. */
  nodes: { id: number; state: "up" | "pending" | "down" | "refused"; silentMs: number | null }[];
}

export interface Demo {
  nodes: { id: number; zone: string; state: "running" | "killed" | "paused" | "isolated" }[];
  hotKey: boolean;
  acknowledged: number;
  lost: number;
  /** The last fault, also after its node was restored. */
  fault: {
    kind: "killed" | "paused" | "isolated";
    node: number;
    agoMs: number;
    /** The shards that it led, with the time until each acknowledged a write again. */
    shards: { shard: number; resumedMs: number | null }[];
    keysReadBack: number;
    /** The check is complete at 0. */
    keysLeft: number;
  } | null;
}

/** Each array but `nodes` and `leaderChanges` has one entry for each of `timesMs`. */
export interface History {
  stepMs: number;
  /** Empty in a cluster's first 10 seconds, or first 5 minutes for a day. */
  timesMs: number[];
  /** Sums over the nodes that have a sample, which may not be all. */
  cluster: Series;
  nodes: (Series & { id: number; state: "up" | "down" })[];
  /** The names of the problems that any node found. */
  problems: string[][];
  /**
   * The 128 busiest shards, busiest first. Arcs are from 0 to 1, of which several rings each have an
   * equal part. Rates are in keys per second.
   */
  heat: [shard: number, start: number, end: number, reads: number, writes: number][][];
  /** The latest 1,000, latest first, whatever the span. Each was noticed within 5 seconds. */
  leaderChanges: {
    noticedMs: number;
    shard: number;
    term: number;
    leader: number;
    /** The same as `leader` if that was elected again. */
    previous: number;
  }[];
}

export interface Series {
  /** 0 marks a gap. A latency is also null if there was no such request. */
  nodesReporting: number[];
  requestsPerSecond: (number | null)[];
  errorsPerSecond: (number | null)[];
  readP50Us: (number | null)[];
  writeP50Us: (number | null)[];
  readP99Us: (number | null)[];
  writeP99Us: (number | null)[];
  /** These two are the highest readings of each sample. */
  cpuMillicores: (number | null)[];
  memoryBytes: (number | null)[];
  diskFreeBytes: (number | null)[];
}

export interface ClusterStatus {
  clusterId: string;
  mapEpoch: number;
  nodes: number;
  nodesAnswering: number;
  shards: number;
  readReplicas: number;
  keyspaces: number;
  closedKeyspaces: string[];
  role?: "standby" | "retired";
  canFinalize: boolean;
  stateBytes: number;
  logBytes: number;
  operations: Operation[] | null;
  warnings: { name: string; detail: string; next: string; nodes: number[] }[];
  nodesToLose: number;
  zoneToLose: boolean;
  withoutQuorum: number[];
  withoutLeader: number[];
  underReplicated: number[];
  refusingWrites: number[];
  sickNodes: { node: number; problem: string; detail: string; next: string }[];
  silentNodes: number[];
  /** Pairs of reachable nodes that share a shard, but have no contact. */
  brokenLinks?: [number, number][];
  recovering: string[];
  drainingNodes: number[];
  decommissioningNodes: number[];
  joiningReplicas: number;
  /** The largest loss that leaves every shard a quorum. */
  survives?: "region" | "zone" | "node" | "nothing";
  regions?: Region[];
}

export interface Region {
  name: string;
  nodes: number;
  nodesUp: number;
  /** Of each shard, by the ring's layout. */
  voters: number;
  readReplicas: number;
  leaders: number;
  home: boolean;
  links: { to: string; roundTripMs: number | null; bytesPerSecond: number | null }[];
}

export interface Diagnosis {
  healthy: boolean;
  /** The causes, most severe first. */
  findings: Finding[];
  omitted: number;
  node: number | null;
  clusterId: string;
  nodes: number;
  nodesHeard: number;
  shards: number;
  unreached?: { address: string; error: string }[];
}

export interface Finding {
  problem: string;
  severity: "info" | "warning" | "critical";
  /** Such as n3; empty for the cluster. */
  subject: string;
  shards: number[];
  evidence: string;
  /** These two may be empty. */
  command: string;
  advice: string;
  consequences: Finding[];
}

export type NodeState =
  | "unknown"
  | "joining"
  | "active"
  | "draining"
  | "decommissioning"
  | "decommissioned"
  | "down"
  | "gone";

/** The optional fields are there if `answers` is true. */
export interface Node {
  id: number;
  state: NodeState;
  recordedState: NodeState;
  region?: string;
  answers: boolean;
  zone: string;
  address: string;
  peerAddress: string;
  httpAddress: string;
  version: string;
  weight: number;
  leaders?: number;
  replicas?: number;
  stateBytes?: number;
  logBytes?: number;
  diskFreeBytes?: number;
  diskTotalBytes?: number;
  uptimeMs?: number;
  starts?: number;
  peersConnected?: number;
  peers?: number;
  storageKeyId?: string;
}

export interface NodeProblem {
  name: string;
  detail: string;
  next: string;
  shards: number[];
}

export interface NodeStatus {
  node: {
    id: number;
    address: string;
    peerAddress: string;
    httpAddress: string;
    zone: string;
    version: string;
  } | null;
  clusterId: string;
  startCount: number;
  uptimeMs: number;
  draining: boolean;
  diskFreeBytes: number;
  diskTotalBytes: number;
  logBytes: number;
  storageKeyId?: string;
  recovering: string[];
  problems: NodeProblem[];
  warnings: NodeProblem[];
  vitals: {
    version: string;
    syncP99Us: number;
    diskReserveBytes: number;
    memoryBytes: number;
    memoryLimitBytes: number;
    cpuMillicores: number;
    cpuLimitMillicores: number;
    latePermille: number;
    cpuThrottledPermille: number;
    cpuPressurePermille: number;
    requests: number;
    requestsOverloaded: number;
    leadershipsLost: number;
    hotShards: number[];
    /** On the shards that the node leads. */
    lockedEntities?: number;
  } | null;
  peers: {
    node: number;
    address: string;
    connected: boolean;
    silentMs: number | null;
    /** 0 until it is measured. */
    roundTripUs?: number;
  }[];
  groups: Group[];
}

export interface Group {
  shard: number;
  replica: number;
  /** Such as leader or follower. */
  role: string;
  term: number;
  /** 0 if none is known. */
  leaderNode: number;
  firstIndex: number;
  appliedIndex: number;
  lastIndex: number;
  epoch: number;
  stateBytes: number;
  joint: boolean;
  readsPerSecond: number;
  writesPerSecond: number;
  merging: number;
  frozenFor: number;
  members: {
    replica: number;
    node: number;
    role: string;
    matchedIndex: number;
    lagEntries: number;
    lagMs: number;
    heardMs: number | null;
  }[];
}

/** Without a leader, its size and rates are not known, whatever they say. */
export interface Shard {
  id: number;
  /** Only if there are several. */
  ring?: string;
  start: Position;
  end: Position;
  epoch: number;
  leader: number | null;
  term: number;
  /** These four list nodes. */
  voters: number[];
  learners: number[];
  joining: number[];
  leaving: number[];
  joint: boolean;
  live: number;
  stateBytes: number;
  readsPerSecond: number;
  writesPerSecond: number;
  appliedIndex: number;
}

/**
 * The entries that a replica has not acknowledged, and the age of the oldest. Both are null until
 * it has answered the present leader.
 */
export interface Lag {
  replica: number;
  entries: number | null;
  ms: number | null;
}

export interface Replica {
  shard: number;
  replica: number;
  node: number;
  zone: string;
  role: "voter" | "joining" | "learner";
  state: "leader" | "following" | "joining" | "missing" | "damaged" | "down";
}

export interface KeyShard {
  key: Text;
  keyspace: string;
  entity: Text;
  position: Position;
  shard: number;
  leader: number | null;
  voters: number[];
  learners: number[];
}

/** An amount of `null` is unlimited, and a principal of `null` stands for all. */
export interface Limit {
  name: string;
  principal: string | null;
  keyspace: string;
  operationsPerSecond: number | null;
  bytesPerSecond: number | null;
  quotaBytes: number | null;
  storedBytes: number | null;
}

/** Sums over all nodes, since each of them started. */
export interface Caller {
  principal: string;
  operations: number;
  bytes: number;
  refused: number;
  idleMs: number;
}

export interface TopNode {
  id: number;
  state: "up" | Absence;
  version: string | null;
  requestsPerSecond: number | null;
  errorsPerSecond: number | null;
  readP99Us: number | null;
  writeP99Us: number | null;
  cpuMillicores: number | null;
  cpuLimitMillicores: number | null;
  memoryBytes: number | null;
  diskFreeBytes: number | null;
  diskTotalBytes: number | null;
  leaders: number | null;
}

export interface TopShard {
  id: number;
  leader: number | null;
  readsPerSecond: number;
  writesPerSecond: number;
  stateBytes: number | null;
}

export interface HotKey {
  shard: number;
  node: number;
  keyspace: string;
  /** Null if the caller may not scan it. */
  key: Text | null;
  truncated: boolean;
  readsPerSecond: number;
  writesPerSecond: number;
  /** From 0 to 1. */
  share: number;
}

export interface SlowRequest {
  endedMs: number;
  node: number;
  origin: "client" | "peer" | "node";
  operation: string;
  shard: number | null;
  tookUs: number;
  reason: string | null;
  /** Named queue, replicate, read, tried, forwarded or pause; there may be more. */
  stages: { name: string; node: number | null; tookUs: number }[];
  stagesOmitted: number;
  traceId?: string | null;
}

export type OperationState =
  "unknown" | "pending" | "running" | "paused" | "done" | "cancelled" | "failed";

export interface Transfer {
  shard: number;
  fromNode: number | null;
  toNode: number | null;
}

export interface Operation {
  id: number;
  /** rebalance, move, decommission, repair, balance, undo, split, merge, backup or restore. */
  kind: string;
  state: OperationState;
  cancelling: boolean;
  movesDone: number;
  movesAll: number;
  bytesDone: number;
  bytesAll: number;
  beganMs: number;
  endedMs: number | null;
  estimateMs: number | null;
  node: number | null;
  message: string;
  undoes: number | null;
  split: {
    shard: number;
    at: Position;
    step: string;
    child: number | null;
    automatic: boolean;
  } | null;
  merge: { left: number; right: number; step: string; attempts: number } | null;
  job?: {
    url: string;
    version: Version | null;
    recordsDone: number;
    partsDone: number;
    partsAll: number;
    storedBytes: number;
    attempts: number;
    keyspaces: string[];
  };
  moves: (Transfer & {
    fromReplica: number | null;
    toReplica: number | null;
    bytes: number;
    state: OperationState;
    message: string;
    attempts: number;
  })[];
  transfers: Transfer[];
}

export interface Balancer {
  state: "unknown" | "off" | "ready" | "starting" | "stalled";
  reasons: string[];
  automatic: boolean;
  movesAtATime: number;
  downAfterMs: number;
  diskFillMax: number;
  threshold: number;
  splitBytes: number;
  splitLoad: number;
  splitPauseMs: number;
}

export interface Plan {
  clusterId: string;
  epoch: number;
  moves: (Transfer & { bytes: number })[];
  transfers: Transfer[];
  nodes: {
    node: number;
    replicasBefore: number;
    replicasAfter: number;
    leadersBefore: number;
    leadersAfter: number;
    bytesBefore: number;
    bytesAfter: number;
    loadBefore: number;
    loadAfter: number;
  }[];
  movesMin: number;
  bytes: number;
  estimateMs: number;
  stalled: string[];
}

export interface Backup {
  name: string;
  url: string;
  everyMs: number | null;
  keepMs: number | null;
  keepMonthly: number;
  without: string[];
  continuous: boolean;
  state: "ok" | "partial" | "running" | "cancelled" | "late" | "behind" | "failed";
  createdMs: number;
  /** The latest base, and the latest complete one. */
  latest: Operation | null;
  complete: Operation | null;
  nextMs: number | null;
  verifiedMs: number | null;
  prunedMs: number | null;
  pruneError: string;
  encrypted: boolean;
  deltas: {
    cursor: Version | null;
    /** The latest restorable time. */
    restorableMs: number | null;
    unlogged: string[];
    gaps: string[];
    error: string;
  } | null;
}

export interface Standby {
  clusterId: string;
  role: "primary" | "standby" | "retired";
  /** serving, following, unattended, stopped, outdated, promoting, decided, switching or superseded. */
  state: string;
  standbyOf: string | null;
  continues: string | null;
  successor: string | null;
  url: string | null;
  applied: Version | null;
  appliedAt: string | null;
  /** A standby's lag. */
  behindMs: number | null;
  message: string | null;
}

export interface Subscription {
  name: string;
  keyspace: string;
  prefix: Text;
  keepMs: number;
  ackTimeoutMs: number | null;
  attempts: number | null;
  backoffMinMs: number;
  backoffMaxMs: number;
  withBefore: boolean;
  state: "active" | "loading" | "orphaned";
  members: number;
  acknowledged: Version;
  lagMs: number;
}

export interface DeadLetter {
  id: string;
  createdMs: number;
  type: string;
  key: Text;
  version: Version;
  value?: Text;
}

export interface Task {
  id: string;
  attempts: number;
  createdMs: number;
  dueMs?: number;
  body: Text;
}

export interface Keyspace {
  id: number;
  name: string;
  /** Only if there are several. */
  ring?: string;
  entity: string;
  historyMs: number;
  state?: "open" | "closed";
  changeLog?: string;
  /** The names, if it has any. */
  indexes?: string[];
}

export interface Index {
  name: string;
  fields: string[];
  match: string | null;
  filled: boolean;
  shards: number;
  shardsFilled: number;
  keysRead: number;
}

export interface Entry {
  key: Text;
  value?: Text;
  version: Version;
  expiresAtMs?: number;
}

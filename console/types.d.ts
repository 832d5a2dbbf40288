/**
 * What the node tells, as far as the console reads it; openapi/openapi.json is the whole of it. For readers and editors:
 * this file is not served.
 */

export interface HintsKept { node: string; count: number; bytes: number }

export interface HintTarget extends HintsKept { oldest_ms: number | null; dropped: number }

export interface Member {
  id: string;
  liveness: "alive" | "suspect" | "down";
  reachable: boolean;
  slots: number;
  http_address: string;
  zone: string | null;
  hints_owed: number;
  sick: string[];
  /** What only the member can know is null until it has told. */
  state: "starting" | "serving" | "draining" | "failed" | null;
  program: string | null;
  epoch: number | null;
  keys: number | null;
  bytes: number | null;
  requests_per_second: number | null;
  latency_p99_ms: number | null;
  hints_kept: HintsKept[] | null;
}

export interface Cluster { cluster_id: string; epoch: number; rf: number; members: Member[] }

export interface Health {
  status: "healthy" | "degraded" | "unavailable";
  slots_full: number;
  slots_unavailable: number;
  slots_without_replicas?: number;
  slots_total: number;
  slots_without_writes: number;
  slots_without_conditions: number;
  members_down: string[];
  members_not_ready?: string[];
  sick: { text: string; advice: string }[];
  hints_pending: number;
}

export interface Operation {
  id: string;
  state: "running" | "done" | "failed" | "aborted";
  reason?: string;
  started_ms: number;
  ended_ms: number | null;
  dry_run: boolean;
  done: number;
  total: number | null;
  differing: number;
  sent: number;
  received: number;
  bytes: number;
  eta_ms: number | null;
}

/** What the stream tells each second. */
export interface Snapshot {
  node: string;
  at_ms: number;
  /** Whether the cluster has removed the node. */
  left: boolean;
  ready: boolean;
  checks: { name: string; ok: boolean; detail: string }[];
  cluster: Cluster | null;
  health: Health | null;
  hints: { targets: HintTarget[] };
  operations: Operation[];
  /** Only nodes of `a3 dev` send it. */
  dev?: Dev;
  /** Only a stream that was opened with a token has it. */
  token?: Token;
}

/** `readable` has the prefixes of the keys that the token may read. */
export interface Token { name: string; admin: boolean; readable: string[] }

/** An event of the stream. */
export interface Happening { number: number; at_ms: number; node: string; kind: string; text: string }

export interface Slot { slot: string; replicas: string[]; before?: string[] }

export interface Ring { slots: Slot[]; warnings: string[]; moving: { since: number; text: string; slots: number } | null }

export interface Change { text: string; progress: string; done: number; total: number; waiting_for: { node: string; reason: string }[] }

export interface Tombstones {
  tombstones: number;
  waiting_for: { node: string; reason: string }[];
  members: { node: string; tombstones: number | null; oldest_ms: number | null; purged: number | null }[];
}

export interface Problem {
  title: string;
  detail: string;
  code: string;
  status: number;
  outcome?: "applied" | "not_applied" | "unknown";
  retryable?: boolean;
  parameters?: { name: string; reason: string }[];
  failed?: { node: string; reason: string }[];
  request_id?: string;
}

export interface Answer { ok: boolean; status: number; headers: Headers; body: any; problem?: Problem }

export type Connection = "connecting" | "live" | "lost" | "locked";

/** Who follows the stream. */
export interface Listener {
  snapshot(told: Snapshot): void;
  event(told: Happening): void;
  /** `reason` is the detail of a problem that the node has returned. */
  connection(now: Connection, reason?: string): void;
}

/** The true state of an `a3 dev` cluster. Nodes are numbers here: 3 is n3. */
export interface Dev {
  serial: number;
  nodes: DevNode[];
  faults: { cuts: [number, number][]; slow_ms: [number, number][]; clock_ms: [number, number][]; disks: [number, "full" | "frozen"][] };
  drops: number[];
  /** Changes whenever a run of a lesson begins or ends, in the console or in a terminal. */
  lesson_run: number;
  step: { run: number; lesson: number; step: number; attempt: number; running: boolean } | null;
  /** A sentence for each fault. Absent if there is none. */
  injected?: string[];
  setup: { running: boolean; error: string | null } | null;
  load: Load | null;
}

export interface DevNode { node: number; pid: number | null; state: string; http: string; left: boolean }

/** The clients of `a3 dev`. Seconds and milliseconds count from their start. */
export interface Load { running: boolean; seconds: number; first_second: number; interval_ms: number; marks: { second: number; text: string }[]; ways: Way[] }

export interface Way {
  way: "one" | "quorum" | "linearizable" | "conditional" | "add";
  keys: string[];
  counter: number;
  acknowledged: number;
  refused: number;
  refused_at: [number, number][];
  /** How many of the refused writes may have been applied. */
  unknown: number;
  old: number;
  lost: number;
  latency_ms: number | null;
  last_refused: ClientOperation[];
  last_old: ClientOperation[];
  last_lost: ClientOperation[];
  per_second: { answered: number[]; refused: number[]; old: number[] };
}

export interface ClientOperation { node: number; kind: "read" | "write"; value: number | null; begin_ms: number; end_ms: number; text: string }

/** Parsed CommonMark: either blocks, or the contents of one line. Only a link has a `url`, and only a list a `start`. */
export type Prose = (string | { markup: string; children: Prose; url?: string; start?: number | null })[];

/** `words` has the glossary's entry for each emphasized word that has one. */
export interface Lesson {
  number: number;
  title: string;
  words: Record<string, string>;
  steps: Step[];
  end: Prose;
  key: string | null;
  own: boolean;
  challenge: { goal: Prose; hints: Prose[] } | null;
}

export interface Step {
  text: Prose;
  question: { text: Prose; options: Prose[]; answer: number } | null;
  commands: { line: string }[];
  why: Prose;
}

/** A step within a run of a lesson. */
export interface StepRun {
  run: number;
  lesson: number;
  step: number;
  attempt: number;
  running: boolean;
  guess: number | null;
  restarted_n1: boolean;
  result: { passed: boolean; commands: CommandRun[]; verdict: Prose | null } | null;
  since_ms: number | null;
  renamed: Lesson | null;
  error: string | null;
}

export interface CommandRun { output: string; missing: string | null; missing_line: number; earlier: { output: string; tries: number }[]; elapsed_ms: number }

export interface Word { word: string; text: Prose; also: string[]; dynamo: string | null }

/** An event of a key's timeline. docs/timeline.md lists all fields. */
export interface TimelineEvent {
  kind: string;
  node: string | null;
  at_ms: number;
  text: string;
  label?: string;
  follows?: number;
  value: string | null;
  tombstone?: boolean;
  expired?: boolean;
  version: string | null;
  rank?: number;
  anomaly?: "stale-read" | "lost-write";
  note?: string;
}

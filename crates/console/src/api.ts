// Requests to the HTTP API of the node that serves this page, and the types of its responses. All
// of them are described in docs/reference/http.md.

import { accessToken } from "./session";

/** What a node says about a request that failed: a problem document (RFC 9457). */
export interface ProblemBody {
  type: string;
  title: string;
  status: number;
  detail: string;
  /** How many replicas the coordinator can reach, or how many have responded. */
  responded?: number;
  explain?: Explanation;
}

export class Problem extends Error {
  constructor(readonly body: ProblemBody) {
    super(body.detail);
  }
}

/** A request without a complete response. A write may still have been applied. */
export class Unreachable extends Error {
  constructor() {
    super("Node unreachable.");
  }
}

/** Input that the console rejects without sending it. */
export class InputError extends Error {}

export type NodeState = "up" | "not_ready" | "partitioned" | "down";

export interface NodeOverview {
  id: string;
  name: string;
  http: string;
  region: string;
  zone: string;
  machine: string;
  state: NodeState;
  reason: string | null;
  ownership: number;
  // Only nodes that respond have the rest.
  keys?: number;
  disk_bytes?: number;
  disk_free_bytes?: number;
  in_flight?: number;
  version?: string;
  uptime_s?: number;
  hints?: { node: string; count: number }[];
  traffic?: Traffic;
  maintenance?: { recovering: number; oldest?: { seconds: number; never: boolean } | null };
}

export interface Traffic {
  seconds: number;
  reads: number;
  writes: number;
  failed: number;
  p50_us: number;
  p99_us: number;
  requests_by_minute: number[];
  p99_us_by_minute: number[];
  slow: { ended_s: number; operation: string; bucket: string; took_us: number; reason: string }[];
  /** Only nodes with a port for Redis clients have it. */
  redis?: RedisTraffic;
}

export interface RedisTraffic {
  connections: number;
  commands: number;
  rejected: number;
  rejections: { command: string; outcome: string; count: number; ago_s: number }[];
}

export interface RegionLink {
  from: string;
  to: string;
  round_trip_us: number;
  lag_ms: number;
  unreachable_s?: number | null;
}

export interface Warning {
  code: string;
  severity: "info" | "warning" | "critical";
  nodes: string[];
  message: string;
}

export interface Overview {
  cluster: string;
  layout_version: number;
  served_by: string;
  nodes: NodeOverview[];
  warnings: Warning[];
  notes: Warning[];
  regions: { name: string; nodes: number; state: string; unreachable_s?: number | null }[];
  links: RegionLink[];
  /** Which requests fail now. Null if the node has not returned its layouts. */
  availability?: { partitions: number; outages: Outage[]; can_change_layout: boolean } | null;
}

/** The numbers of partitions in which requests for a group of buckets fail. */
export interface Outage {
  failing_reads: number;
  failing_writes: number;
}

export interface Layout {
  version: number;
  partitions: number;
  replicas: number;
  nodes: { id: string; name: string; region: string }[];
  /**
   * For each region and each partition, the ids of its replicas. A keyspace uses the first `n` of a
   * list.
   */
  replica_lists: Record<string, string[][]>;
  /**
   * The replication of each keyspace that was altered, by its id. Without `regions`, it is in all
   * regions.
   */
  altered_keyspaces?: Record<string, { n: number; regions: string[] | null }>;
}

export interface NodeProgress {
  name: string;
  machine: string;
  role: "normal" | "joining" | "leaving" | "dead";
  bootstrap_partitions?: number | null;
  bootstrap_partitions_done?: number | null;
  hints?: number | null;
  bootstrapped: boolean;
  final_sync_done: boolean;
  /** Why the node holds up the change, as words that follow its name. */
  stall?: Warning | null;
}

export interface Progress {
  version: number;
  stage: "bootstrapping" | "retiring" | "dropping" | "done";
  paused: boolean;
  bootstrap_partitions: number;
  bootstrap_partitions_done: number;
  pending_cleanup: number;
  remaining_seconds?: number | null;
  nodes: NodeProgress[];
}

export interface Plan {
  version: number;
  /** What is staged for each node or keyspace, in words. */
  changes: Record<string, string>;
  nodes: {
    name: string;
    machine: string;
    partitions: number;
    partitions_after: number;
    bytes_gained: number;
  }[];
  partitions_moved: number;
  bytes_moved: number;
  seconds: number;
}

export type Kind = "multi-value" | "lww" | TypedKind;
export type TypedKind = "counter" | "set" | "map" | "redis";

export interface Bucket {
  name: string;
  consistency: "eventual" | "linearizable";
  kind: Kind;
  keyspace: string;
  home?: string | null;
  n: number;
  r: number | string;
  w: number | string;
}

export interface Explanation {
  coordinator: string;
  partition: number;
  needed: string[];
  elapsed_us: number;
  siblings: string[];
  replicas: {
    node: string;
    region: string;
    fallback_for?: string | null;
    up: boolean;
    steps: { at_us: number; kind: string; description: string; dots: string[] }[];
  }[];
}

/** This event follows a request that failed with status 401. Its `detail` is the `Problem`. */
export const SIGN_IN = "sign-in";

/** How far the node's clock is ahead of the browser's, in milliseconds. */
let ahead = 0;

/** The node's time, in milliseconds since 1970. It is exact to two seconds. */
export const now = () => Date.now() + ahead;

function throwUnreachable(): never {
  throw new Unreachable();
}

export const readText = (response: Response) => response.text().catch(throwUnreachable);

/** Sends a request. Several values of a key (status 300) are no error. */
export async function send(path: string, init: RequestInit = {}): Promise<Response> {
  const headers = new Headers(init.headers);
  const token = accessToken();
  if (token) headers.set("authorization", `Bearer ${token}`);
  const response = await fetch(path, { ...init, headers, cache: "no-store" }).catch(
    throwUnreachable,
  );
  const difference = Date.parse(response.headers.get("date") ?? "") - Date.now();
  if (Math.abs(difference - ahead) > 2000) ahead = difference;
  if (response.ok || response.status === 300) return response;
  const text = await readText(response);
  let body: ProblemBody;
  try {
    body = JSON.parse(text) as ProblemBody;
  } catch {
    const detail = text || `The node returned HTTP status ${response.status}.`;
    body = { type: "", title: "Unexpected response", status: response.status, detail };
  }
  const problem = new Problem(body);
  if (response.status === 401) dispatchEvent(new CustomEvent(SIGN_IN, { detail: problem }));
  throw problem;
}

export async function get<T>(path: string, signal?: AbortSignal): Promise<T> {
  const response = await send(path, signal ? { signal } : {});
  return JSON.parse(await readText(response)) as T;
}

const part = encodeURIComponent;

export const paths = {
  bucket: (bucket: string) => `/v1/buckets/${part(bucket)}`,
  keys: (bucket: string) => `/v1/buckets/${part(bucket)}/keys`,
  key: (bucket: string, key: string) => `/v1/buckets/${part(bucket)}/keys/${part(key)}`,
  crdt: (bucket: string, key: string) => `/v1/buckets/${part(bucket)}/crdt/${part(key)}`,
  ttl: (bucket: string, key: string) => `/v1/buckets/${part(bucket)}/ttl/${part(key)}`,
};

/** Whether no node of this region can be reached. Its nodes may still run. */
export function isUnreachable(overview: Overview, region: string): boolean {
  return overview.regions.some((other) => other.name === region && other.state === "unreachable");
}

/** What to tell the user about a failure. */
export function reasonOf(error: unknown): string {
  return error instanceof Error ? error.message : String(error);
}

/** Whether the same request may succeed in a moment. */
export function isTransient(error: unknown): boolean {
  if (error instanceof Problem) return error.body.status >= 500 || error.body.status === 429;
  return error instanceof Unreachable;
}

/** Whether the token is invalid, or the request is not allowed with it or at this address. */
export function isDenied(error: unknown): error is Problem {
  return error instanceof Problem && /:(permission-denied|unauthenticated)$/.test(error.body.type);
}

/** The state of a node in words. */
export const stateText = (node: NodeOverview) => node.state.replace("_", " ");

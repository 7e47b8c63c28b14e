// Generated from docs/reference/openapi.json by `npm run generate`.

export type QuorumName = "one" | "quorum" | "all" | "local_quorum" | "each_quorum";

export interface Bodies {
  Batch: Batch;
  BatchResults: BatchResults;
  BucketList: BucketList;
  BucketProperties: BucketProperties;
  KeyCount: KeyCount;
  KeyPage: KeyPage;
  RemainingTtl: RemainingTtl;
  Siblings: Siblings;
  TypedValue: CounterValue | SetValue | MapValue | RedisValue;
}
export interface Batch {
  atomic?: boolean;
  /**
   * @maxItems 1000
   */
  ops: BatchOperation[];
}
export interface BatchOperation {
  add?: string[];
  bucket: string;
  content_type?: string;
  context?: string;
  if_match?: string;
  if_none_match?: string;
  increment?: number | bigint;
  key: string;
  max?: number | bigint;
  meta?: {
    [k: string]: string;
  };
  min?: number | bigint;
  op: "get" | "put" | "delete" | "change";
  op_id?: string;
  remove?: string[];
  retry?: boolean;
  ttl?: number | string;
  ttl_if_new?: number | string;
  update?: {
    [k: string]: unknown;
  };
  value?: string;
  value_base64?: string;
}
export interface BatchResults {
  results: BatchResult[];
}
export interface BatchResult {
  context?: string;
  degraded?: string;
  error?: Problem;
  expires?: string;
  fencing_token?: number | bigint;
  siblings?: Sibling[];
  status: number;
  type?: "multi-value" | "lww" | "counter" | "set" | "map" | "redis";
  value?:
    | number
    | bigint
    | string
    | string[]
    | {
        [k: string]: unknown;
      };
}
export interface Problem {
  at?: string;
  cause?: string;
  count?: number;
  detail: string;
  holder?: string;
  index?: number;
  layout_version?: number;
  limit?: number;
  may_have_written?: boolean;
  nearest?: string;
  needed?: number;
  parameter?: string;
  regions?: RegionReplicas[];
  responded?: number;
  size?: number;
  status: number;
  timed_out?: boolean;
  title: string;
  type: string;
  valid?: string[];
}
export interface RegionReplicas {
  home_of?: string | null;
  region: string;
  replicas: number;
  responded: number;
}
export interface Sibling {
  content_type?: string | null;
  dot: string;
  expires?: string;
  meta: {
    [k: string]: string;
  };
  value?: string;
  value_base64?: string;
}
export interface BucketList {
  buckets: Bucket[];
}
export interface Bucket {
  closed?: boolean | null;
  consistency: "eventual" | "linearizable";
  created: boolean;
  dw: number | QuorumName;
  generation: number;
  group_by?: string | null;
  home?: string | null;
  keyspace: string;
  kind: "multi-value" | "lww" | "counter" | "set" | "map" | "redis";
  local_conditions: boolean;
  max_siblings?: number | null;
  n: number;
  name: string;
  non_atomic_multi?: boolean | null;
  pr: number | QuorumName;
  pw: number | QuorumName;
  r: number | QuorumName;
  regions?: string[] | null;
  sloppy: boolean;
  ttl?: string | null;
  version: number;
  w: number | QuorumName;
}
export interface BucketProperties {
  consistency?: "eventual" | "linearizable";
  dw?: number | QuorumName;
  group_by?: string;
  keyspace?: string;
  kind?: "multi-value" | "lww" | "counter" | "set" | "map" | "redis";
  local_conditions?: boolean;
  max_siblings?: number;
  n?: number;
  non_atomic_multi?: boolean;
  pr?: number | QuorumName;
  pw?: number | QuorumName;
  r?: number | QuorumName;
  regions?: string[];
  sloppy?: boolean;
  ttl?: number | string;
  w?: number | QuorumName;
}
export interface KeyCount {
  count: number;
  next: string | null;
}
export interface KeyPage {
  items?: Item[];
  keys?: string[];
  next: string | null;
}
export interface Item {
  context: string;
  expires?: string;
  key: string;
  siblings?: Sibling[];
  type?: "multi-value" | "lww" | "counter" | "set" | "map" | "redis";
  value?:
    | number
    | bigint
    | string
    | string[]
    | {
        [k: string]: unknown;
      };
}
export interface RemainingTtl {
  expires: string | null;
  ttl_ms: number | null;
}
export interface Siblings {
  context: string;
  siblings: Sibling[];
}
export interface CounterValue {
  context: string;
  expires?: string;
  type: "counter";
  value: number | bigint | string;
}
export interface SetValue {
  context: string;
  expires?: string;
  type: "set";
  value: string[];
}
export interface MapValue {
  context: string;
  expires?: string;
  type: "map";
  value: {
    [k: string]: unknown;
  };
}
export interface RedisValue {
  context: string;
  expires?: string;
  type: "redis";
  value: {
    hash?: {
      [k: string]: string;
    };
    list?: string[];
    set?: string[];
    string?: string;
    zset?: {
      [k: string]: string;
    };
  };
}

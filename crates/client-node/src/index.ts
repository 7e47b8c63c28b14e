// The HTTP client for the Quorate key-value store. Failed requests throw a `QuorateError`.

export { Client } from "./client.ts";
export {
  AbortError,
  BatchError,
  BucketNotFoundError,
  ConditionError,
  ContentionError,
  LimitExceededError,
  LockedError,
  LockLostError,
  NoResponseError,
  ProblemError,
  QuorateError,
  SiblingsError,
} from "./errors.ts";
export { Session } from "./session.ts";

export type { BatchOperation, BatchOptions } from "./batch.ts";
export type { Bucket, ExpireOptions } from "./bucket.ts";
export type { BaseClient, ClientOptions } from "./client.ts";
export type {
  Counter,
  CrdtMap,
  CrdtSet,
  Flag,
  IncrementResult,
  Register,
  UpdateResult,
} from "./crdt.ts";
export type { Integer } from "./json.ts";
export type { KeysOptions, RangeOptions } from "./listing.ts";
export type { Lock, LockOptions } from "./lock/lock.ts";
export type {
  AbortOptions,
  ConditionalOptions,
  CrdtUpdateOptions,
  GetOptions,
  IncrementOptions,
  PutOptions,
  Quorum,
  ReadOptions,
  Ttl,
  WriteOptions,
} from "./options.ts";
export type { BucketDescription, BucketProperties, EnsureOptions } from "./properties.ts";
export type { Duration } from "./time.ts";
export type { Merge, UpdateOptions } from "./update.ts";
export type { CrdtValue, Entry, JsonOptions, PutResult, Value, WriteResult } from "./values.ts";
export type { Watch } from "./watch.ts";
export type { Problem } from "./wire.ts";

// The handle to a bucket, with all operations on its keys.

import { type BatchOperation, sendBatch } from "./batch.ts";
import { Counter, CrdtMap, CrdtSet, Location, readCrdt } from "./crdt.ts";
import { BatchError, checkSignal, ContentionError } from "./errors.ts";
import * as listing from "./listing.ts";
import { acquireLock, type Lock, type LockOptions } from "./lock/lock.ts";
import * as rules from "./options.ts";
import type { AbortOptions, GetOptions, PutOptions, ReadOptions, WriteOptions } from "./options.ts";
import * as properties from "./properties.ts";
import { BucketRoutes, rejectSession, type Scope } from "./routes.ts";
import { backoffMs, sleep } from "./time.ts";
import { encodeQuery } from "./transport/request.ts";
import * as update from "./update.ts";
import * as values from "./values.ts";
import { Entry, type JsonOptions, type PutResult, type WriteResult } from "./values.ts";
import { Watch } from "./watch.ts";
import type * as wire from "./wire.ts";

/** The maximum batch size. */
const BATCH_MAX = 1000;
/** How often a get in a session reads a value that changes before its metadata has been read. */
const METADATA_ATTEMPTS_MAX = 10;

export interface ExpireOptions extends WriteOptions {
  /** Only ever extends the TTL. */
  extendOnly?: boolean;
}

const GET_JSON = { ...rules.GET, ...values.JSON_OPTIONS };
const UPDATE: rules.Rules<update.UpdateOptions> = { ...rules.WRITE, ...rules.TTL };
const EXPIRE: rules.Rules<ExpireOptions> = { ...rules.WRITE, extendOnly: rules.BOOLEAN };

/** A bucket handle, returned by `Client.bucket`. */
export class Bucket {
  readonly name: string;
  readonly #routes: BucketRoutes;

  constructor(scope: Scope, name: string) {
    this.name = name;
    this.#routes = new BucketRoutes(scope, name);
  }

  /**
   * Reads the siblings and the causal context of a key. A missing key is not an error.
   *
   * Metadata that no HTTP header can hold takes another request, with its own `timeout`.
   */
  async get(key: string, options: GetOptions = {}): Promise<Entry> {
    rules.checkOptions(options, rules.GET);
    for (let attempt = 0; attempt < METADATA_ATTEMPTS_MAX; attempt += 1) {
      const response = await this.#routes.sendToKey("GET", "keys", key, options);
      const entry = values.decodeGet(key, response);
      if (response.header("quorate-missing-meta") === undefined) {
        return entry;
      }
      const complete = await this.#getWithAllMetadata(key, options);
      if (!this.#routes.scope.session) {
        return complete;
      }
      // The session's guarantees hold only for the value that the first request has read.
      const same = complete.siblings.filter((value) => value.dot === entry.siblings[0]?.dot);
      if (same.length > 0) {
        return new Entry(key, same, entry.context);
      }
      const { CONFLICT_BACKOFF_INITIAL_MS: initialMs, CONFLICT_BACKOFF_MAX_MS: maxMs } = update;
      await sleep(backoffMs(attempt, initialMs, maxMs), options.signal);
    }
    throw new ContentionError(`get failed: '${key}' kept changing while its metadata was read`);
  }

  /** Reads a key in a batch, whose JSON can hold any metadata. Ignores the session. */
  async #getWithAllMetadata(key: string, options: GetOptions): Promise<Entry> {
    const scope = { sender: this.#routes.scope.sender, session: undefined };
    const { touch: _, ...reads } = options;
    try {
      const [entry] = await sendBatch(scope, [{ op: "get", bucket: this.name, key }], reads);
      return entry ?? new Entry(key);
    } catch (error) {
      throw error instanceof BatchError ? (error.errors.get(0) ?? error) : error;
    }
  }

  /**
   * Reads a key and decodes it as JSON. Returns `undefined` if the key does not exist.
   *
   * For conflicting siblings, returns `resolve(siblings)`, or throws a `SiblingsError` without
   * `resolve`. Throws a `SyntaxError` for invalid JSON. `T` is not checked.
   */
  async getJson<T = unknown>(
    key: string,
    options: GetOptions & JsonOptions<T> = {},
  ): Promise<T | undefined> {
    rules.checkOptions(options, GET_JSON);
    const { resolve, ...others } = options;
    return (await this.get(key, others)).json<T>({ resolve });
  }

  /**
   * Reads any number of keys from a bucket of any kind. Missing keys are omitted.
   *
   * Keys are read in batches of 1,000, and `timeout` applies per batch. Sessions are not supported.
   * Throws a `BatchError` if any read fails.
   */
  async getAll(keys: Iterable<string>, options: ReadOptions = {}): Promise<Map<string, Entry>> {
    rules.checkOptions(options, rules.READ);
    if (typeof keys === "string") {
      throw new TypeError("keys must be an array, not a string; use get for one key");
    }
    const gets = Array.from(new Set(keys), (key): BatchOperation => ({
      op: "get",
      bucket: this.name,
      key,
    }));
    const entries = new Map<string, Entry>();
    for (let start = 0; start < gets.length; start += BATCH_MAX) {
      const batch = gets.slice(start, start + BATCH_MAX);
      for (const entry of await sendBatch(this.#routes.scope, batch, options)) {
        if (entry.exists) {
          entries.set(entry.key, entry);
        }
      }
    }
    return entries;
  }

  /**
   * Stores a string or bytes. The bytes must not change until the call has ended.
   *
   * With the `context` of an earlier get, it replaces exactly the values that get returned. Without
   * a context, it replaces the current values, and only concurrent puts create siblings. With
   * `context: "none"`, it replaces nothing. Throws a `ConditionError` if a condition fails.
   */
  async put(key: string, value: string | Uint8Array, options: PutOptions = {}): Promise<PutResult> {
    return await this.#put(key, values.encode(value), options);
  }

  /** Like `put`, for any JSON-serializable value. It may contain `bigint`s. */
  async putJson(key: string, value: unknown, options: PutOptions = {}): Promise<PutResult> {
    return await this.#put(key, values.encodeJson(value), options);
  }

  async #put(key: string, content: values.Content, options: PutOptions): Promise<PutResult> {
    rules.checkOptions(options, rules.PUT);
    const response = await this.#routes.put(key, content, options);
    const { fencingToken } = values.decodeWrite(response);
    return { context: response.requiredHeader("quorate-context"), fencingToken };
  }

  /**
   * Read-modify-write: stores `merge(siblings)` as JSON, and returns it.
   *
   * `siblings` holds the decoded values, and is empty if the key does not exist. `merge` must
   * reconcile all of them, and is called again after a conflicting write. To abort the update,
   * throw in `merge`. Throws a `ContentionError` if conflicts persist until the timeout.
   *
   * Each retry takes a reservation at the key's write owner in the bucket's home region. Other
   * updates then wait briefly, so that remote regions do not starve.
   *
   * `ttl` defaults to the bucket's TTL, not the previous value's. Use `ttlIfNew` to preserve an
   * existing expiry time.
   *
   * Without a majority of the primaries in the home region, the result is stored without a
   * condition, and can become a sibling. If no primary is reachable, `merge` receives only the
   * values stored on fallbacks (usually none). The update fails instead if the bucket is `lww`,
   * with `pr` or `sloppy: false`, or if `merge` throws for an empty array.
   */
  async updateJson<T = unknown>(
    key: string,
    merge: update.Merge<T>,
    options: update.UpdateOptions = {},
  ): Promise<T> {
    rules.checkOptions(options, UPDATE);
    return await new update.Update(this.#routes, key, merge, options).run();
  }

  /** Deletes the values covered by `context`, or by default those that a read returns. */
  async delete(key: string, options: rules.ConditionalOptions = {}): Promise<WriteResult> {
    rules.checkOptions(options, rules.CONDITIONAL);
    return values.decodeWrite(await this.#routes.sendToKey("DELETE", "keys", key, options));
  }

  /** Sets the TTL of a key without changing its value. Returns whether the key exists. */
  async expire(key: string, ttl: rules.Ttl, options: ExpireOptions = {}): Promise<boolean> {
    rules.checkArgument("ttl", ttl, rules.DURATION);
    rules.checkOptions(options, EXPIRE);
    const response = await this.#routes.sendToKey("PUT", "ttl", key, { ...options, ttl });
    return response.status !== 404;
  }

  /** Removes the TTL of a key. Returns whether the key exists. */
  async persist(key: string, options: WriteOptions = {}): Promise<boolean> {
    rules.checkOptions(options, rules.WRITE);
    return await this.expire(key, "none", options);
  }

  /**
   * Returns the seconds that a key has left, in a bucket of any kind.
   *
   * Returns `Infinity` if the key does not expire, and `undefined` if it does not exist.
   */
  async ttl(key: string, options: ReadOptions = {}): Promise<number | undefined> {
    rules.checkOptions(options, rules.READ);
    rejectSession(this.#routes.scope, "TTL reads");
    const response = await this.#routes.sendToKey("GET", "ttl", key, options);
    if (response.status === 404) {
      return undefined;
    }
    return (response.json<wire.RemainingTtl>().ttl_ms ?? Infinity) / 1000;
  }

  /** Counts the keys with `prefix`, by reading them. `timeout` applies per 10,000 keys. */
  async count(prefix = "", options: ReadOptions = {}): Promise<number> {
    return await listing.countKeys(this.#routes, prefix, options);
  }

  /**
   * Deletes all keys with `prefix`, which must not be empty, and returns their number.
   *
   * This is not atomic, and a key that is written meanwhile may survive. After an error, call it
   * again to delete the other keys. `timeout` applies per 500 keys.
   */
  async deletePrefix(prefix: string, options: WriteOptions = {}): Promise<number> {
    return await listing.deletePrefix(this.#routes, prefix, options);
  }

  /** Iterates over the keys with `prefix` in byte order, with automatic pagination. */
  async *keys(prefix = "", options: listing.KeysOptions = {}): AsyncGenerator<string, void> {
    rules.checkOptions(options, listing.KEYS);
    for await (const page of listing.listPages(this.#routes, prefix, options)) {
      for (const key of page.keys ?? []) {
        checkSignal(options.signal);
        yield key;
      }
    }
  }

  /**
   * Iterates over the entries with `prefix`, with automatic pagination.
   *
   * Use `entry.json({ resolve })` for keys that may have siblings. With `groupBy`, a range within
   * one group reads a single partition. To delete a range, send a batch of deletes with the
   * contexts of its entries.
   */
  async *range(prefix = "", options: listing.RangeOptions = {}): AsyncGenerator<Entry, void> {
    rules.checkOptions(options, listing.RANGE);
    const pages = listing.listPages(this.#routes, prefix, { ...options, values: true });
    for await (const page of pages) {
      for (const item of page.items ?? []) {
        checkSignal(options.signal);
        yield values.decodeEntry(item.key, item);
      }
    }
  }

  /**
   * Watches a key of any kind. Yields its current state, and then its changes.
   *
   * Intermediate states may be skipped, but the watch converges to what a read in its region
   * returns. The first connection must succeed within the client's `timeout`. After that, node
   * failures only delay it. Throws a `ProblemError` without read permission.
   */
  watch(key: string, options: AbortOptions = {}): Watch<Entry> {
    const path = this.#routes.keyPath("keys", key);
    return this.#watch(path, (changes) => changes.get(key) ?? new Entry(key), options);
  }

  /**
   * Like `watch`, for up to 10,000 keys with `prefix`.
   *
   * The first map contains all existing keys, and later ones contain the changed keys.
   */
  watchPrefix(prefix = "", options: AbortOptions = {}): Watch<Map<string, Entry>> {
    rules.checkArgument("prefix", prefix, rules.STRING);
    const path = `${this.#routes.path}/keys?${encodeQuery({ prefix })}`;
    return this.#watch(path, (changes) => changes, options);
  }

  #watch<T>(
    path: string,
    select: (changes: Map<string, Entry>) => T,
    options: AbortOptions,
  ): Watch<T> {
    rules.checkOptions(options, rules.ABORT);
    rejectSession(this.#routes.scope, "watches");
    return new Watch(this.#routes.scope.sender, path, select, options.signal);
  }

  /**
   * Acquires a lock in a linearizable bucket: `await using lock = await bucket.lock(key)`.
   *
   * Waiters get the lock in arrival order, and it is not reentrant. After the timeout, this throws
   * a `LockedError`, or the error of the last attempt if that has failed. Any error leaves the
   * queue.
   */
  async lock(key: string, options: LockOptions = {}): Promise<Lock> {
    return await acquireLock(this.#routes, key, options);
  }

  /** Reads a counter, set or map with its context. `undefined` if the key does not exist. */
  async getCrdt(key: string, options: GetOptions = {}): Promise<values.CrdtValue | undefined> {
    return await readCrdt(this.#routes, key, options);
  }

  /** A counter, in a bucket of kind `counter`. */
  counter(key: string): Counter {
    return new Counter(new Location(this.#routes, key, "counter"));
  }

  /** A set of strings, in a bucket of kind `set`. */
  set(key: string): CrdtSet {
    return new CrdtSet(new Location(this.#routes, key, "set"));
  }

  /** A map, in a bucket of kind `map`. */
  map(key: string): CrdtMap {
    return new CrdtMap(new Location(this.#routes, key, "map"));
  }

  /** Returns the bucket properties, or throws a `BucketNotFoundError`. */
  async properties(options: AbortOptions = {}): Promise<properties.BucketDescription> {
    rules.checkOptions(options, rules.ABORT);
    return await properties.readProperties(this.#routes, options);
  }

  /**
   * Creates or updates the bucket to match these properties, and returns it.
   *
   * Requires the `buckets` role only if a change is needed. An update needs all regions.
   */
  async ensure(
    options: properties.BucketProperties & properties.EnsureOptions = {},
  ): Promise<this> {
    await properties.ensureBucket(this.#routes, options);
    return this;
  }

  /** Deletes the bucket and everything in it. */
  async drop(options: AbortOptions = {}): Promise<void> {
    rules.checkOptions(options, rules.ABORT);
    await this.#routes.sendToBucket("DELETE", "", { ...options, confirm: this.name });
  }
}

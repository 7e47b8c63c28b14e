// Read-modify-write of a JSON value.

import { randomInt } from "node:crypto";
import {
  BucketNotFoundError,
  ConditionError,
  ContentionError,
  lacksMajority,
  QuorateError,
} from "./errors.ts";
import { type PutOptions, readOptions, type TtlOptions, type WriteOptions } from "./options.ts";
import { readProperties } from "./properties.ts";
import type { BucketRoutes } from "./routes.ts";
import { backoffMs, sleep, timeUntil } from "./time.ts";
import { type Content, decodeGet, decodeJson, encode, encodeJson, type Entry } from "./values.ts";

/** The cap lets a few dozen clients update one key. */
export const CONFLICT_BACKOFF_INITIAL_MS = 5;
export const CONFLICT_BACKOFF_MAX_MS = 100;

export interface UpdateOptions extends WriteOptions, TtlOptions {}

/** Returns the new value for the decoded siblings of a key. */
export type Merge<T> = (siblings: T[]) => T | Promise<T>;

/** One call of `updateJson`. */
export class Update<T> {
  readonly #routes: BucketRoutes;
  readonly #key: string;
  readonly #merge: Merge<T>;
  readonly #deadlineMs: number;
  #options: UpdateOptions;
  /** After a conflict, makes other updates of the key wait briefly. */
  #reservation: number | undefined;
  /** The error after which the update continues without a majority of the primaries. */
  #unavailable: unknown;
  /** What `merge` has thrown. It may be the error of a request for another key. */
  #mergeError: unknown;

  constructor(routes: BucketRoutes, key: string, merge: Merge<T>, options: UpdateOptions) {
    this.#routes = routes;
    this.#key = key;
    this.#merge = merge;
    this.#options = options;
    this.#deadlineMs = routes.scope.sender.deadlineMs(options.timeout);
  }

  async run(): Promise<T> {
    try {
      return await this.#retryConflicts();
    } catch (error) {
      if (error === this.#mergeError || !lacksMajority(error) || !(await this.#mayWriteSibling())) {
        throw error;
      }
      this.#unavailable = error;
    }
    this.#options = { ...this.#options, pr: 0 };
    this.#reservation = undefined;
    return await this.#retryConflicts();
  }

  /** Whether the caller and the bucket allow a write without a condition. */
  async #mayWriteSibling(): Promise<boolean> {
    const { pr, sloppy, signal } = this.#options;
    if (pr !== undefined || sloppy === false) {
      return false;
    }
    try {
      const timeout = timeUntil(this.#deadlineMs);
      const properties = await readProperties(this.#routes, { signal, timeout });
      return properties.kind === "multi-value" && properties.pr === 0;
    } catch (error) {
      // A bucket that this write creates is multi-value, and has no `pr`.
      if (error instanceof BucketNotFoundError) {
        return true;
      }
      throw error;
    }
  }

  async #retryConflicts(): Promise<T> {
    // Without `pr`, `run` has a better use for the time than waiting for a primary.
    const parts = { failsWithoutPrimary: this.#options.pr === undefined };
    for (let conflicts = 0; ; conflicts += 1) {
      const response = await this.#routes.sendToKey("GET", "keys", this.#key, this.#reads(), parts);
      const entry = decodeGet(this.#key, response);
      const { merged, content } = await this.#applyMerge(entry);
      try {
        await this.#routes.put(this.#key, content, this.#writes(entry), parts);
        return merged;
      } catch (error) {
        if (!(error instanceof ConditionError)) {
          throw error;
        }
        await this.#backOff(conflicts);
      }
      this.#reservation = randomInt(2 ** 31);
    }
  }

  async #applyMerge(entry: Entry): Promise<{ merged: T; content: Content }> {
    try {
      const siblings = entry.siblings.map((value) => decodeJson<T>(this.#key, value));
      const merged = await callMerge(this.#merge, siblings);
      if (merged === undefined) {
        throw new TypeError(
          `merge function returned undefined: '${this.#key}' was not updated; ` +
            "it must return the new value",
        );
      }
      if (performance.now() >= this.#deadlineMs) {
        // A put without any time would only have an unknown outcome.
        throw this.#timeoutError(this.#reservation !== undefined);
      }
      return { merged, content: encodeJson(merged) };
    } catch (error) {
      this.#mergeError = error;
      await this.#endReservation();
      // The caller must not mistake an unavailable value for a missing one.
      throw entry.exists ? error : (this.#unavailable ?? error);
    }
  }

  /** Sends a put that always fails, which ends the reservation before its timeout. */
  async #endReservation(): Promise<void> {
    if (this.#reservation !== undefined) {
      const options = { ...this.#reads(), ifMatch: "none" };
      const parts = { failsWithoutPrimary: true };
      await this.#routes.put(this.#key, encode(""), options, parts).catch(() => {});
    }
  }

  async #backOff(conflicts: number): Promise<void> {
    const delayMs = backoffMs(conflicts, CONFLICT_BACKOFF_INITIAL_MS, CONFLICT_BACKOFF_MAX_MS);
    if (performance.now() + delayMs >= this.#deadlineMs) {
      throw this.#timeoutError(true);
    }
    await sleep(delayMs, this.#options.signal);
  }

  #timeoutError(hadConflict: boolean): QuorateError {
    if (hadConflict) {
      return new ContentionError(
        `update timed out: too much contention on '${this.#key}'; the write was not applied`,
      );
    }
    const message = `update of '${this.#key}' timed out; the write was not applied`;
    return new QuorateError(message, { isRetryable: true, isTimeout: true });
  }

  #reads(): WriteOptions & { reservation: number | undefined } {
    const options = readOptions(this.#options, timeUntil(this.#deadlineMs));
    return { ...options, reservation: this.#reservation };
  }

  #writes(entry: Entry): PutOptions {
    const options = { ...this.#options, ...this.#reads(), context: entry.context };
    const [first, second] = entry.siblings;
    // HTTP has no condition for siblings, and a minority checks none. If another write comes first,
    // it becomes a sibling of the merged value, and the next update merges the two.
    if (this.#unavailable || second) {
      // A put without a condition does not read, and takes no quorums for it.
      return { ...options, r: undefined, pr: undefined };
    }
    return first ? { ...options, ifMatch: first.dot } : { ...options, ifAbsent: true };
  }
}

/** Calls `merge`, and throws if it visibly mistakes the array of siblings for the value. */
async function callMerge<T>(merge: Merge<T>, siblings: T[]): Promise<T> {
  const [first] = siblings;
  // Arithmetic and `+` call `valueOf`. Conversions to a string, as for a log, do not.
  Object.defineProperty(siblings, "valueOf", { value: rejectMisuse });
  const merged = await merge(siblings);
  // `{ ...siblings }` puts the first sibling itself into the field "0".
  if (isObject(first) && isObject(merged) && !Array.isArray(merged) && merged["0"] === first) {
    rejectMisuse();
  }
  return merged;
}

function isObject(value: unknown): value is Record<string, unknown> {
  return typeof value === "object" && value !== null;
}

function rejectMisuse(): never {
  throw new TypeError(
    "merge function misused its argument: it is an array of siblings, not the value; " +
      "combine them, as in (counts) => Math.max(0, ...counts) + 1",
  );
}

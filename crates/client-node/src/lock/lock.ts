// Locks with leases and fencing tokens, on a key of a linearizable bucket.

import { once } from "node:events";
import { hostname } from "node:os";
import { checkSignal, LockLostError } from "../errors.ts";
import * as rules from "../options.ts";
import { type BucketRoutes, rejectSession } from "../routes.ts";
import { type Duration, durationMs } from "../time.ts";
import { Claim, type Grant } from "./claim.ts";
import type { Lease } from "./lease.ts";

const LEASE_DEFAULT = "15s";
const LEASE_MIN_MS = 1000;
const LEASE_MAX_MS = 86_400_000;

/** `signal` aborts only the acquisition. */
export interface LockOptions extends rules.AbortOptions {
  /** How long others wait if this holder fails: from `"1s"` to `"1d"`. The default is `"15s"`. */
  lease?: Duration | undefined;
  /** How long to wait for the lock. `"0s"` means one attempt. By default, there is no limit. */
  timeout?: Duration | undefined;
  /** What others see in `LockedError`. The default is the host and the process id. */
  name?: string | undefined;
}

const LOCK: rules.Rules<LockOptions> = {
  ...rules.ABORT,
  lease: rules.optional(rules.DURATION),
  timeout: rules.optional(rules.DURATION),
  name: rules.optional(rules.STRING),
};

export async function acquireLock(
  routes: BucketRoutes,
  key: string,
  options: LockOptions,
): Promise<Lock> {
  rules.checkOptions(options, LOCK);
  rejectSession(routes.scope, "locks");
  const leaseMs = durationMs("lease", options.lease ?? LEASE_DEFAULT);
  if (leaseMs < LEASE_MIN_MS || leaseMs > LEASE_MAX_MS) {
    throw new RangeError("lease must be between 1 second and 1 day");
  }
  const { timeout, signal } = options;
  const timeoutMs = timeout === undefined ? Infinity : durationMs("timeout", timeout);
  const name = options.name ?? `${hostname().slice(0, 64)} (pid ${process.pid})`;
  const claim = new Claim(routes, key, leaseMs, name);
  return new Lock(claim, await claim.acquire(timeoutMs, signal));
}

/**
 * A held lock, whose lease is renewed in the background until it is released.
 *
 * `await using` releases it, and throws a `LockLostError` if the lease has ended in between. A
 * paused process cannot react in time, so an outside resource must check the `fencingToken`.
 */
export class Lock implements AsyncDisposable {
  /** A token that increases strictly with each acquisition. */
  readonly fencingToken: bigint;
  readonly #claim: Claim;
  readonly #lease: Lease;
  #release: Promise<void> | undefined;

  constructor(claim: Claim, grant: Grant) {
    this.fencingToken = grant.fencingToken;
    this.#claim = claim;
    this.#lease = grant.lease;
    void claim.keepRenewing(grant.lease);
  }

  /** Aborted when the lock is released or lost. Pass it to the work that needs the lock. */
  get signal(): AbortSignal {
    return this.#lease.signal;
  }

  /** Whether the lease is still valid. A lost lease is never regained. */
  isHeld(): boolean {
    return this.#lease.remainingMs() > 0;
  }

  /**
   * Waits until the lock is released or its lease is lost, even if a renewal hangs.
   *
   * The lease is lost if no renewal was confirmed for nine tenths of it, or if the key was deleted
   * or overwritten.
   */
  async lost(options: rules.AbortOptions = {}): Promise<void> {
    rules.checkOptions(options, rules.ABORT);
    if (this.isHeld()) {
      await once(this.signal, "abort", { signal: options.signal }).catch(() =>
        checkSignal(options.signal),
      );
    }
  }

  /**
   * Releases the lock. It has no effect on a later holder, and neither has a second call.
   *
   * Throws a `LockLostError` if this client no longer holds the lock. After any other error, other
   * clients wait for at most one lease.
   */
  async release(options: rules.AbortOptions = {}): Promise<void> {
    rules.checkOptions(options, rules.ABORT);
    this.#lease.end("was released");
    this.#release ??= this.#claim.release(options.signal);
    await this.#release;
  }

  async [Symbol.asyncDispose](): Promise<void> {
    if (this.#release) {
      return;
    }
    const wasHeld = this.isHeld();
    try {
      await this.release();
    } catch (error) {
      // Any other error only delays others, so it must not look like a failure of the work.
      if (error instanceof LockLostError) {
        throw error;
      }
    }
    if (!wasHeld) {
      throw this.signal.reason as LockLostError;
    }
  }
}

// The requests of one acquisition of a lock.
//
// The key's owner decides who holds the lock. The client repeats its request until it is granted,
// and then renews its lease. It counts the lease from before it sent the last confirmed request, so
// the lease always ends here first.

import { randomUUID } from "node:crypto";
import { setTimeout as delay } from "node:timers/promises";
import {
  checkSignal,
  LockedError,
  LockLostError,
  NoResponseError,
  ProblemError,
  QuorateError,
} from "../errors.ts";
import type { BucketRoutes } from "../routes.ts";
import { formatDuration, sleep } from "../time.ts";
import type { Method } from "../transport/request.ts";
import type { Response } from "../transport/response.ts";
import { CLOCK_INTERVAL_MS, Lease, Timestamp } from "./lease.ts";

/** The holder uses this part of its lease. The rest is a margin for clock drift and late timers. */
const USABLE = 0.9;
/** The holder renews its lease when this part of it remains, which is after a quarter. */
const RENEW_BELOW = USABLE - 0.25;
/** A node ends a long poll after this time, or after a third of the lease. */
const WAIT_MAX_MS = 5000;
/** The problems that say that this client does not hold the lock. */
const NOT_HELD = ["lock-not-held", "bucket-not-found", "conflict", "invalid-argument"];
/** The mean backoff after a failed request. */
const BACKOFF_MS = 100;
/** How long a release is retried. */
const RELEASE_TIMEOUT_MS = 5000;
/** How long an aborted acquisition waits for its release, in case the process exits next. */
const ABANDON_WAIT_MS = 200;

export interface Grant {
  fencingToken: bigint;
  lease: Lease;
}

/** Sends the acquire, renew and release requests for one acquisition. */
export class Claim {
  readonly #routes: BucketRoutes;
  readonly #key: string;
  readonly #leaseMs: number;
  readonly #name: string;
  readonly #id = randomUUID();
  /** Short enough that a renewal gets another attempt if a node hangs. */
  readonly #requestTimeoutMs: number;
  /** Whether a request to acquire has had an unknown outcome, and so may still arrive. */
  #mayBeInFlight = false;

  constructor(routes: BucketRoutes, key: string, leaseMs: number, name: string) {
    this.#routes = routes;
    this.#key = key;
    this.#leaseMs = leaseMs;
    this.#name = name;
    this.#requestTimeoutMs = Math.min(Math.max(leaseMs / 4, 1000), 5000);
  }

  /** Waits for the lock. After an error, it leaves the queue. */
  async acquire(timeoutMs: number, signal: AbortSignal | undefined): Promise<Grant> {
    checkSignal(signal);
    const deadlineMs = performance.now() + timeoutMs;
    while (true) {
      const leftMs = timeoutMs === 0 ? 0 : Math.max(deadlineMs - performance.now(), 1);
      try {
        return await this.#tryAcquire(Math.min(leftMs, this.#leaseMs / 3, WAIT_MAX_MS), signal);
      } catch (error) {
        if (!(error instanceof QuorateError)) {
          throw error;
        }
        this.#mayBeInFlight ||= error.isOutcomeUnknown;
        if (!error.isRetryable || signal?.aborted || performance.now() >= deadlineMs) {
          // A single attempt does not join the queue.
          if (timeoutMs > 0 || this.#mayBeInFlight) {
            await this.#abandon(signal);
          }
          throw error;
        }
        if (!(error instanceof LockedError)) {
          await backOff(signal);
        }
      }
    }
  }

  /** Returns when the lease has ended. It never throws. */
  async keepRenewing(lease: Lease): Promise<void> {
    while (!lease.signal.aborted) {
      const dueInMs = lease.remainingMs() - RENEW_BELOW * this.#leaseMs;
      if (dueInMs > 0) {
        await sleep(Math.min(dueInMs, CLOCK_INTERVAL_MS), lease.signal);
        continue;
      }
      try {
        const sentAt = new Timestamp();
        if (await this.#sendAsHolder("PUT", lease.signal)) {
          lease.extend(sentAt);
        } else {
          lease.end("was lost: its key was deleted or overwritten");
        }
      } catch {
        await backOff(lease.signal);
      }
    }
  }

  async release(signal: AbortSignal | undefined): Promise<void> {
    const deadlineMs = performance.now() + RELEASE_TIMEOUT_MS;
    let mayHaveReleased = false;
    while (true) {
      try {
        if ((await this.#sendAsHolder("DELETE", signal)) || mayHaveReleased) {
          return;
        }
        throw new LockLostError(`lock '${this.#key}' was lost before it was released`);
      } catch (error) {
        if (signal?.aborted) {
          void this.#releaseInBackground();
          throw error;
        }
        const isTransient = error instanceof QuorateError && error.isRetryable;
        if (!isTransient || performance.now() >= deadlineMs) {
          throw error;
        }
        mayHaveReleased ||= error.isOutcomeUnknown;
      }
      await backOff(signal);
    }
  }

  async #tryAcquire(waitMs: number, signal: AbortSignal | undefined): Promise<Grant> {
    const lease = formatDuration(this.#leaseMs);
    const parameters = { name: this.#name, lease, wait: formatDuration(waitMs), signal };
    const sentAt = new Timestamp();
    let response: Response;
    try {
      response = await this.#send("POST", parameters, waitMs);
    } catch (error) {
      if (error instanceof ProblemError && error.kind === "locked") {
        throw new LockedError(this.#key, error.document.holder ?? "another client");
      }
      throw error;
    }
    // After a late response, too little of the lease remains for the first renewal.
    if (sentAt.elapsedMs() >= this.#leaseMs / 2) {
      const message = "lock granted too late: half of the lease has elapsed";
      throw new NoResponseError(message, { isOutcomeUnknown: true });
    }
    return {
      fencingToken: BigInt(response.requiredHeader("quorate-fencing-token")),
      lease: new Lease(this.#key, USABLE * this.#leaseMs, sentAt),
    };
  }

  /** Leaves the queue, or releases the lock. If this fails, others wait for one lease. */
  async #abandon(signal: AbortSignal | undefined): Promise<void> {
    const answered = new AbortController();
    void this.#releaseInBackground(() => answered.abort());
    await sleep(signal?.aborted ? ABANDON_WAIT_MS : this.#requestTimeoutMs, answered.signal);
  }

  /**
   * Retries the release with exponential backoff. The pauses do not keep the process alive.
   *
   * A request to acquire that is in flight may arrive after any release, even one that has found an
   * earlier queue entry. So the release is then repeated regardless of its result.
   */
  async #releaseInBackground(onAnswer?: () => void): Promise<void> {
    for (let backoffMs = BACKOFF_MS; ; backoffMs *= 2) {
      const isAnswered = await this.#sendAsHolder("DELETE", undefined).then(
        () => true,
        (error: unknown) => !(error instanceof QuorateError && error.isRetryable),
      );
      if (isAnswered) {
        onAnswer?.();
      }
      if ((isAnswered && !this.#mayBeInFlight) || backoffMs >= RELEASE_TIMEOUT_MS) {
        return;
      }
      await delay(backoffMs, undefined, { ref: false });
    }
  }

  /** Sends a renewal or a release. Returns whether this client still held the lock. */
  async #sendAsHolder(method: Method, signal: AbortSignal | undefined): Promise<boolean> {
    try {
      await this.#send(method, { signal }, 0);
      return true;
    } catch (error) {
      if (error instanceof ProblemError && NOT_HELD.includes(error.kind)) {
        return false;
      }
      throw error;
    }
  }

  async #send(method: Method, parameters: object, waitMs: number): Promise<Response> {
    const options = {
      id: this.#id,
      timeout: formatDuration(this.#requestTimeoutMs),
      ...parameters,
    };
    // Long polls would fill the queue, and a renewal must not wait behind the holder's own work.
    const parts = { waitMs, skipsQueue: true };
    return await this.#routes.sendToKey(method, "locks", this.#key, options, parts);
  }
}

/** Sleeps with jitter, to avoid synchronized retries. */
async function backOff(signal: AbortSignal | undefined): Promise<void> {
  await sleep(BACKOFF_MS * (0.5 + Math.random()), signal);
}

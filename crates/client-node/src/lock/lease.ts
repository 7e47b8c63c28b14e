// The holder's view of a lease.

import { LockLostError } from "../errors.ts";

/** How often the holder reads its clocks. Timers do not count the time of a system suspend. */
export const CLOCK_INTERVAL_MS = 100;

/**
 * A reading of both the monotonic clock and the wall clock.
 *
 * The monotonic clock stops during a system suspend, and the wall clock does not. A step of the
 * wall clock can only shorten a lease.
 */
export class Timestamp {
  readonly #monotonicMs = performance.now();
  readonly #wallMs = Date.now();

  elapsedMs(): number {
    return Math.max(performance.now() - this.#monotonicMs, Date.now() - this.#wallMs);
  }
}

/** A lease that ends on time, even if a renewal hangs. An ended lease is never regained. */
export class Lease {
  readonly #key: string;
  readonly #usableMs: number;
  readonly #ender = new AbortController();
  /** When the last confirmed request was sent. */
  #start: Timestamp;
  #timer: NodeJS.Timeout | undefined;

  constructor(key: string, usableMs: number, sentAt: Timestamp) {
    this.#key = key;
    this.#usableMs = usableMs;
    this.#start = sentAt;
    this.#watchClocks();
  }

  /** Aborted when the lease has ended. */
  get signal(): AbortSignal {
    return this.#ender.signal;
  }

  remainingMs(): number {
    const leftMs = this.#usableMs - this.#start.elapsedMs();
    if (leftMs <= 0) {
      this.end("was lost: its lease expired");
    }
    return this.signal.aborted ? 0 : leftMs;
  }

  /** Does nothing if the lease has ended. */
  extend(sentAt: Timestamp): void {
    if (this.remainingMs() > 0) {
      this.#start = sentAt;
    }
  }

  /** Only the first reason counts. */
  end(reason: string): void {
    clearTimeout(this.#timer);
    this.#ender.abort(new LockLostError(`lock '${this.#key}' ${reason}`));
  }

  #watchClocks(): void {
    const remainingMs = this.remainingMs();
    if (remainingMs > 0) {
      this.#timer = setTimeout(() => this.#watchClocks(), Math.min(remainingMs, CLOCK_INTERVAL_MS));
    }
  }
}

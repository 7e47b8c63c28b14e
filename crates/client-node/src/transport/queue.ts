// The limit on a client's concurrent requests.

import { AbortError, checkSignal } from "../errors.ts";

/** A semaphore that admits requests in arrival order. */
export class RequestQueue {
  #freeSlots: number;
  /** A set, so that an aborted request leaves in constant time. */
  readonly #waiters = new Set<() => void>();
  /** Follows the head of the queue. A new iterator would first skip all deleted entries. */
  readonly #head = this.#waiters.values();

  constructor(slots: number) {
    this.#freeSlots = slots;
  }

  /** Takes a slot if one is free. */
  tryEnter(): boolean {
    if (this.#freeSlots === 0) {
      return false;
    }
    this.#freeSlots -= 1;
    return true;
  }

  /** Waits for a slot, after `tryEnter` has failed. */
  wait(signal: AbortSignal | undefined): Promise<void> {
    checkSignal(signal);
    return new Promise((resolve, reject) => {
      const admit = () => {
        signal?.removeEventListener("abort", abort);
        resolve();
      };
      const abort = () => {
        this.#waiters.delete(admit);
        reject(new AbortError(signal?.reason, false));
      };
      signal?.addEventListener("abort", abort, { once: true });
      this.#waiters.add(admit);
    });
  }

  /** Passes a slot on to the first waiter, or frees it. */
  leave(): void {
    // An iterator that has reached the end stays there, so it must not advance in an empty set.
    const admit = this.#waiters.size > 0 ? this.#head.next().value : undefined;
    if (admit) {
      this.#waiters.delete(admit);
      admit();
    } else {
      this.#freeSlots += 1;
    }
  }
}

// Operation ids, and the clock for their timestamps.
//
// Nodes reject a UUIDv7 that is over a minute old. The rejection states the id's age, from which
// the client learns the cluster's time. The `Date` header alone is not enough, because a gateway or
// proxy sends its own clock, which may be behind.
//
// An id is replaced only if each attempt with it was rejected or never sent. The client abandons
// slow attempts, so it needs the time before it sends an id, and requests `/healthz` if it has
// none.

import { randomUUID } from "node:crypto";
import { ProblemError, type QuorateError } from "../errors.ts";

/** How a node's rejection of an expired id begins, in all releases. It has the id's age. */
const EXPIRED = /^op_id expired: client timestamp is (\d+) s old/;
/** How long a correction applies. It may come from a node whose own clock is wrong. */
const CORRECTION_LIFETIME_MS = 600_000;
/** How often one request replaces an expired id. Once is enough if the nodes' clocks agree. */
const REPLACEMENTS_MAX = 3;

/** A reading of another machine's clock, which continues with the local monotonic clock. */
class RemoteTime {
  readonly #timeMs: number;
  readonly #receivedAtMs = performance.now();

  constructor(timeMs: number) {
    this.#timeMs = timeMs;
  }

  ageMs(): number {
    return performance.now() - this.#receivedAtMs;
  }

  nowMs(): number {
    return this.#timeMs + this.ageMs();
  }
}

/**
 * The clock for the timestamps of generated ids.
 *
 * Nodes reject only ids that are too old. So it shows the latest of the local wall clock, the last
 * `Date` header, and the time in a recent rejection.
 */
export class OpIdClock {
  /** The last `Date` header. It changes once a second, and is parsed only then. */
  #header: string | undefined;
  #date: RemoteTime | undefined;
  #correction: RemoteTime | undefined;

  get hasSeenResponse(): boolean {
    return this.#header !== undefined;
  }

  /** `header` is the `Date` header. A proxy may omit it. */
  onResponse(header = ""): void {
    if (header === this.#header) {
      return;
    }
    this.#header = header;
    const timeMs = Date.parse(header);
    if (!Number.isNaN(timeMs)) {
      this.#date = new RemoteTime(timeMs);
    }
  }

  correct(clusterTimeMs: number): void {
    this.#correction = new RemoteTime(clusterTimeMs);
  }

  nowMs(): number {
    const correction = this.#correction;
    const isRecent = correction && correction.ageMs() < CORRECTION_LIFETIME_MS;
    return Math.max(Date.now(), this.#date?.nowMs() ?? 0, isRecent ? correction.nowMs() : 0);
  }
}

/** The id that the client generates for the attempts of one request. */
export class GeneratedId {
  readonly #clock: OpIdClock;
  #text = "";
  #createdMs = 0;
  #mayHaveApplied = false;
  #expirations = 0;

  constructor(clock: OpIdClock) {
    this.#clock = clock;
  }

  /** Returns the id for an attempt. It is new unless an earlier one may have been applied. */
  beginAttempt(): string {
    if (!this.#mayHaveApplied) {
      this.#createdMs = Math.min(Math.floor(this.#clock.nowMs()), 2 ** 48 - 1);
      this.#text = uuidV7(this.#createdMs);
    }
    return this.#text;
  }

  /** Records a failed attempt. Returns whether its id has expired and will be replaced. */
  onFailure(error: QuorateError): boolean {
    this.#mayHaveApplied ||= error.isOutcomeUnknown;
    const expired = error instanceof ProblemError && EXPIRED.exec(error.document.detail);
    if (!expired) {
      return false;
    }
    this.#clock.correct(this.#createdMs + 1000 * Number(expired[1]));
    this.#expirations += 1;
    return !this.#mayHaveApplied && this.#expirations <= REPLACEMENTS_MAX;
  }
}

/** `crypto.randomUUIDv7` always uses the local clock. The random bits here are a UUIDv4's. */
function uuidV7(timeMs: number): string {
  const time = timeMs.toString(16).padStart(12, "0");
  return `${time.slice(0, 8)}-${time.slice(8)}-7${randomUUID().slice(15)}`;
}

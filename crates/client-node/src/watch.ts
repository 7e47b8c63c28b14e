// Watches over server-sent events, with failover between nodes.

import { checkSignal, NoResponseError, problemError, QuorateError } from "./errors.ts";
import { parseJson } from "./json.ts";
import { backoffMs, sleep } from "./time.ts";
import { openEventStream, type ServerEvent } from "./transport/events.ts";
import { BACKOFF_INITIAL_MS, BACKOFF_MAX_MS, type Sender } from "./transport/sender.ts";
import { decodeEntry, Entry } from "./values.ts";
import type * as wire from "./wire.ts";

/** A node sends the headers within two seconds. The limit doubles with each failure in a row. */
const OPEN_TIMEOUT_MS = 3000;
/** How much longer a node may take to confirm the `Last-Event-ID`. */
const RESUME_TIMEOUT_MS = 5000;
const OPEN_TIMEOUT_MAX_MS = 40_000;

/** The state of some keys: the JSON of each value, or `undefined` for an absent key. */
type States = Map<string, string | undefined>;

/**
 * An iterator over changes. It holds a dedicated connection from the first result until it ends.
 *
 * It ends with `close`, with `await using`, or when a `for await` loop is left.
 */
export class Watch<T> implements AsyncIterableIterator<T, undefined>, AsyncDisposable {
  readonly #sender: Sender;
  readonly #path: string;
  readonly #closer = new AbortController();
  readonly #results: AsyncGenerator<T, undefined>;
  /** The existing keys, as last reported to the caller. */
  readonly #reported: States = new Map();
  #hasStarted = false;
  #lastId = "";

  constructor(
    sender: Sender,
    path: string,
    select: (changes: Map<string, Entry>) => T,
    signal: AbortSignal | undefined,
  ) {
    this.#sender = sender;
    this.#path = path;
    this.#results = this.#follow(select, signal);
  }

  /** Waits for the next change. The first result is the current state. */
  async next(): Promise<IteratorResult<T, undefined>> {
    return await this.#results.next();
  }

  async return(): Promise<IteratorResult<T, undefined>> {
    this.#closer.abort();
    return await this.#results.return(undefined);
  }

  /** Closes the watch, and ends a loop that waits for it. */
  async close(): Promise<void> {
    await this.return();
  }

  [Symbol.asyncIterator](): this {
    return this;
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.close();
  }

  /** Reconnects until the watch is closed or has a lasting error. */
  async *#follow(
    select: (changes: Map<string, Entry>) => T,
    signal: AbortSignal | undefined,
  ): AsyncGenerator<T, undefined> {
    const stop = signal ? AbortSignal.any([signal, this.#closer.signal]) : this.#closer.signal;
    const deadlineMs = this.#sender.deadlineMs(undefined);
    let failuresInRow = 0;
    // A node may end each stream right after its snapshot, so only a change resets the backoff.
    let retries = 0;
    for (let failures = 0; !stop.aborted; failures += 1) {
      try {
        const events = openEventStream(this.#sender, this.#sender.streamNode(failures), {
          path: this.#path,
          lastId: this.#lastId,
          openTimeoutMs: this.#openTimeoutMs(failuresInRow, deadlineMs),
          signal: stop,
        });
        for await (const states of this.#states(events)) {
          failuresInRow = 0;
          const changes = this.#record(states);
          if (changes.size > 0 || !this.#hasStarted) {
            this.#hasStarted = true;
            retries = 0;
            yield select(changes);
          }
        }
      } catch (error) {
        // A wrong URL must not look like a key that never changes.
        const isLate = !this.#hasStarted && performance.now() >= deadlineMs;
        const isTransient = error instanceof QuorateError && error.isRetryable;
        if (!stop.aborted && (isLate || !isTransient)) {
          throw error;
        }
      }
      await sleep(backoffMs(retries, BACKOFF_INITIAL_MS, BACKOFF_MAX_MS), stop);
      failuresInRow += 1;
      retries += 1;
    }
    if (!this.#closer.signal.aborted) {
      checkSignal(signal);
    }
    return undefined;
  }

  #openTimeoutMs(failuresInRow: number, deadlineMs: number): number {
    const timeoutMs = OPEN_TIMEOUT_MS * 2 ** failuresInRow + (this.#lastId ? RESUME_TIMEOUT_MS : 0);
    if (this.#hasStarted) {
      return Math.min(timeoutMs, OPEN_TIMEOUT_MAX_MS);
    }
    // The last attempt needs some time too, or its timeout would hide the cause of the failures.
    return Math.min(timeoutMs, Math.max(deadlineMs - performance.now(), BACKOFF_MAX_MS));
  }

  /** Yields the complete snapshot of one stream, and then each change. It never ends normally. */
  async *#states(events: AsyncIterable<ServerEvent>): AsyncGenerator<States, never> {
    // A key that the snapshot lacks was deleted while the watch was disconnected.
    let states: States = new Map(this.#reported.keys().map((key) => [key, undefined]));
    let isReady = false;
    for await (const { name, data, id } of events) {
      if (name === "problem") {
        throw problemError(JSON.parse(data) as wire.Problem, false);
      }
      if (name === "value" || name === "absent") {
        const { key } = JSON.parse(data) as wire.Item;
        states.set(key, name === "value" ? data : undefined);
      }
      isReady ||= name === "ready";
      if (isReady) {
        this.#lastId = id || this.#lastId;
        yield states;
        states = new Map();
      }
    }
    throw new NoResponseError("watch failed: the node closed the stream");
  }

  /** Records the states as reported, and returns those that have changed. */
  #record(states: States): Map<string, Entry> {
    const changes = new Map<string, Entry>();
    for (const [key, json] of states) {
      if (json === this.#reported.get(key)) {
        continue;
      }
      if (json === undefined) {
        this.#reported.delete(key);
        changes.set(key, new Entry(key));
      } else {
        this.#reported.set(key, json);
        changes.set(key, decodeEntry(key, parseJson(json) as wire.Item));
      }
    }
    return changes;
  }
}

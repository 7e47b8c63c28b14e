// Retries and failover between nodes.
//
// tests/clients/retries.toml lists what is retried after which failure. The Python client has the
// same rules and constants.

import { randomBytes } from "node:crypto";
import { createSecureContext, type SecureContextOptions } from "node:tls";
import type { Cluster } from "../cluster.ts";
import {
  AbortError,
  checkSignal,
  describeOutcome,
  NoResponseError,
  ProblemError,
  type QuorateError,
} from "../errors.ts";
import { backoffMs, type Duration, durationMs, sleep } from "../time.ts";
import { ExchangeError, type Limits, type Message } from "./connection.ts";
import { Endpoint } from "./endpoint.ts";
import { FailureHistory, UnreachableError } from "./failures.ts";
import { LatencyTable } from "./latency.ts";
import { GeneratedId, OpIdClock } from "./op-id.ts";
import { RequestQueue } from "./queue.ts";
import type { Request } from "./request.ts";
import { type RawResponse, Response } from "./response.ts";
import { NodeSelector } from "./selector.ts";

const TIMEOUT_DEFAULT_MS = 5000;
/** The maximum number of in-flight requests. Queueing does not count towards the timeout. */
const REQUESTS_MAX = 100;
/** Long enough to tolerate one lost packet. */
const CONNECT_TIMEOUT_MS = 2000;
/**
 * The per-attempt timeout before failover is a multiple of the route's mean latency, with this
 * minimum. It doubles with each attempt.
 */
const ATTEMPT_TIMEOUT_MIN_MS = 200;
const ATTEMPT_TIMEOUT_FACTOR = 4;
/** Extra time to wait for the server's timeout response, which has more detail than a local one. */
const GRACE_PERIOD_MS = 500;

export const BACKOFF_INITIAL_MS = 20;
export const BACKOFF_MAX_MS = 1000;
/** The retry budget, a token bucket with the same limits as in the Rust client. */
const RETRIES_PER_REQUEST = 0.2;
const RETRIES_BURST = 1000;

const PROBE_TIMEOUT_MS = 1000;

/** The state of one attempt of a request. */
interface Attempt {
  node: Endpoint;
  body: Message["body"];
  deadlineMs: number;
  /** How long to wait if another node could take over. */
  timeoutMs: number;
}

/** Sends requests, with failover, exponential backoff and a retry budget. */
export class Sender {
  readonly #timeoutMs: number;
  readonly #token: string;
  readonly #selector: NodeSelector<Endpoint>;
  readonly #queue = new RequestQueue(REQUESTS_MAX);
  readonly #clock = new OpIdClock();
  readonly #latencies = new LatencyTable();
  readonly #requestIdPrefix = randomBytes(8).toString("hex");
  #attemptCount = 0;
  #retriesLeft = RETRIES_BURST;

  constructor(cluster: Cluster, timeout?: Duration, tls?: SecureContextOptions) {
    // The context is shared, because it is expensive to create.
    const secureContext = tls && createSecureContext(tls);
    this.#timeoutMs = timeout === undefined ? TIMEOUT_DEFAULT_MS : parseTimeout(timeout);
    this.#token = cluster.token;
    this.#selector = new NodeSelector(cluster.urls.map((url) => new Endpoint(url, secureContext)));
  }

  /** Returns the deadline of a request that starts now, on the clock of `performance.now()`. */
  deadlineMs(timeout: Duration | undefined): number {
    return performance.now() + (timeout === undefined ? this.#timeoutMs : parseTimeout(timeout));
  }

  /**
   * Sends the request with retries, and returns the response.
   *
   * After an unknown outcome, only idempotent requests are retried. Throws, in order of precedence,
   * the last unknown outcome, the last rejection, or the last error. A rejection is thrown
   * immediately if all other nodes are unreachable.
   */
  async send(request: Request): Promise<Response> {
    const probes = this.#selector.takeDueProbes();
    if (probes) {
      void this.#probe(probes);
    }
    if (request.skipsQueue) {
      return await this.#sendWithRetries(request);
    }
    if (!this.#queue.tryEnter()) {
      await this.#queue.wait(request.signal);
    }
    try {
      return await this.#sendWithRetries(request);
    } finally {
      this.#queue.leave();
    }
  }

  /** Returns the node for a stream that has failed this often. Streams do not move requests. */
  streamNode(failures: number): Endpoint {
    return this.#selector.current(failures);
  }

  /** Returns the alternating names and values of the headers that every request has. */
  commonHeaders(): string[] {
    return this.#token ? ["authorization", `Bearer ${this.#token}`] : [];
  }

  /** Throws the error that a response reports, if any. */
  checkStatus(response: Response): void {
    const error = response.problem(this.#token);
    if (error) {
      throw error;
    }
  }

  async closeIdle(): Promise<void> {
    await Promise.all(this.#selector.nodes.map((node) => node.closeIdle()));
  }

  async #sendWithRetries(request: Request): Promise<Response> {
    const deadlineMs = this.deadlineMs(request.timeout);
    const latencyMs = this.#latencies.meanMs(request);
    const firstTimeoutMs = Math.max(ATTEMPT_TIMEOUT_MIN_MS, ATTEMPT_TIMEOUT_FACTOR * latencyMs);
    const opId = request.needsOpId ? new GeneratedId(this.#clock) : undefined;
    let failures: FailureHistory<Endpoint> | undefined;
    this.#retriesLeft = Math.min(this.#retriesLeft + RETRIES_PER_REQUEST, RETRIES_BURST);
    while (true) {
      const node = this.#selector.current();
      const timeoutMs = firstTimeoutMs * 2 ** (failures?.count ?? 0);
      const isRetry = failures?.unknown !== undefined;
      try {
        if (opId && !this.#clock.hasSeenResponse) {
          await this.#learnTime({ node, body: null, deadlineMs, timeoutMs }, request.signal);
        }
        const body =
          typeof request.body === "function"
            ? request.body({ opId: opId?.beginAttempt(), isRetry })
            : (request.body ?? null);
        return await this.#attempt(request, { node, body, deadlineMs, timeoutMs });
      } catch (error) {
        if (error instanceof AbortError && isRetry) {
          throw new AbortError(error.cause, true);
        }
        if (!(error instanceof NoResponseError || error instanceof ProblemError)) {
          throw error;
        }
        if (opId?.onFailure(error) && performance.now() < deadlineMs) {
          continue;
        }
        failures ??= new FailureHistory();
        failures.record(node, error);
        this.#failOver(node, error, failures);
        await this.#backOff(request, error, failures, deadlineMs);
      }
    }
  }

  /** Selects the node for the next attempt. Throws if no other node can do better. */
  #failOver(node: Endpoint, error: QuorateError, failures: FailureHistory<Endpoint>): void {
    // A client that exceeds its rate limit has to slow down instead.
    const isThrottled = error instanceof ProblemError && error.status === 429;
    if (!error.isRetryable || isThrottled) {
      throw failures.unknown ?? error;
    }
    const reachable = failures.onlyReachable(this.#selector.nodes);
    if (reachable) {
      this.#selector.select(reachable);
      throw failures.rejection ?? error;
    }
    this.#selector.onFailure(node);
  }

  /** Waits before the next attempt. Throws if that would be unsafe, too late or too many. */
  async #backOff(
    request: Request,
    error: QuorateError,
    failures: FailureHistory<Endpoint>,
    deadlineMs: number,
  ): Promise<void> {
    const delayMs = backoffMs(failures.count - 1, BACKOFF_INITIAL_MS, BACKOFF_MAX_MS);
    const isSafe = !failures.unknown || isIdempotent(request);
    const hasTime = performance.now() + delayMs < deadlineMs;
    const isFutile = request.failsWithoutPrimary && failures.foundNoPrimary(this.#selector.nodes);
    if (!isSafe || !hasTime || isFutile || this.#retriesLeft < 1) {
      throw failures.unknown ?? failures.rejection ?? error;
    }
    this.#retriesLeft -= 1;
    await sleep(delayMs, request.signal);
  }

  /** Gets a first `Date` header, because the id of a lost attempt cannot be replaced. */
  async #learnTime(attempt: Attempt, signal: AbortSignal | undefined): Promise<void> {
    try {
      await this.#attempt({ ...healthRequest("/healthz"), signal }, attempt);
    } catch (error) {
      // An error response has the header too.
      if (!(error instanceof ProblemError)) {
        throw error;
      }
    }
  }

  /** Returns to the first of these nodes that is ready. It runs in the background. */
  async #probe(nodes: Endpoint[]): Promise<void> {
    for (const node of nodes) {
      const deadlineMs = performance.now() + PROBE_TIMEOUT_MS;
      const attempt = { node, body: null, deadlineMs, timeoutMs: PROBE_TIMEOUT_MS };
      try {
        await this.#attempt(healthRequest("/readyz"), attempt);
        this.#selector.onReady(node);
        return;
      } catch {
        // The next round tries this node again.
      }
    }
  }

  async #attempt(request: Request, attempt: Attempt): Promise<Response> {
    checkSignal(request.signal);
    const { node } = attempt;
    const startedMs = performance.now();
    // The backoff may end after the deadline.
    const leftMs = Math.max(attempt.deadlineMs - startedMs, 1);
    this.#attemptCount += 1;
    const requestId = `${this.#requestIdPrefix}-${this.#attemptCount}`;
    const tokens = request.session?.tokens();
    const headers = this.commonHeaders();
    headers.push("quorate-request-id", requestId, ...(request.headers ?? []));
    if (tokens) {
      headers.push("quorate-session", tokens.join(",") || "new");
    }
    const path = node.pathPrefix + pathWithQuery(request, leftMs);
    const message = { method: request.method, path, headers, body: attempt.body };
    const limits = this.#limits(request, leftMs, attempt.timeoutMs);
    let raw: RawResponse;
    try {
      raw = await node.exchange(message, limits, request.signal);
    } catch (error) {
      throw error instanceof ExchangeError
        ? this.#onNoResponse(request, node, error, startedMs)
        : error;
    }
    this.#recordResponse(request, node, startedMs);
    const response = new Response(raw, node.origin, request.isWrite);
    // Only a node sends this header, and a proxy may remove it.
    if ((response.header("quorate-request-id") ?? requestId) !== requestId) {
      void node.closeIdle();
      throw response.invalid("request ID mismatch");
    }
    this.#clock.onResponse(response.header("date"));
    request.session?.store(tokens ?? [], response.header("quorate-session"));
    this.checkStatus(response);
    return response;
  }

  /** Returns the timeouts of an attempt. They are short if another node could take over. */
  #limits(request: Request, leftMs: number, attemptTimeoutMs: number): Limits {
    const totalMs = leftMs + (request.waitMs ?? 0) + GRACE_PERIOD_MS;
    const canFailOver =
      this.#selector.nodes.length > 1 && this.#retriesLeft >= 1 && attemptTimeoutMs < leftMs;
    return {
      connectMs: canFailOver ? attemptTimeoutMs : Math.min(leftMs, CONNECT_TIMEOUT_MS),
      responseMs: canFailOver && isIdempotent(request) ? attemptTimeoutMs : totalMs,
      bodyMs: totalMs,
    };
  }

  #recordResponse(request: Request, node: Endpoint, startedMs: number): void {
    const nowMs = performance.now();
    this.#selector.onResponse(node, nowMs);
    if (!request.waitMs) {
      this.#latencies.record(request, nowMs - startedMs);
    }
  }

  /** Records an attempt without a response, and returns its error. */
  #onNoResponse(
    request: Request,
    node: Endpoint,
    failure: ExchangeError,
    startedMs: number,
  ): QuorateError {
    const isOutcomeUnknown = request.isWrite && failure.wasSent;
    if (request.signal?.aborted) {
      if (!request.waitMs) {
        this.#selector.onAbort(node, startedMs);
      }
      return new AbortError(request.signal.reason, isOutcomeUnknown);
    }
    const outcome = describeOutcome(isOutcomeUnknown);
    const message = `no response from ${node.origin} (${outcome}): ${failure.message}`;
    const options = { isOutcomeUnknown, isTimeout: failure.isTimeout };
    return failure.wasSent
      ? new NoResponseError(message, options)
      : new UnreachableError(message, options);
  }
}

function parseTimeout(timeout: Duration): number {
  const timeoutMs = durationMs("timeout", timeout);
  if (timeoutMs === 0) {
    throw new RangeError("timeout must be positive");
  }
  return timeoutMs;
}

function isIdempotent(request: Request): boolean {
  return !request.isWrite || request.isIdempotent === true;
}

/** Returns a request for a public route without side effects. */
function healthRequest(path: string): Request {
  return { method: "GET", route: path, path, isWrite: false, omitsTimeout: true };
}

function pathWithQuery({ path, query, omitsTimeout }: Request, leftMs: number): string {
  if (omitsTimeout) {
    return query ? `${path}?${query}` : path;
  }
  const timeout = `timeout=${Math.floor(leftMs)}ms`;
  return query ? `${path}?${query}&${timeout}` : `${path}?${timeout}`;
}

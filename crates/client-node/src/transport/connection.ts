// One HTTP/1.1 connection, which carries one request at a time.
//
// undici's `Pool` cannot abandon a request that is still connecting, and scans all its connections
// for each request. So each connection is an undici `Client` of its own, and abandoning a request
// closes it. Unlike `fetch`, undici sends a path as given.

import type { SecureContext } from "node:tls";
import { buildConnector, Client, type Dispatcher, errors } from "undici";
import type { Method } from "./request.ts";
import type { RawResponse } from "./response.ts";

/** Metadata, a context and session tokens can exceed the default of 16 KiB. */
const HEADER_BYTES_MAX = 256 << 10;
/** Longer timers overflow, and fire at once. */
const TIMER_MAX_MS = 2 ** 31 - 1;

/** A request for one node. */
export interface Message {
  method: Method;
  path: string;
  headers: string[];
  body: Uint8Array | string | null;
}

/** When each phase of an exchange must have ended, from its start and in ascending order. */
export interface Limits {
  connectMs: number;
  /** Until the response headers. */
  responseMs: number;
  bodyMs: number;
}

/** An exchange ended without a complete response. */
export class ExchangeError extends Error {
  /** Whether the node may have received the request. */
  readonly wasSent: boolean;
  readonly isTimeout: boolean;

  constructor(reason: string, wasSent: boolean, isTimeout: boolean) {
    super(reason);
    this.wasSent = wasSent;
    this.isTimeout = isTimeout;
  }
}

/** Connects on demand. While it is idle, it does not keep the process alive. */
export class Connection {
  readonly #http: Client;
  /** Closes a socket that is still connecting, which `Client.destroy` does not. */
  #closer: AbortController | undefined;

  constructor(origin: string, secureContext: SecureContext | undefined) {
    this.#http = new Client(origin, {
      connect: (target, callback) => {
        // A socket never removes its listener, so a shared signal would retain all earlier ones.
        this.#closer = new AbortController();
        const options = { signal: this.#closer.signal, secureContext, allowH2: false, timeout: 0 };
        buildConnector(options)(target, callback);
      },
      maxHeaderSize: HEADER_BYTES_MAX,
      // undici's timers have a resolution of one second, so `Exchange` has its own.
      headersTimeout: 0,
      bodyTimeout: 0,
    });
  }

  /** Sends a request, and reads the response. After an error, the caller must call `close`. */
  exchange(message: Message, limits: Limits, signal?: AbortSignal): Promise<RawResponse> {
    const exchange = new Exchange(limits, signal);
    this.#http.dispatch(message, exchange);
    return exchange.result;
  }

  /** Sends a request, and streams the response. The stream fails after a silence of `idleMs`. */
  stream(message: Message, idleMs: number): Promise<Dispatcher.ResponseData> {
    return this.#http.request({ ...message, bodyTimeout: idleMs });
  }

  /** Fails the current request, and resolves once the socket is closed. It never rejects. */
  async close(): Promise<void> {
    const closed = this.#http.destroy();
    this.#closer?.abort();
    await closed;
  }
}

/** Collects one response, within its limits. */
class Exchange implements Dispatcher.DispatchHandler {
  readonly #outcome = Promise.withResolvers<RawResponse>();
  readonly #limits: Limits;
  readonly #signal: AbortSignal | undefined;
  #phase: keyof Limits | "done" = "connectMs";
  #timer: NodeJS.Timeout | undefined;
  #status = 0;
  #headers: RawResponse["headers"] = {};
  readonly #chunks: Buffer[] = [];

  constructor(limits: Limits, signal: AbortSignal | undefined) {
    this.#limits = limits;
    this.#signal = signal;
    signal?.addEventListener("abort", this);
    this.#startTimer(0, limits.connectMs);
  }

  get result(): Promise<RawResponse> {
    return this.#outcome.promise;
  }

  /** undici calls this just before it writes the request. */
  onRequestStart(controller: Dispatcher.DispatchController): void {
    if (this.#phase === "connectMs") {
      this.#phase = "responseMs";
    } else {
      // A request that was reported as not sent must never be sent, and none twice.
      controller.abort(new Error("connection lost"));
    }
  }

  onResponseStart(_: unknown, status: number, headers: RawResponse["headers"]): void {
    if (this.#phase !== "done") {
      this.#phase = "bodyMs";
    }
    this.#status = status;
    this.#headers = headers;
  }

  onResponseData(_: unknown, chunk: Buffer): void {
    this.#chunks.push(chunk);
  }

  onResponseEnd(): void {
    this.#finish();
    const [first, second] = this.#chunks;
    const body = first && !second ? first : Buffer.concat(this.#chunks);
    this.#outcome.resolve({ status: this.#status, headers: this.#headers, body });
  }

  onResponseError(_: unknown, error: Error): void {
    if (error instanceof errors.InvalidArgumentError) {
      this.#finish();
      this.#outcome.reject(new TypeError(error.message));
    } else {
      this.#fail(describeNetworkError(error), false);
    }
  }

  /** The listener for the signal. */
  handleEvent(): void {
    this.#fail("aborted", false);
  }

  #startTimer(elapsedMs: number, limitMs: number): void {
    // If the application has blocked the event loop, the response may be waiting in the socket.
    // Immediates run after the sockets have been read.
    const onTimer = () => setImmediate(() => this.#checkLimit(limitMs));
    this.#timer = setTimeout(onTimer, Math.min(Math.ceil(limitMs - elapsedMs), TIMER_MAX_MS));
  }

  #checkLimit(elapsedMs: number): void {
    if (this.#phase === "done") {
      return;
    }
    const limitMs = this.#limits[this.#phase];
    if (limitMs > elapsedMs) {
      this.#startTimer(elapsedMs, limitMs);
    } else {
      this.#fail(this.#phase === "connectMs" ? "connect timed out" : "timed out", true);
    }
  }

  #fail(reason: string, isTimeout: boolean): void {
    this.#outcome.reject(new ExchangeError(reason, this.#phase !== "connectMs", isTimeout));
    this.#finish();
  }

  #finish(): void {
    this.#phase = "done";
    clearTimeout(this.#timer);
    this.#signal?.removeEventListener("abort", this);
  }
}

/** Returns only text, because the errors of undici can hold raw bytes of the connection. */
export function describeNetworkError(error: unknown): string {
  // A host with several addresses has one error for each, and no message.
  if (error instanceof AggregateError) {
    return error.errors.map(describeNetworkError).join(", ");
  }
  return error instanceof Error ? error.message : String(error);
}

// The usual latency of requests, from which the client tells a slow request from a hung node.

import type { Method, Request } from "./request.ts";

/** The weight of a new sample in the moving average. */
const EWMA_WEIGHT = 0.125;

/** The mean latency per method and route. */
export class LatencyTable {
  readonly #meansMs: Record<Method, Map<string, number>> = {
    GET: new Map(),
    PUT: new Map(),
    POST: new Map(),
    DELETE: new Map(),
  };

  /** Returns 0 before the first sample. */
  meanMs({ method, route }: Request): number {
    return this.#meansMs[method].get(route) ?? 0;
  }

  record({ method, route }: Request, elapsedMs: number): void {
    const meanMs = this.#meansMs[method].get(route) ?? elapsedMs;
    this.#meansMs[method].set(route, meanMs + EWMA_WEIGHT * (elapsedMs - meanMs));
  }
}

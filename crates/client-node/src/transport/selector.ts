// Node selection: each client prefers the URLs in its own random order.
//
// So the clients of a failed node move to different nodes. They must also move back, or a rolling
// restart would leave all of them on one node. A background probe of `/readyz` decides when,
// because a real request would be delayed, and a write to a node that still hangs has an unknown
// outcome.

import { randomInt } from "node:crypto";

/** A node has failed once aborted requests have waited this long for it without any response. */
const SILENCE_MAX_MS = 1000;
/**
 * The mean time between probes of the nodes that a client has left. A node that is ready but fails
 * requests gets its clients back this often.
 */
const PROBE_INTERVAL_MS = 30_000;

/** Selects one node, and keeps it until it fails. */
export class NodeSelector<Node> {
  /** In order of preference. */
  readonly nodes: readonly Node[];
  #index = 0;
  /** How long aborted requests have waited since the current node's last response. */
  #silenceMs = 0;
  /** Concurrent requests wait during the same time, which counts only once. */
  #countedUntilMs = 0;
  #probeAtMs = 0;

  constructor(nodes: readonly Node[]) {
    // Applications and test tools may replace `Math.random`, which would give all the same order.
    const shuffled: Node[] = [];
    for (const node of nodes) {
      shuffled.splice(randomInt(shuffled.length + 1), 0, node);
    }
    this.nodes = shuffled;
  }

  /** Returns the selected node, or the one that follows it after `offset` others. */
  current(offset = 0): Node {
    return this.nodes[(this.#index + offset) % this.nodes.length] as Node;
  }

  select(node: Node): void {
    this.#index = this.nodes.indexOf(node);
    this.#scheduleProbes();
    this.onResponse(node, performance.now());
  }

  /** Returns the nodes to probe now, in order of preference, and schedules the next probes. */
  takeDueProbes(): Node[] | undefined {
    if (this.#index === 0 || performance.now() < this.#probeAtMs) {
      return undefined;
    }
    this.#scheduleProbes();
    return this.nodes.slice(0, this.#index);
  }

  onReady(node: Node): void {
    if (this.nodes.indexOf(node) < this.#index) {
      this.select(node);
    }
  }

  onResponse(node: Node, nowMs: number): void {
    if (node === this.current()) {
      this.#silenceMs = 0;
      this.#countedUntilMs = nowMs;
    }
  }

  onFailure(node: Node): void {
    // A request may fail long after the client has left its node.
    if (node === this.current()) {
      this.select(this.current(1));
    }
  }

  /**
   * Records that the caller has stopped waiting for an attempt.
   *
   * If the caller's timeout is shorter than the client's, aborts are the only sign that a node
   * hangs. So their waits add up, and the node fails at `SILENCE_MAX_MS`.
   */
  onAbort(node: Node, startedMs: number): void {
    if (node !== this.current()) {
      return;
    }
    const nowMs = performance.now();
    this.#silenceMs += nowMs - Math.max(startedMs, this.#countedUntilMs);
    this.#countedUntilMs = nowMs;
    if (this.#silenceMs >= SILENCE_MAX_MS) {
      this.onFailure(node);
    }
  }

  /** The jitter keeps a node's clients from returning all at once. */
  #scheduleProbes(): void {
    this.#probeAtMs = performance.now() + PROBE_INTERVAL_MS * (0.5 + Math.random());
  }
}

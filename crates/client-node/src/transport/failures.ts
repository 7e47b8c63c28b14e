// What the failed attempts of one request add up to.

import { lacksPrimary, NoResponseError, ProblemError, type QuorateError } from "../errors.ts";

/** The connection failed before the request was sent. */
export class UnreachableError extends NoResponseError {}

/** The failed attempts of one request. */
export class FailureHistory<Node> {
  #count = 0;
  #unknown: QuorateError | undefined;
  #rejection: ProblemError | undefined;
  /** The nodes to which the last connection failed. */
  readonly #unreachable = new Set<Node>();

  record(node: Node, error: QuorateError): void {
    this.#count += 1;
    if (error.isOutcomeUnknown) {
      this.#unknown = error;
    }
    if (error instanceof ProblemError) {
      this.#rejection = error;
    }
    if (error instanceof UnreachableError) {
      this.#unreachable.add(node);
    } else {
      this.#unreachable.delete(node);
    }
  }

  get count(): number {
    return this.#count;
  }

  /** The last failure with an unknown outcome. No later rejection can rule out its effect. */
  get unknown(): QuorateError | undefined {
    return this.#unknown;
  }

  /** The last error response. It says more than a failed connection does. */
  get rejection(): ProblemError | undefined {
    return this.#rejection;
  }

  /** Returns the node whose rejection is final, because all other nodes are unreachable. */
  onlyReachable(nodes: readonly Node[]): Node | undefined {
    if (!this.#rejection || this.#unknown || nodes.length < 2) {
      return undefined;
    }
    const reachable = nodes.filter((node) => !this.#unreachable.has(node));
    return reachable.length === 1 ? reachable[0] : undefined;
  }

  /** Whether each node has had an attempt, and the last response has reached no primary. */
  foundNoPrimary(nodes: readonly Node[]): boolean {
    return this.#count >= nodes.length && lacksPrimary(this.#rejection);
  }
}

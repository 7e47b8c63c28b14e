// The errors of requests. Invalid arguments throw a `TypeError` or a `RangeError` instead.

import type { Entry } from "./values.ts";
import type { Problem } from "./wire.ts";

/** How a node's only 503 without a problem document begins, in all releases. */
const TOO_MANY_CONNECTIONS = "too many connections to this node";

/** How a node's rejection of a request without a token begins. */
const TOKEN_MISSING = "authentication required;";

/** What an error says about its request. */
interface Outcome {
  isOutcomeUnknown?: boolean;
  isRetryable?: boolean;
  isTimeout?: boolean;
}

/** The base class of request errors. Its properties indicate whether a retry is safe. */
export class QuorateError extends Error {
  override name = "QuorateError";
  /** Whether the write may have been applied. If false, it was definitely not applied. */
  readonly isOutcomeUnknown: boolean;
  /** Whether the failure is transient. A retry after an unknown outcome may apply twice. */
  readonly isRetryable: boolean;
  /** Whether the request deadline passed, on the client or the coordinator. */
  readonly isTimeout: boolean;

  constructor(message: string, options: Outcome & ErrorOptions = {}) {
    super(message, options);
    this.isOutcomeUnknown = options.isOutcomeUnknown ?? false;
    this.isRetryable = options.isRetryable ?? false;
    this.isTimeout = options.isTimeout ?? false;
  }
}

/** An error response from a node: the request was rejected, or its outcome is unknown. */
export class ProblemError extends QuorateError {
  override name = "ProblemError";
  readonly status: number;
  /** The kind of problem, such as `quorum-timeout`. The HTTP reference lists all kinds. */
  readonly kind: string;
  /** The whole problem document, with members such as `needed` and `responded`. */
  readonly document: Problem;

  constructor(document: Problem, isWrite: boolean) {
    const { status, type, detail } = document;
    // A proxy between client and node may send these statuses without a problem document.
    // Some proxies also send 503 if the connection to the node breaks after the request.
    const isFromNode = type !== "" || detail.startsWith(TOO_MANY_CONNECTIONS);
    const isAmbiguous = [500, 502, 504].includes(status) || (status === 503 && !isFromNode);
    super(describeProblem(document), {
      isOutcomeUnknown: document.may_have_written ?? (isWrite && isAmbiguous),
      isRetryable: [429, 502, 503, 504].includes(status),
      isTimeout: document.timed_out ?? [408, 504].includes(status),
    });
    this.status = status;
    this.kind = type.slice(type.lastIndexOf(":") + 1);
    this.document = document;
  }
}

function describeProblem({ title, detail }: Problem): string {
  if (detail.startsWith(TOKEN_MISSING)) {
    return (
      `${title}: no token was sent; pass the option 'token', ` +
      "such as the content of client/token.header beside client.toml"
    );
  }
  const repeatsTitle = detail.toLowerCase().startsWith(title.toLowerCase());
  return repeatsTitle ? title + detail.slice(title.length) : `${title}: ${detail}`;
}

/** A write condition failed, or an increment would violate its bound. */
export class ConditionError extends ProblemError {
  override name = "ConditionError";
}

/** The bucket does not exist, or the request needs an explicitly created one. */
export class BucketNotFoundError extends ProblemError {
  override name = "BucketNotFoundError";
}

/** The write would grow a stored value beyond a limit, such as the number of items in a set. */
export class LimitExceededError extends ProblemError {
  override name = "LimitExceededError";
}

/** No node was reachable, or the connection failed before a valid response arrived. */
export class NoResponseError extends QuorateError {
  override name = "NoResponseError";

  constructor(message: string, options: Omit<Outcome, "isRetryable"> & ErrorOptions = {}) {
    super(message, { ...options, isRetryable: true });
  }
}

/** The call's `signal` was aborted. As in Node's own APIs, `cause` is the signal's reason. */
export class AbortError extends QuorateError {
  override name = "AbortError";
  readonly code = "ABORT_ERR";

  constructor(reason: unknown, isOutcomeUnknown: boolean) {
    const isTimeout = reason instanceof Error && reason.name === "TimeoutError";
    super(`call aborted (${describeOutcome(isOutcomeUnknown)})`, {
      cause: reason,
      isOutcomeUnknown,
      isRetryable: isTimeout,
      isTimeout,
    });
  }
}

/** The key has conflicting siblings where a single value was expected. */
export class SiblingsError extends QuorateError {
  override name = "SiblingsError";
  /** The values and their context. */
  readonly entry: Entry;

  constructor(entry: Entry) {
    super(
      `conflicting siblings: '${entry.key}' has ${entry.siblings.length} values; ` +
        "pass { resolve } to getJson() or json()",
    );
    this.entry = entry;
  }
}

/** Every attempt of a request conflicted with another write. An update was not applied. */
export class ContentionError extends QuorateError {
  override name = "ContentionError";

  constructor(message: string) {
    super(message, { isRetryable: true });
  }
}

/** Another client held the lock until the timeout. */
export class LockedError extends QuorateError {
  override name = "LockedError";
  /** The holder's name: by default, its host and process id. */
  readonly holder: string;

  constructor(key: string, holder: string) {
    super(`lock '${key}' is held by ${holder}`, { isRetryable: true });
    this.holder = holder;
  }
}

/** The lease expired, so another client may hold the lock. */
export class LockLostError extends QuorateError {
  override name = "LockLostError";
}

/**
 * Some batch operations failed. The others succeeded.
 *
 * A batch with `atomic` throws the error of a single write instead.
 */
export class BatchError extends QuorateError {
  override name = "BatchError";
  /** The results of all operations. A failed operation has no values. */
  readonly results: Entry[];
  /** The errors, by the index of their operation. */
  readonly errors: Map<number, ProblemError>;

  constructor(results: Entry[], errors: Map<number, ProblemError>, isOutcomeUnknown: boolean) {
    const [index, first] = errors.entries().next().value ?? [];
    const failed = `${errors.size} of ${results.length} operations failed`;
    super(`${failed}; first error at index ${index}: ${first?.message}`, {
      isOutcomeUnknown,
      isRetryable: errors.values().every((error) => error.isRetryable),
    });
    this.results = results;
    this.errors = errors;
  }
}

/** Returns the error for a problem document. */
export function problemError(document: Problem, isWrite: boolean): ProblemError {
  if (document.status === 412) {
    return new ConditionError(document, isWrite);
  }
  switch (document.type) {
    case "urn:quorate:problem:bucket-not-found":
      return new BucketNotFoundError(document, isWrite);
    case "urn:quorate:problem:limit-exceeded":
      return new LimitExceededError(document, isWrite);
    default:
      return new ProblemError(document, isWrite);
  }
}

/** Whether the request was rejected because no primary responded. */
export function lacksPrimary(error: unknown): boolean {
  return error instanceof ProblemError && error.status === 503 && error.document.responded === 0;
}

/** Whether the request was rejected because too few primaries are reachable. */
export function lacksMajority(error: unknown): boolean {
  return lacksPrimary(error) || (error instanceof ProblemError && error.kind === "unavailable");
}

export function describeOutcome(isOutcomeUnknown: boolean): string {
  return isOutcomeUnknown ? "outcome unknown" : "not applied";
}

/** Throws an `AbortError` if the signal was aborted. */
export function checkSignal(signal: AbortSignal | undefined, isOutcomeUnknown = false): void {
  if (signal?.aborted) {
    throw new AbortError(signal.reason, isOutcomeUnknown);
  }
}

// Requests that can be sent to any node.

import { snakeCase } from "../names.ts";
import { checkArgument, STRING } from "../options.ts";
import type { SessionTokens } from "../session.ts";
import type { Duration } from "../time.ts";

export type Method = "GET" | "PUT" | "POST" | "DELETE";

export interface Request {
  method: Method;
  /** The path without the names in it. Latency is tracked per method and route. */
  route: string;
  path: string;
  /** The encoded parameters, without `timeout`. */
  query?: string;
  /** Alternating names and values. */
  headers?: readonly string[];
  /** The body, or a function that builds it for each attempt of an increment. */
  body?: Uint8Array | string | ((attempt: OperationAttempt) => string);
  timeout?: Duration | undefined;
  signal?: AbortSignal | undefined;
  isWrite: boolean;
  /**
   * Whether this write is safe to retry after an unknown outcome. Reads always are.
   *
   * The first attempt may still run after later writes, and must not undo them. This holds only for
   * increments that have an id, and neither a `ttl` nor a condition.
   */
  isIdempotent?: boolean;
  /** Whether the sender chooses an operation id for the body. */
  needsOpId?: boolean;
  /** Whether the route lacks the parameter `timeout`. */
  omitsTimeout?: boolean;
  /** Whether to give up once no node has reached a primary of the key, and not at the timeout. */
  failsWithoutPrimary?: boolean;
  /** Whether the request is exempt from the limit on concurrent requests. */
  skipsQueue?: boolean;
  /** For a long poll: how long the node may wait, in addition to the timeout. */
  waitMs?: number;
  /** The key's session tokens, if the request belongs to a session. */
  session?: SessionTokens | undefined;
}

/** What differs between the attempts of an operation. */
export interface OperationAttempt {
  /** The id that the sender has chosen, with `needsOpId`. */
  opId: string | undefined;
  /** Whether an earlier attempt may have been applied. */
  isRetry: boolean;
}

/** Encodes a key or a bucket name as one path segment, even if it contains slashes. */
export function encodeSegment(name: string, text: string): string {
  const segment = encodeText(name, text);
  // Proxies would remove the segments `.` and `..`.
  return segment.includes(".") ? segment.replaceAll(".", "%2E") : segment;
}

/** Encodes the parameters that are not `undefined`, under their names in the HTTP API. */
export function encodeQuery(parameters: object): string {
  const pairs: string[] = [];
  for (const [name, value] of Object.entries(parameters)) {
    if (value !== undefined) {
      pairs.push(`${snakeCase(name)}=${encodeText(name, String(value))}`);
    }
  }
  return pairs.join("&");
}

function encodeText(name: string, text: string): string {
  checkArgument(name, text, STRING);
  if (!text.isWellFormed()) {
    throw new TypeError(`${name} has a lone surrogate, which UTF-8 cannot hold`);
  }
  return encodeURIComponent(text);
}

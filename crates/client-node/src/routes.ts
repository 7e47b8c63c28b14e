// The HTTP routes of one bucket.

import type { Conditions, GetOptions, PutOptions } from "./options.ts";
import type { Session } from "./session.ts";
import { encodeQuery, encodeSegment, type Method, type Request } from "./transport/request.ts";
import type { Response } from "./transport/response.ts";
import type { Sender } from "./transport/sender.ts";
import { type Content, encodeMeta } from "./values.ts";

/** What a client and its handles share. */
export interface Scope {
  sender: Sender;
  session: Session | undefined;
}

/** The options of a call. Those without a meaning for the client become query parameters. */
type Parameters = GetOptions & Conditions & Record<string, unknown>;

/** The parts of a request that its options do not determine. */
type Parts = Partial<Omit<Request, "method" | "route" | "path" | "query" | "timeout" | "signal">>;

/** Throws if the scope has a session, for requests that would ignore it. */
export function rejectSession(scope: Scope, requests: string): void {
  if (scope.session) {
    throw new TypeError(`${requests} do not support sessions; use a client without the session`);
  }
}

/** Throws for conditions that use the same header, so that one would replace the other. */
export function checkConditions({ ifPresent, ifMatch }: Conditions): void {
  if (ifPresent && ifMatch !== undefined) {
    throw new TypeError("ifPresent and ifMatch are mutually exclusive");
  }
}

/** Builds and sends the requests for a bucket and its keys. */
export class BucketRoutes {
  readonly scope: Scope;
  readonly name: string;
  readonly path: string;

  constructor(scope: Scope, name: string) {
    this.scope = scope;
    this.name = name;
    this.path = `/v1/buckets/${encodeSegment("bucket name", name)}`;
  }

  keyPath(route: string, key: string): string {
    return `${this.path}/${route}/${encodeSegment("key", key)}`;
  }

  /** Sends a request for one key, in the session. `route` is the segment before the key. */
  sendToKey(
    method: Method,
    route: "keys" | "crdt" | "ttl" | "locks",
    key: string,
    options: object,
    parts: Parts = {},
  ): Promise<Response> {
    const { timeout, signal, context, ifAbsent, ifPresent, ifMatch, ...parameters } =
      options as Parameters;
    checkConditions(options);
    const headers = [...(parts.headers ?? [])];
    if (context !== undefined) {
      headers.push("quorate-context", context);
    }
    if (ifAbsent) {
      headers.push("if-none-match", "*");
    }
    if (ifPresent) {
      headers.push("if-match", "*");
    }
    if (ifMatch !== undefined) {
      headers.push("if-match", `"${ifMatch}"`);
    }
    return this.scope.sender.send({
      method,
      route,
      path: this.keyPath(route, key),
      query: encodeQuery(parameters),
      timeout,
      signal,
      isWrite: method !== "GET" || parameters.touch !== undefined,
      session: this.scope.session?.key(this.name, key),
      ...parts,
      headers,
    });
  }

  /** Stores a value. */
  put(key: string, content: Content, options: PutOptions, parts: Parts = {}): Promise<Response> {
    const { contentType = content.contentType, meta = {}, ...parameters } = options;
    const headers = ["content-type", contentType, ...encodeMeta(meta)];
    return this.sendToKey("PUT", "keys", key, parameters, {
      ...parts,
      headers,
      body: content.data,
    });
  }

  /** Sends a request for the whole bucket. `suffix` follows the bucket's path. */
  sendToBucket(
    method: Method,
    suffix: "" | "/keys" | "/count" | "/delete-prefix",
    options: object,
    parts: Parts = {},
  ): Promise<Response> {
    const { timeout, signal, ...parameters } = options as Parameters;
    return this.scope.sender.send({
      method,
      route: `buckets${suffix}`,
      path: this.path + suffix,
      query: encodeQuery(parameters),
      timeout,
      signal,
      isWrite: method !== "GET",
      omitsTimeout: suffix === "",
      ...parts,
    });
  }
}

export const JSON_HEADERS = ["content-type", "application/json"] as const;

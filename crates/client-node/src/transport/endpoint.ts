// The connections to one URL.

import type { SecureContext } from "node:tls";
import { Connection, type Limits, type Message } from "./connection.ts";
import type { RawResponse } from "./response.ts";

/** A node or gateway, with a pool of idle connections. */
export class Endpoint {
  readonly origin: string;
  /** The URL's path, if a proxy serves Quorate below one. */
  readonly pathPrefix: string;
  readonly #secureContext: SecureContext | undefined;
  /** The last one is used first, so that the others reach their idle timeout. */
  readonly #idle: Connection[] = [];

  constructor(url: URL, secureContext: SecureContext | undefined) {
    this.origin = url.origin;
    this.pathPrefix = url.pathname.replace(/\/+$/, "");
    this.#secureContext = secureContext;
  }

  /** Sends a request over a pooled connection, and reads the response. */
  async exchange(message: Message, limits: Limits, signal?: AbortSignal): Promise<RawResponse> {
    const connection = this.#idle.pop() ?? this.connect();
    try {
      const response = await connection.exchange(message, limits, signal);
      this.#idle.push(connection);
      return response;
    } catch (error) {
      void connection.close();
      throw error;
    }
  }

  /** Returns a connection outside of the pool. */
  connect(): Connection {
    return new Connection(this.origin, this.#secureContext);
  }

  async closeIdle(): Promise<void> {
    await Promise.all(this.#idle.splice(0).map((connection) => connection.close()));
  }
}

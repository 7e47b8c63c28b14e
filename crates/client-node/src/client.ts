// The client, which owns the connections to a cluster.

import type { SecureContextOptions } from "node:tls";
import { type BatchOperation, type BatchOptions, sendBatch } from "./batch.ts";
import { Bucket } from "./bucket.ts";
import { resolveCluster } from "./cluster.ts";
import { camelCased } from "./names.ts";
import * as rules from "./options.ts";
import type { BucketDescription } from "./properties.ts";
import type { Scope } from "./routes.ts";
import { Session } from "./session.ts";
import type { Duration } from "./time.ts";
import { Sender } from "./transport/sender.ts";
import type { Entry } from "./values.ts";
import type * as wire from "./wire.ts";

export interface ClientOptions {
  /**
   * Nodes or gateways of one region. The client uses a random one, and fails over to the others.
   *
   * The default is the `urls` of the `client.toml` in `QUORATE_CONFIG`, or else the current user's
   * `quorate dev` cluster.
   */
  urls?: readonly string[];
  /**
   * A bearer token, or `""` for none. Without `urls`, the default is the one in
   * `client/token.header` beside the `client.toml`.
   */
  token?: string | undefined;
  /** The default request timeout, including retries. The default is `"5s"`. */
  timeout?: Duration | undefined;
  /** The options of `tls.createSecureContext`, such as `ca` for a private CA. */
  tls?: Pick<SecureContextOptions, keyof typeof TLS> | undefined;
}

const CLIENT: rules.Rules<ClientOptions> = {
  urls: { expected: 'an array such as ["http://node-1:8080"]', accepts: Array.isArray },
  token: rules.optional(rules.STRING),
  timeout: rules.optional(rules.DURATION),
  tls: rules.optional(rules.RECORD),
};

const PEM = rules.optional(rules.ofType("PEM, as a string or bytes", "string", "object"));
const TLS = { ca: PEM, crl: PEM, cert: PEM, key: PEM, passphrase: rules.optional(rules.STRING) };

/** The handles of a client, and the requests that span buckets. */
export class BaseClient {
  readonly #scope: Scope;

  constructor(scope: Scope) {
    this.#scope = scope;
  }

  /** Returns a bucket handle without sending a request. */
  bucket(name: string): Bucket {
    return new Bucket(this.#scope, name);
  }

  /**
   * Returns a client whose single-key requests use this session. It shares the connections.
   *
   * Batches, listings, watches and locks do not support sessions, and throw a `TypeError`.
   */
  inSession(session: Session): BaseClient {
    if (!(session instanceof Session)) {
      throw new TypeError(`session must be a Session, not ${rules.typeName(session)}`);
    }
    return new BaseClient({ sender: this.#scope.sender, session });
  }

  /** Returns the properties of all buckets, sorted by name. */
  async buckets(options: rules.AbortOptions = {}): Promise<BucketDescription[]> {
    rules.checkOptions(options, rules.ABORT);
    const response = await this.#scope.sender.send({
      method: "GET",
      route: "buckets",
      path: "/v1/buckets",
      signal: options.signal,
      isWrite: false,
      omitsTimeout: true,
    });
    return response.json<wire.BucketList>().buckets.map(camelCased);
  }

  /**
   * Executes up to 1,000 operations on distinct keys, and returns one result per operation.
   *
   * A get returns the values, and a put only the context. Operations succeed or fail independently:
   * if any fail, a `BatchError` holds the errors and the remaining results. `timeout` covers the
   * whole batch, and operations that have not started by then fail with the kind
   * `batch-deadline-exceeded`.
   *
   * With `atomic`, all operations succeed or fail together. They must be writes to one group, which
   * may span several buckets with `groupBy`. A failure throws the same error as a single write,
   * such as a `ConditionError`.
   */
  async batch(operations: Iterable<BatchOperation>, options: BatchOptions = {}): Promise<Entry[]> {
    return await sendBatch(this.#scope, operations, options);
  }
}

/** The client of a cluster. Create one per process. `await using` closes its connections. */
export class Client extends BaseClient implements AsyncDisposable {
  readonly #sender: Sender;

  constructor(options: ClientOptions = {}) {
    if (typeof options === "string") {
      throw new TypeError('expected options, not a string; use new Client({ urls: ["http://…"] })');
    }
    rules.checkOptions(options, CLIENT);
    rules.checkOptions(options.tls ?? {}, TLS);
    const cluster = resolveCluster(options.urls, options.token);
    const sender = new Sender(cluster, options.timeout, options.tls);
    super({ sender, session: undefined });
    this.#sender = sender;
  }

  /** Closes the idle connections. Watches and locks continue, and a later request reconnects. */
  async close(): Promise<void> {
    await this.#sender.closeIdle();
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.close();
  }
}

// Session guarantees: read-your-writes and monotonic reads.

/**
 * The session tokens for one key. The next request must send all of them.
 *
 * Concurrent requests produce several tokens.
 */
export class SessionTokens {
  readonly #tokens: Set<string>;

  constructor(tokens: Iterable<string> = []) {
    this.#tokens = new Set(tokens);
  }

  tokens(): string[] {
    return [...this.#tokens];
  }

  /** Replaces the tokens that a request sent with the token from its response. */
  store(sent: string[], token: string | undefined): void {
    // A rejection has no token. The earlier ones stay valid.
    if (token === undefined) {
      return;
    }
    for (const old of sent) {
      this.#tokens.delete(old);
    }
    this.#tokens.add(token);
  }
}

/** The serialized state of one key. The Python client has the same format. */
type Row = [bucket: string, key: string, ...tokens: string[]];

/**
 * Read-your-writes and monotonic reads for one user, per key.
 *
 * A put without a context replaces the values that the session has observed. `String(session)`
 * serializes it, and `new Session(text)` resumes it, for example in another process.
 */
export class Session {
  readonly #buckets = new Map<string, Map<string, SessionTokens>>();

  constructor(text = "") {
    for (const [bucket, key, ...tokens] of text === "" ? [] : parseRows(text)) {
      this.#keys(bucket).set(key, new SessionTokens(tokens));
    }
  }

  /** Returns the session tokens for a key. */
  key(bucket: string, key: string): SessionTokens {
    return this.#keys(bucket).getOrInsertComputed(key, () => new SessionTokens());
  }

  toString(): string {
    const rows: Row[] = [];
    for (const [bucket, keys] of this.#buckets) {
      for (const [key, session] of keys) {
        rows.push([bucket, key, ...session.tokens()]);
      }
    }
    // Python requires the padding, which `Buffer` omits.
    return new TextEncoder().encode(JSON.stringify(rows)).toBase64({ alphabet: "base64url" });
  }

  #keys(bucket: string): Map<string, SessionTokens> {
    return this.#buckets.getOrInsertComputed(bucket, () => new Map<string, SessionTokens>());
  }
}

function parseRows(text: string): Row[] {
  let rows: unknown;
  try {
    rows = JSON.parse(Buffer.from(text, "base64url").toString());
  } catch {
    rows = undefined;
  }
  if (!Array.isArray(rows) || !rows.every(isRow)) {
    throw new TypeError("invalid or truncated session");
  }
  return rows;
}

function isRow(row: unknown): row is Row {
  return Array.isArray(row) && row.length >= 2 && row.every((part) => typeof part === "string");
}

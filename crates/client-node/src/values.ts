// Stored values, and their encoding and decoding.

import { isUtf8 } from "node:buffer";
import { isDeepStrictEqual } from "node:util";
import { SiblingsError } from "./errors.ts";
import { parseInteger, parseJson, stringifyJson } from "./json.ts";
import { checkOptions, ofType, optional, type Rules, typeName } from "./options.ts";
import type { Response } from "./transport/response.ts";
import type * as wire from "./wire.ts";

const META_PREFIX = "quorate-meta-";
// The syntax of headers (RFC 9110): a value has no control characters or surrounding whitespace.
const HEADER_NAME = /^[\w!#$%&'*+.^`|~-]+$/;
const NOT_IN_HEADER_VALUE = /[^\t -~\u0080-\uffff]|^[ \t]|[ \t]$/;

/** The context of a key without a value. A write with it replaces nothing. */
const NO_CONTEXT = "none";

/** How to decode a key that may have siblings. */
export interface JsonOptions<T> {
  /** Merges conflicting siblings. Without it, they throw a `SiblingsError`. */
  resolve?: ((siblings: T[]) => T) | undefined;
}

export const JSON_OPTIONS: Rules<JsonOptions<unknown>> = {
  resolve: optional(ofType("a function", "function")),
};

/** The result of a write. */
export interface WriteResult {
  /** In a linearizable bucket, a token that increases with each write to the key. */
  fencingToken: bigint | undefined;
}

/** The result of a put. */
export interface PutResult extends WriteResult {
  /** A context that covers only this write. */
  context: string;
}

export type CrdtKind = "counter" | "set" | "map";

/** A counter, set or map, with its context. */
export interface CrdtValue {
  value: unknown;
  /** An operation with this context removes only what `value` has. */
  context: string;
  expires: Date | undefined;
}

/** A stored value. */
export class Value {
  readonly data: Uint8Array;
  readonly contentType: string;
  /** User metadata, with lowercase names. */
  readonly meta: Readonly<Record<string, string>>;
  /** The id of the write that stored it, for `ifMatch`. */
  readonly dot: string;
  readonly expires: Date | undefined;

  constructor(fields: Pick<Value, "data" | "contentType" | "meta" | "dot" | "expires">) {
    this.data = fields.data;
    this.contentType = fields.contentType;
    this.meta = fields.meta;
    this.dot = fields.dot;
    this.expires = fields.expires;
  }

  /** Decodes the value as UTF-8. Throws a `TypeError` for other bytes. */
  text(): string {
    if (!isUtf8(this.data)) {
      throw new TypeError("the value is not UTF-8; use its data");
    }
    return asBuffer(this.data).toString();
  }

  /** Decodes the value as JSON. `T` is not checked. */
  json<T = unknown>(): T {
    return parseJson(this.text()) as T;
  }
}

/** A key with its siblings or its CRDT value. */
export class Entry {
  readonly key: string;
  /** One value, or several after concurrent writes. */
  readonly siblings: readonly Value[];
  /** Covers exactly what was read. A put or delete with it replaces nothing else. */
  readonly context: string;
  /** The content of a counter, set or map. It has no `siblings`. */
  readonly crdt: unknown;
  /** When the counter, set or map expires. Each of the `siblings` has its own time. */
  readonly expires: Date | undefined;
  /** The fencing token of a write in a batch, if its bucket is linearizable. */
  readonly fencingToken: bigint | undefined;
  readonly #isWritten: boolean;

  constructor(
    key: string,
    siblings: readonly Value[] = [],
    context = NO_CONTEXT,
    others?: Pick<Entry, "crdt" | "expires" | "fencingToken"> & { isWritten: boolean },
  ) {
    this.key = key;
    this.siblings = siblings;
    this.context = context;
    this.crdt = others?.crdt;
    this.expires = others?.expires;
    this.fencingToken = others?.fencingToken;
    this.#isWritten = others?.isWritten ?? false;
  }

  /**
   * Whether the key has a value.
   *
   * In a batch, it is true for each successful put or change, even one that empties a set or map.
   */
  get exists(): boolean {
    return this.#isWritten || this.siblings.length > 0 || this.crdt !== undefined;
  }

  /**
   * Returns the only value, or `undefined` if the key does not exist or is a CRDT.
   *
   * Throws a `SiblingsError` for conflicting siblings.
   */
  one(): Value | undefined {
    if (hasConflict(this.siblings)) {
      throw new SiblingsError(this);
    }
    return this.siblings[0];
  }

  /**
   * Decodes the value as UTF-8. Returns `undefined` if the key does not exist.
   *
   * Throws a `SiblingsError` for conflicting siblings, and a `TypeError` for a CRDT.
   */
  text(): string | undefined {
    if (this.crdt !== undefined) {
      throw new TypeError(`wrong value type: '${this.key}' is a CRDT; use json()`);
    }
    return this.one()?.text();
  }

  /**
   * Decodes the value as JSON, or returns the CRDT's value. `undefined` if the key does not exist.
   *
   * Throws a `SyntaxError` for invalid JSON. `T` is not checked.
   */
  json<T = unknown>(options: JsonOptions<T> = {}): T | undefined {
    checkOptions(options, JSON_OPTIONS);
    if (options.resolve && hasConflict(this.siblings)) {
      return options.resolve(this.siblings.map((value) => decodeJson<T>(this.key, value)));
    }
    const value = this.one();
    return value ? decodeJson<T>(this.key, value) : (this.crdt as T | undefined);
  }
}

/** Siblings with the same content count as one value. */
function hasConflict(siblings: readonly Value[]): boolean {
  const first = siblings[0];
  return siblings.some((other) => first && other !== first && !hasSameContent(first, other));
}

function hasSameContent(one: Value, other: Value): boolean {
  return (
    Buffer.compare(one.data, other.data) === 0 &&
    one.contentType === other.contentType &&
    isDeepStrictEqual(one.meta, other.meta)
  );
}

function asBuffer(bytes: Uint8Array): Buffer {
  if (Buffer.isBuffer(bytes)) {
    return bytes;
  }
  return Buffer.from(bytes.buffer, bytes.byteOffset, bytes.byteLength);
}

/** The bytes of a value, and their content type. */
export interface Content {
  data: Buffer;
  contentType: string;
}

export function encode(value: string | Uint8Array): Content {
  if (typeof value === "string") {
    if (!value.isWellFormed()) {
      throw new TypeError("the value has a lone surrogate, which UTF-8 cannot hold");
    }
    return { data: Buffer.from(value), contentType: "text/plain; charset=utf-8" };
  }
  if (ArrayBuffer.isView(value)) {
    return { data: asBuffer(value), contentType: "application/octet-stream" };
  }
  throw new TypeError(
    `value must be a string or a Uint8Array, not ${typeName(value)}; ` +
      "use putJson, or the 'json' field in a batch",
  );
}

export function encodeJson(value: unknown): Content {
  return { data: Buffer.from(stringifyJson(value)), contentType: "application/json" };
}

/** Decodes a value as JSON, and names the key on failure. */
export function decodeJson<T>(key: string, value: Value): T {
  try {
    return value.json<T>();
  } catch (cause) {
    throw new SyntaxError(`invalid JSON in key '${key}'; use get to read the raw bytes`, { cause });
  }
}

/** Returns the alternating names and values of the headers for metadata. */
export function encodeMeta(meta: Readonly<Record<string, string>>): string[] {
  return Object.entries(meta).flatMap(([name, text]) => {
    const header = META_PREFIX + name;
    if (typeof text !== "string") {
      throw new TypeError(`metadata '${name}' must be a string, not ${typeName(text)}`);
    }
    if (!text.isWellFormed()) {
      throw new TypeError(`metadata '${name}' has a lone surrogate, which UTF-8 cannot hold`);
    }
    if (!HEADER_NAME.test(header) || NOT_IN_HEADER_VALUE.test(text)) {
      throw new TypeError(
        `invalid metadata '${name}': an HTTP header cannot hold its name or value; ` +
          "put it in a batch",
      );
    }
    // undici writes and reads headers as Latin-1, with one character per byte.
    return [header, Buffer.from(text).toString("latin1")];
  });
}

/** Decodes the response to a get. */
export function decodeGet(key: string, response: Response): Entry {
  if (response.status === 300) {
    return decodeEntry(key, response.json<wire.Siblings>());
  }
  const context = response.requiredHeader("quorate-context");
  if (response.status === 404) {
    return new Entry(key, [], context);
  }
  const meta = response
    .headersWithPrefix(META_PREFIX)
    .map(([name, bytes]) => [name, Buffer.from(bytes, "latin1").toString()] as const);
  const value = new Value({
    data: response.body,
    contentType: response.requiredHeader("content-type"),
    meta: Object.fromEntries(meta),
    dot: decodeDot(response.requiredHeader("etag")),
    expires: decodeTime(response.header("quorate-expires")),
  });
  return new Entry(key, [value], context);
}

/** The ETag of a compressed response ends with `;z`, or a proxy has prefixed it with `W/`. */
function decodeDot(etag: string): string {
  return etag.slice(etag.indexOf('"') + 1, etag.endsWith(';z"') ? -3 : -1);
}

/** Decodes a batch result, a range item, a watch event or the siblings of a get. */
export function decodeEntry(
  key: string,
  document: Omit<wire.BatchResult, "status">,
  isWritten = false,
): Entry {
  const token = document.fencing_token;
  return new Entry(key, document.siblings?.map(decodeSibling), document.context, {
    crdt: decodeCrdtContent(document.type, document.value),
    expires: decodeTime(document.expires),
    fencingToken: token === undefined ? undefined : BigInt(token),
    isWritten,
  });
}

function decodeSibling(sibling: wire.Sibling): Value {
  const { value, value_base64: base64 = "" } = sibling;
  return new Value({
    data: value === undefined ? Buffer.from(base64, "base64") : Buffer.from(value),
    contentType: sibling.content_type ?? "application/octet-stream",
    meta: sibling.meta,
    dot: sibling.dot,
    expires: decodeTime(sibling.expires),
  });
}

/** Decodes the CRDT value in a response, if it has one. It must be of `kind`, if given. */
export function decodeCrdt(response: Response, kind?: CrdtKind): CrdtValue | undefined {
  if (response.status !== 200) {
    return undefined;
  }
  const { type, value, context, expires } = response.json<wire.Bodies["TypedValue"]>();
  if (kind !== undefined && type !== kind) {
    throw new TypeError(`wrong bucket kind: the key is in a ${type} bucket, not a ${kind} bucket`);
  }
  return { value: decodeCrdtContent(type, value), context, expires: decodeTime(expires) };
}

/** Converts the counters beyond 64 bits, which arrive as strings. `type` may be a field's name. */
function decodeCrdtContent(type: string | undefined, content: unknown): unknown {
  if (type?.endsWith("counter") && typeof content === "string") {
    return parseInteger(content);
  }
  if (type?.endsWith("map") && content) {
    const fields = Object.entries(content);
    return Object.fromEntries(fields.map(([name, part]) => [name, decodeCrdtContent(name, part)]));
  }
  return content;
}

/** Only the writes of linearizable buckets have a fencing token. */
export function decodeWrite(response: Response): WriteResult {
  const token = response.header("quorate-fencing-token");
  return { fencingToken: token === undefined ? undefined : BigInt(token) };
}

function decodeTime(text: string | undefined): Date | undefined {
  return text ? new Date(text) : undefined;
}

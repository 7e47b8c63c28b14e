// Reads, follows and writes one key.

import {
  type Bucket,
  type Explanation,
  type Kind,
  Problem,
  type ProblemBody,
  get,
  paths,
  readText,
  send,
} from "./api";
import { inheritedTtl } from "./expiry";
import { encode } from "./text";
import { watch } from "./watch";

/** What a put stores, apart from the TTL. */
export interface Content {
  /** The content type, or an empty string if there is none. */
  type: string;
  data: Uint8Array<ArrayBuffer>;
  meta: Record<string, string>;
}

/** A stored value. */
export interface Value extends Content {
  /** Identifies the write that created the value. A TTL update does not change it. */
  dot: string;
  expires: string | undefined;
}

/** A value to store in place of the ones that the user has seen. */
export interface Edit {
  content: Content;
  /** The values that the content is derived from. Empty for a new key. */
  sources: Value[];
  /** The TTL that the user entered, if any. */
  ttl?: string;
}

/** What a key has: plain values, or a counter, set or map, or nothing. */
export interface Found {
  kind: Kind;
  values: Value[];
  typed?: unknown;
  /** When a counter, set, map or Redis value expires. */
  expires: string | undefined;
  /** Covers exactly these values. */
  context: string;
}

export const isTyped = (kind: Kind) => kind !== "multi-value" && kind !== "lww";

/** A browser removes `.` and `..` from a path, even if they are percent-encoded. */
const isDotSegment = (key: string) => key === "." || key === "..";

interface Sibling {
  dot: string;
  /** The value if it is text. All others are in base64. */
  value?: string;
  value_base64?: string;
  content_type?: string | null;
  meta?: Record<string, string>;
  expires?: string;
}

interface Result {
  /** Only an event of a watch has it. */
  key?: string;
  type?: Kind;
  context?: string;
  siblings?: Sibling[];
  /** A counter, set or map. */
  value?: unknown;
  expires?: string;
  explain?: Explanation;
  error?: ProblemBody;
}

/** Keeps the digits of numbers that JavaScript would round. `JSON.stringify` writes them again. */
function exact(_: string, value: unknown, context?: { source?: string }): unknown {
  const source = context?.source;
  return typeof value === "number" && source && String(value) !== source
    ? JSON.rawJSON(source)
    : value;
}

/** A batch with one operation. Unlike an address, it can name every key, and has all metadata. */
async function batch(operation: object, query = ""): Promise<Result> {
  const response = await send(`/v1/batch${query}`, {
    method: "POST",
    headers: { "content-type": "application/json" },
    body: JSON.stringify({ ops: [operation] }),
  });
  const { results } = JSON.parse(await readText(response), exact) as { results: [Result] };
  return results[0];
}

function check({ error }: Result) {
  if (error) throw new Problem(error);
}

/** Returns a bucket's kind. For a missing bucket, this is the kind that a first write gives it. */
export async function kindOf(bucket: string): Promise<Kind> {
  try {
    return (await get<Bucket>(paths.bucket(bucket))).kind;
  } catch (error) {
    if (error instanceof Problem && error.body.type.endsWith(":bucket-not-found")) {
      return "multi-value";
    }
    throw error;
  }
}

export async function read(bucket: string, key: string): Promise<Found> {
  const kind = await kindOf(bucket);
  const result = await batch({ op: "get", bucket, key });
  if (!result.error?.type.endsWith(":key-not-found")) check(result);
  return foundIn(kind, result);
}

function foundIn(kind: Kind, result: Result): Found {
  const values = (result.siblings ?? []).map((sibling) => ({
    type: sibling.content_type ?? "",
    data:
      sibling.value === undefined ? fromBase64(sibling.value_base64 ?? "") : encode(sibling.value),
    meta: sibling.meta ?? {},
    dot: sibling.dot,
    expires: sibling.expires,
  }));
  return {
    kind,
    values,
    typed: result.value,
    expires: result.expires,
    context: result.context ?? "none",
  };
}

/** Reports what a key has, now and after each change. Returns the function that ends this. */
export function follow(
  bucket: string,
  key: string,
  kind: Kind,
  show: (found: Found) => void,
  fail: (error: unknown) => void,
) {
  const stop = new AbortController();
  // A key that no path can name is followed as a prefix.
  const isPrefix = isDotSegment(key);
  let found = foundIn(kind, {});
  const onEvent = (name: string, data: string) => {
    const result = JSON.parse(data, exact) as Result;
    // The bucket may have been created since the key was opened.
    if (result.key === key) found = foundIn(result.type ?? kind, result);
    if (result.key === key || name === "ready") show(found);
  };
  const onError = (error: unknown) => {
    // The watch of a prefix does not name a key that was deleted before it began.
    found = foundIn(kind, {});
    fail(error);
  };
  const path = isPrefix ? `${paths.keys(bucket)}?prefix=${key}` : paths.key(bucket, key);
  void watch(path, stop.signal, onEvent, onError);
  return () => stop.abort();
}

const fromBase64 = (text: string) => Uint8Array.from(atob(text), (letter) => letter.charCodeAt(0));

export function toBase64(data: Uint8Array): string {
  let text = "";
  // A call takes a limited number of arguments.
  for (let at = 0; at < data.length; at += 8192)
    text += String.fromCharCode(...data.subarray(at, at + 8192));
  return btoa(text);
}

/**
 * A larger value is sent as a plain request body if possible. The size limit of a value also
 * applies to a whole batch, in which base64 adds a third.
 */
const BATCH_VALUE_BYTES_MAX = 1024 * 1024;

/** Whether HTTP headers can carry the content type and the metadata without changing them. */
function fitsInHeaders({ type, meta }: Content): boolean {
  const isName = (name: string) => /^[a-z\d_-]+$/.test(name);
  const isValue = (text: string) => /^[ -~]*$/.test(text) && text === text.trim();
  return Object.keys(meta).every(isName) && [type, ...Object.values(meta)].every(isValue);
}

/**
 * Replaces the values in `seen`. Without a TTL in the edit, the key keeps its current expiry time,
 * and a new key gets the default of its bucket.
 */
export async function put(bucket: string, key: string, seen: Found, edit: Edit) {
  let expiry: Record<string, string> = {};
  if (edit.ttl) {
    expiry = { ttl: edit.ttl };
  } else if (edit.sources.length > 0) {
    const current = await read(bucket, key);
    expiry = inheritedTtl(edit.sources, seen.values, current.values);
  }
  const { type, meta, data } = edit.content;
  if (data.length > BATCH_VALUE_BYTES_MAX && !isDotSegment(key) && fitsInHeaders(edit.content)) {
    const headers = new Headers({ "quorate-context": seen.context });
    if (type) headers.set("content-type", type);
    for (const [name, value] of Object.entries(meta)) headers.set(`quorate-meta-${name}`, value);
    const path = `${paths.key(bucket, key)}?${new URLSearchParams(expiry)}`;
    await send(path, { method: "PUT", headers, body: data });
    return;
  }
  const result = await batch({
    op: "put",
    bucket,
    key,
    context: seen.context,
    ...(type && { content_type: type }),
    meta,
    value_base64: toBase64(data),
    ...expiry,
  });
  check(result);
}

/** Changes a counter, set or map. */
export async function change(bucket: string, key: string, operation: object) {
  check(await batch({ op: "change", bucket, key, ...operation }));
}

/** Whether `runRedis` can address a key. A batch cannot contain Redis commands. */
export const canRunRedis = (key: string) => !isDotSegment(key);

/** Runs a Redis command, given without its key. Fails rather than recreate an expired key. */
export async function runRedis(bucket: string, key: string, command: string[]) {
  await send(paths.crdt(bucket, key), {
    method: "POST",
    headers: { "content-type": "application/json", "if-match": "*" },
    body: JSON.stringify({ redis: command }),
  });
}

/** Whether `setTtl` can address a key. A batch has no operation that sets only the TTL. */
export const canSetTtl = (key: string) => !isDotSegment(key);

/** Changes only the expiry time, in any kind of bucket. */
export async function setTtl(bucket: string, key: string, ttl: string) {
  await send(`${paths.ttl(bucket, key)}?${new URLSearchParams({ ttl })}`, { method: "PUT" });
}

export async function remove(bucket: string, key: string, { context }: Found) {
  check(await batch({ op: "delete", bucket, key, context }));
}

/** Asks all replicas for a key. Returns what each of them responded. */
export async function askAll(
  bucket: string,
  key: string,
  r = "all",
): Promise<Explanation | undefined> {
  const query = `?explain=true&r=${r}&sloppy=false&timeout=2s`;
  const { error, explain } = await batch({ op: "get", bucket, key }, query);
  // The coordinator rejects r=all if it cannot reach a replica. Ask the reachable ones instead.
  if (r === "all" && error?.responded) return askAll(bucket, key, String(error.responded));
  if (error && !explain) throw new Problem(error);
  return explain;
}

// Batches: many operations in one request.

import { isUtf8 } from "node:buffer";
import { BatchError, problemError, type ProblemError } from "./errors.ts";
import { type Integer, stringifyRequest } from "./json.ts";
import { snakeCase } from "./names.ts";
import * as rules from "./options.ts";
import type { Bounds, Conditions, OpIdOptions, TtlOptions, ValueOptions } from "./options.ts";
import { checkConditions, JSON_HEADERS, rejectSession, type Scope } from "./routes.ts";
import { encodeQuery } from "./transport/request.ts";
import { KEY_NOT_FOUND } from "./transport/response.ts";
import { decodeEntry, encode, encodeJson, type Entry } from "./values.ts";
import type * as wire from "./wire.ts";

/** One operation in a batch. See `docs/using/buckets.md`. */
export interface BatchOperation extends Conditions, TtlOptions, ValueOptions, OpIdOptions, Bounds {
  op: wire.BatchOperation["op"];
  bucket: string;
  key: string;
  /** For `put`: a string or bytes. */
  value?: string | Uint8Array;
  /** For `put`, instead of `value`: any JSON-serializable value. */
  json?: unknown;
  /** For `change`: the number to add to a counter. */
  increment?: Integer;
  /** For `change`: the elements to add to a set. */
  add?: readonly string[];
  /** For `change`: the elements of a set, or the fields of a map, to remove. */
  remove?: readonly string[];
  /** For `change`: the updates of a map's fields. */
  update?: Readonly<Record<string, unknown>>;
}

export interface BatchOptions extends rules.WriteOptions {
  /** Whether all operations succeed or fail together. */
  atomic?: boolean;
}

/** `encode` and `encodeJson` check these values. */
const ANY = { expected: "any value", accepts: () => true };

const OPERATION: rules.Rules<BatchOperation> = {
  ...rules.CONDITIONS,
  ...rules.TTL,
  ...rules.VALUE,
  ...rules.OP_ID,
  ...rules.BOUNDS,
  op: rules.STRING,
  bucket: rules.STRING,
  key: rules.STRING,
  value: ANY,
  json: ANY,
  increment: rules.INTEGER,
  add: rules.ARRAY,
  remove: rules.ARRAY,
  update: rules.RECORD,
};

const BATCH: rules.Rules<BatchOptions> = { ...rules.WRITE, atomic: rules.BOOLEAN };

export async function sendBatch(
  scope: Scope,
  operations: Iterable<BatchOperation>,
  options: BatchOptions,
): Promise<Entry[]> {
  rules.checkOptions(options, BATCH);
  rejectSession(scope, "batches");
  const { atomic = false, timeout, signal, ...parameters } = options;
  const ops = Array.from(operations, encodeOperation);
  const response = await scope.sender.send({
    method: "POST",
    route: "batch",
    path: "/v1/batch",
    query: encodeQuery(parameters),
    headers: JSON_HEADERS,
    body: stringifyRequest({ ops, atomic } satisfies wire.Batch),
    timeout,
    signal,
    isWrite: ops.some(({ op }) => op !== "get"),
  });
  const documents = response.json<wire.BatchResults>().results;
  const results: Entry[] = [];
  const errors = new Map<number, ProblemError>();
  let mayHaveWritten = false;
  for (const [index, { op, key }] of ops.entries()) {
    const document = documents[index];
    if (!document) {
      throw response.invalid("a result is missing");
    }
    const isWritten = (op === "put" || op === "change") && !document.error;
    results.push(decodeEntry(key, document, isWritten));
    if (document.error && document.error.type !== KEY_NOT_FOUND) {
      errors.set(index, problemError(document.error, op !== "get"));
    }
    mayHaveWritten ||= op !== "get" && (errors.get(index)?.isOutcomeUnknown ?? true);
  }
  if (errors.size > 0) {
    throw new BatchError(results, errors, mayHaveWritten);
  }
  return results;
}

function encodeOperation(operation: BatchOperation): wire.BatchOperation {
  rules.checkOptions(operation, OPERATION);
  rules.checkFields(operation.update ?? {});
  checkConditions(operation);
  const { op, bucket, key, value, json, ifAbsent, ifPresent, ...others } = operation;
  const renamed = Object.entries(others).map(([name, part]) => [snakeCase(name), part] as const);
  const document: wire.BatchOperation = { op, bucket, key, ...Object.fromEntries(renamed) };
  if ("value" in operation && "json" in operation) {
    throw new TypeError("value and json are mutually exclusive");
  }
  if ("value" in operation || "json" in operation) {
    const { data, contentType } = "json" in operation ? encodeJson(json) : encode(value as string);
    document.content_type ??= contentType;
    if (isUtf8(data)) {
      document.value = data.toString();
    } else {
      document.value_base64 = data.toString("base64");
    }
  }
  if (ifAbsent) {
    document.if_none_match = "*";
  }
  if (ifPresent) {
    document.if_match = "*";
  }
  return document;
}

// The options of calls, and their validation. An option has its effect, or is rejected.

import type { Integer } from "./json.ts";
import type { Duration } from "./time.ts";
import type { QuorumName } from "./wire.ts";

/** A number of replicas, or a named quorum. */
export type Quorum = number | QuorumName;

/** A time to live: a duration, or `"none"`. */
export type Ttl = Duration;

/** The option that every call takes. */
export interface AbortOptions {
  /** Ends the call with an `AbortError`. */
  signal?: AbortSignal | undefined;
}

/** Options shared by all reads. The quorums and `sloppy` default to the bucket properties. */
export interface ReadOptions extends AbortOptions {
  /** The read quorum: how many replicas must respond. */
  r?: Quorum | undefined;
  /** How many of these must be primaries. */
  pr?: Quorum | undefined;
  /** Whether fallbacks may replace unreachable primaries. */
  sloppy?: boolean | undefined;
  /** The request timeout, including retries. Defaults to the client's. */
  timeout?: Duration | undefined;
}

/** Options for single-key reads. */
export interface GetOptions extends ReadOptions {
  /** Extends the TTL to at least this duration. This is a write. */
  touch?: Ttl | undefined;
}

/** Options shared by all writes. `r` and `pr` are errors unless the write reads first. */
export interface WriteOptions extends ReadOptions {
  /** The write quorum: how many replicas must acknowledge. */
  w?: Quorum | undefined;
  /** How many of these must be primaries. */
  pw?: Quorum | undefined;
  /** How many nodes must have synced the write to disk. */
  dw?: Quorum | undefined;
}

/** A causal context and conditions. `undefined` is an error, because it would remove the check. */
export interface Conditions {
  /** The context from an earlier response. The write replaces only the values that it covers. */
  context?: string;
  /** Writes only if the key has no value. */
  ifAbsent?: boolean;
  /** Writes only if the key has a value. */
  ifPresent?: boolean;
  /** Writes only if the key has exactly the value with this `dot`, or this `context` of a CRDT. */
  ifMatch?: string;
}

/** Options for writes that accept a causal context or a condition. */
export interface ConditionalOptions extends WriteOptions, Conditions {}

/** The expiry time of a write. */
export interface TtlOptions {
  /** The time to live. By default, a put takes the bucket's, and a CRDT keeps its own. */
  ttl?: Ttl | undefined;
  /** Like `ttl`, but an existing key keeps its expiry time. */
  ttlIfNew?: Ttl | undefined;
}

/** What is stored with a value. */
export interface ValueOptions {
  contentType?: string | undefined;
  /** User metadata. */
  meta?: Readonly<Record<string, string>> | undefined;
}

/** Options for puts. */
export interface PutOptions extends ConditionalOptions, TtlOptions, ValueOptions {}

/** The identity of an increment, for retries by the application. */
export interface OpIdOptions {
  /** A unique id that makes retries idempotent. */
  opId?: string;
  /** Whether this is a retry of an operation with the same `opId`. */
  retry?: boolean;
}

/** The bounds of an increment, which are mutually exclusive. */
export interface Bounds {
  /** Adds only if the result is at least this number. */
  min?: Integer;
  /** Adds only if the result is at most this number. */
  max?: Integer;
}

/** Options shared by all CRDT updates. */
export interface CrdtWriteOptions extends ConditionalOptions, TtlOptions, OpIdOptions {}

/** Options for counter increments. */
export interface IncrementOptions extends CrdtWriteOptions, Bounds {}

/** Options for set and map updates. */
export interface CrdtUpdateOptions extends CrdtWriteOptions {
  /** Whether the result has the new value. */
  returnBody?: boolean | undefined;
}

/** The check of one option. */
export interface Rule {
  /** Describes the valid values, for errors. */
  expected: string;
  accepts(value: unknown): boolean;
  /** Describes an invalid value, if its type does not explain the error. */
  describe?(value: unknown): string | undefined;
}

/** The rules for exactly the members of an options type. */
export type Rules<Options> = Record<keyof Options, Rule>;

/** Returns a rule that accepts these results of `typeof`, but never `null`. */
export function ofType(expected: string, ...types: string[]): Rule {
  return { expected, accepts: (value) => value !== null && types.includes(typeof value) };
}

/** Returns a rule for an option whose `undefined` selects the default. */
export function optional(rule: Rule): Rule {
  return { ...rule, accepts: (value) => value === undefined || rule.accepts(value) };
}

export const STRING = ofType("a string", "string");
export const BOOLEAN = ofType("a boolean", "boolean");
export const INTEGER = ofType("a number or a bigint", "number", "bigint");
export const NUMBER = ofType("a number", "number");
export const QUORUM = ofType('a number or a name such as "all"', "number", "string");
export const ARRAY: Rule = { expected: "an array", accepts: Array.isArray };

/** Nodes check the syntax of a TTL, but would read a string without a unit as seconds. */
export const DURATION: Rule = {
  expected: 'a duration such as "250ms" or "30m"',
  accepts: (value) => typeof value === "string" && /[a-z]/i.test(value),
  describe: (value) => (typeof value === "string" ? "a string without a unit" : undefined),
};

/** An object literal. The entries of a `Map`, and inherited properties, would be ignored. */
export const RECORD: Rule = { expected: "a plain object", accepts: isPlainObject };

function isPlainObject(value: unknown): boolean {
  if (typeof value !== "object" || value === null) {
    return false;
  }
  // Test runners such as Jest have their own `Object.prototype`, so it is not compared.
  const prototype: unknown = Object.getPrototypeOf(value);
  return prototype === null || Object.getPrototypeOf(prototype) === null;
}

export const ABORT: Rules<AbortOptions> = {
  signal: optional({
    expected: "an AbortSignal",
    accepts: (value) => typeof value === "object" && value !== null && "aborted" in value,
  }),
};

export const READ: Rules<ReadOptions> = {
  ...ABORT,
  r: optional(QUORUM),
  pr: optional(QUORUM),
  sloppy: optional(BOOLEAN),
  timeout: optional(DURATION),
};

export const CONDITIONS: Rules<Conditions> = {
  context: ofType("a string, such as entry.context", "string"),
  ifAbsent: BOOLEAN,
  ifPresent: BOOLEAN,
  ifMatch: ofType("a string: the dot of a value, or the context of a CRDT", "string"),
};

export const TTL: Rules<TtlOptions> = { ttl: optional(DURATION), ttlIfNew: optional(DURATION) };
export const VALUE: Rules<ValueOptions> = { contentType: optional(STRING), meta: optional(RECORD) };
export const OP_ID: Rules<OpIdOptions> = { opId: STRING, retry: BOOLEAN };
export const BOUNDS: Rules<Bounds> = { min: INTEGER, max: INTEGER };

export const GET: Rules<GetOptions> = { ...READ, touch: optional(DURATION) };
export const WRITE: Rules<WriteOptions> = {
  ...READ,
  w: optional(QUORUM),
  pw: optional(QUORUM),
  dw: optional(QUORUM),
};
export const CONDITIONAL: Rules<ConditionalOptions> = { ...WRITE, ...CONDITIONS };
export const PUT: Rules<PutOptions> = { ...CONDITIONAL, ...TTL, ...VALUE };
export const INCREMENT: Rules<IncrementOptions> = { ...CONDITIONAL, ...TTL, ...OP_ID, ...BOUNDS };
export const CRDT_UPDATE: Rules<CrdtUpdateOptions> = {
  ...CONDITIONAL,
  ...TTL,
  ...OP_ID,
  returnBody: optional(BOOLEAN),
};

/** Rejects options that are unknown or have the wrong type. Nodes validate the combinations. */
export function checkOptions(options: object, rules: Record<string, Rule>): void {
  checkArgument("options", options, RECORD);
  for (const [name, value] of Object.entries(options)) {
    const rule = Object.hasOwn(rules, name) ? rules[name] : undefined;
    if (!rule) {
      const valid = Object.keys(rules).toSorted().join(", ");
      throw new TypeError(`unsupported option '${name}'; valid options: ${valid}`);
    }
    checkArgument(name, value, rule);
  }
}

/** Rejects an argument of the wrong type. The error omits the value, which may be a secret. */
export function checkArgument(name: string, value: unknown, rule: Rule): void {
  if (!rule.accepts(value)) {
    const actual = rule.describe?.(value) ?? typeName(value);
    throw new TypeError(`${name} must be ${rule.expected}, not ${actual}`);
  }
}

/** Rejects `undefined` in a map update. JSON would drop it, even if it is a counter's bound. */
export function checkFields(fields: object): void {
  for (const [name, part] of Object.entries(fields) as [string, unknown][]) {
    if (part === undefined) {
      throw new TypeError(`${name} must not be undefined; omit it`);
    }
    if (typeof part === "object" && part !== null) {
      checkFields(part);
    }
  }
}

export function typeName(value: unknown): string {
  if (value === null) {
    return "null";
  }
  return typeof value === "object" ? (value.constructor?.name ?? "object") : typeof value;
}

/** Returns the options for a read that is part of a larger call. */
export function readOptions(
  { r, pr, sloppy, signal }: ReadOptions,
  timeout: Duration,
): ReadOptions {
  return { r, pr, sloppy, signal, timeout };
}

// Handles to counters, sets and maps, and to the fields of maps.

import { AbortError, NoResponseError } from "./errors.ts";
import { type Integer, stringifyRequest } from "./json.ts";
import * as rules from "./options.ts";
import type { CrdtUpdateOptions, GetOptions, IncrementOptions } from "./options.ts";
import { type BucketRoutes, JSON_HEADERS } from "./routes.ts";
import { timeUntil } from "./time.ts";
import type { OperationAttempt } from "./transport/request.ts";
import {
  type CrdtKind,
  type CrdtValue,
  decodeCrdt,
  decodeWrite,
  type WriteResult,
} from "./values.ts";

/** The result of a set or map update. It has the new value of the whole key with `returnBody`. */
export type UpdateResult = WriteResult & Partial<CrdtValue>;

/** The result of an increment. */
export interface IncrementResult extends WriteResult {
  /** The new value. It may not include concurrent increments. */
  value: Integer;
}

/** An operation in its wire format. A register takes a string, and a flag a boolean. */
type Operation = Readonly<Record<string, unknown>> | string | boolean;

export async function readCrdt(
  routes: BucketRoutes,
  key: string,
  options: GetOptions,
  kind?: CrdtKind,
): Promise<CrdtValue | undefined> {
  rules.checkOptions(options, rules.GET);
  return decodeCrdt(await routes.sendToKey("GET", "crdt", key, options), kind);
}

/** Where a CRDT is stored: in a whole key, or in a map field. */
export class Location {
  readonly routes: BucketRoutes;
  readonly #key: string;
  /** The kind of the whole key. */
  readonly #kind: CrdtKind;
  /** The fields that lead to the value, from the outermost map. */
  readonly #fields: readonly string[];

  constructor(routes: BucketRoutes, key: string, kind: CrdtKind, fields: readonly string[] = []) {
    this.routes = routes;
    this.#key = key;
    this.#kind = kind;
    this.#fields = fields;
  }

  field(name: string, type: string): Location {
    rules.checkArgument("field name", name, rules.STRING);
    return new Location(this.routes, this.#key, this.#kind, [...this.#fields, `${name}_${type}`]);
  }

  /** Returns the value, or `undefined` if it is absent. */
  async read(options: GetOptions): Promise<unknown> {
    const crdt = await readCrdt(this.routes, this.#key, options, this.#kind);
    return this.select(crdt?.value);
  }

  /** Extracts this location's field from the value of the whole key. */
  select(whole: unknown): unknown {
    let value = whole;
    for (const field of this.#fields) {
      value = (value as Record<string, unknown> | undefined)?.[field];
    }
    return value;
  }

  async change(operation: Operation, options: CrdtUpdateOptions): Promise<UpdateResult> {
    rules.checkOptions(options, rules.CRDT_UPDATE);
    const { context, opId, retry, ...parameters } = options;
    if (retry && opId === undefined) {
      throw new TypeError("retry requires the opId of the first attempt");
    }
    let nested = operation;
    for (const field of this.#fields.toReversed()) {
      nested = { update: { [field]: nested } };
    }
    const needsOpId = opId === undefined && hasIncrement(nested);
    const hasCondition = options.ifAbsent || options.ifPresent || options.ifMatch !== undefined;
    const canUndoLaterWrite = hasCondition || options.ttl !== undefined || !onlyIncrements(nested);
    const document = { ...(nested as object), context };
    const response = await this.routes.sendToKey("POST", "crdt", this.#key, parameters, {
      headers: JSON_HEADERS,
      body: (attempt: OperationAttempt) =>
        stringifyRequest({
          ...document,
          op_id: opId ?? attempt.opId,
          retry: attempt.isRetry || retry,
        }),
      needsOpId,
      isIdempotent: (needsOpId || opId !== undefined) && !canUndoLaterWrite,
    });
    return { ...decodeWrite(response), ...decodeCrdt(response) };
  }

  async delete(options: CrdtUpdateOptions): Promise<WriteResult> {
    const field = this.#fields.at(-1);
    if (field !== undefined) {
      const parent = new Location(this.routes, this.#key, this.#kind, this.#fields.slice(0, -1));
      return await parent.change({ remove: [field] }, options);
    }
    rules.checkOptions(options, rules.CONDITIONAL);
    return decodeWrite(await this.routes.sendToKey("DELETE", "crdt", this.#key, options));
  }
}

/** A handle to a CRDT: a whole key or a map field. */
export abstract class CrdtHandle {
  protected readonly location: Location;

  constructor(location: Location) {
    this.location = location;
  }

  /** Removes the state covered by `context`, or by default the state that a read returns. */
  async delete(options: rules.ConditionalOptions = {}): Promise<WriteResult> {
    return await this.location.delete(options);
  }
}

/** A counter CRDT. Concurrent increments are all counted. */
export class Counter extends CrdtHandle {
  /** Reads the counter. Returns 0 if it does not exist. */
  async get(options: GetOptions = {}): Promise<Integer> {
    return ((await this.location.read(options)) ?? 0) as Integer;
  }

  /**
   * Adds `by`, which may be negative, and returns the new value.
   *
   * If that would fall below `min` or exceed `max`, the write is not applied and throws a
   * `ConditionError`. For example, `add(-1, { min: 0 })` reserves an item in stock.
   *
   * After an unknown outcome, the client retries increments without a `ttl` or a condition, and
   * they count once. To retry a failed call yourself, pass a unique `opId`, and repeat the call
   * with the same `opId` and `retry: true`: within a day, or a minute if the id is a UUIDv7.
   */
  async add(by: Integer, options: IncrementOptions = {}): Promise<IncrementResult> {
    rules.checkArgument("increment", by, rules.INTEGER);
    rules.checkOptions(options, rules.INCREMENT);
    const deadlineMs = this.location.routes.scope.sender.deadlineMs(options.timeout);
    const { min, max, ...others } = options;
    const operation = { increment: by, min, max };
    const result = await this.location.change(operation, { ...others, returnBody: true });
    // The response omits the value after a concurrent delete, or under memory pressure.
    const value =
      result.context === undefined
        ? await this.#getAfterIncrement(rules.readOptions(options, timeUntil(deadlineMs)))
        : ((this.location.select(result.value) ?? 0) as Integer);
    return { value, fencingToken: result.fencingToken };
  }

  /** Increments by 1. See `add`. */
  async incr(options: IncrementOptions = {}): Promise<IncrementResult> {
    return await this.add(1, options);
  }

  /** Decrements by 1. See `add`. */
  async decr(options: IncrementOptions = {}): Promise<IncrementResult> {
    return await this.add(-1, options);
  }

  /** An error of this read must not say that the increment was not applied. */
  async #getAfterIncrement(options: GetOptions): Promise<Integer> {
    try {
      return await this.get(options);
    } catch (cause) {
      if (cause instanceof AbortError) {
        throw new AbortError(cause.cause, true);
      }
      const message = "increment applied, but reading the new value failed";
      throw new NoResponseError(message, { cause, isOutcomeUnknown: true });
    }
  }
}

/** An add-wins set of strings. */
export class CrdtSet extends CrdtHandle {
  /** Reads the elements. */
  async get(options: GetOptions = {}): Promise<Set<string>> {
    return new Set((await this.location.read(options)) as string[] | undefined);
  }

  /** Adds one element, or several. */
  async add(
    elements: string | Iterable<string>,
    options: Omit<CrdtUpdateOptions, "context"> = {},
  ): Promise<UpdateResult> {
    rules.checkOptions(options, rules.CRDT_UPDATE);
    if ("context" in options) {
      throw new TypeError("context has no effect: this update removes nothing; omit it");
    }
    return await this.location.change({ add: toList(elements) }, options);
  }

  /** Removes one element, or several. A concurrent add wins. */
  async remove(
    elements: string | Iterable<string>,
    options: CrdtUpdateOptions = {},
  ): Promise<UpdateResult> {
    return await this.location.change({ remove: toList(elements) }, options);
  }
}

/**
 * A map CRDT whose fields are counters, sets, maps, registers and flags.
 *
 * Stored field names have a type suffix: `counter("visits")` is the field `visits_counter`. `get`,
 * `update` and `remove` use the stored names.
 */
export class CrdtMap extends CrdtHandle {
  /** Reads all fields, such as `{ name_register: "Ada", visits_counter: 2 }`. */
  async get(options: GetOptions = {}): Promise<Record<string, unknown>> {
    return ((await this.location.read(options)) ?? {}) as Record<string, unknown>;
  }

  /**
   * Updates several fields in one write.
   *
   * Example: `{ name_register: "Ada", visits_counter: { increment: 1 } }`.
   */
  async update(
    fields: Readonly<Record<string, unknown>>,
    options: CrdtUpdateOptions = {},
  ): Promise<UpdateResult> {
    rules.checkArgument("fields", fields, rules.RECORD);
    rules.checkFields(fields);
    // Each attempt encodes the fields again, and the caller may change them in the meantime.
    return await this.location.change({ update: structuredClone(fields) }, options);
  }

  /** Removes one field, such as `visits_counter`, or several. */
  async remove(
    fields: string | Iterable<string>,
    options: CrdtUpdateOptions = {},
  ): Promise<UpdateResult> {
    return await this.location.change({ remove: toList(fields) }, options);
  }

  /** Returns a handle to a counter field. */
  counter(name: string): Counter {
    return new Counter(this.location.field(name, "counter"));
  }

  /** Returns a handle to a set field. */
  set(name: string): CrdtSet {
    return new CrdtSet(this.location.field(name, "set"));
  }

  /** Returns a handle to a nested map. */
  map(name: string): CrdtMap {
    return new CrdtMap(this.location.field(name, "map"));
  }

  /** Returns a handle to a register field. */
  register(name: string): Register {
    return new Register(this.location.field(name, "register"));
  }

  /** Returns a handle to a flag field. */
  flag(name: string): Flag {
    return new Flag(this.location.field(name, "flag"));
  }
}

/** A last-writer-wins string in a map. */
export class Register extends CrdtHandle {
  /** Reads the register. Returns `undefined` if the field does not exist. */
  async get(options: GetOptions = {}): Promise<string | undefined> {
    return (await this.location.read(options)) as string | undefined;
  }

  /** Sets the register. */
  async set(text: string, options: CrdtUpdateOptions = {}): Promise<UpdateResult> {
    rules.checkArgument("text", text, rules.STRING);
    return await this.location.change(text, options);
  }
}

/** An enable-wins boolean in a map. */
export class Flag extends CrdtHandle {
  /** Whether the flag is set. */
  async get(options: GetOptions = {}): Promise<boolean> {
    return Boolean(await this.location.read(options));
  }

  /** Sets the flag, or clears it. */
  async set(isSet: boolean, options: CrdtUpdateOptions = {}): Promise<UpdateResult> {
    rules.checkArgument("isSet", isSet, rules.BOOLEAN);
    return await this.location.change(isSet, options);
  }
}

function toList(items: string | Iterable<string>): string[] {
  return typeof items === "string" ? [items] : [...items];
}

/** Whether an operation increments a counter, including nested map fields. */
function hasIncrement(operation: unknown): boolean {
  const { update, increment } = Object(operation) as { update?: object; increment?: unknown };
  return update ? Object.values(update).some(hasIncrement) : increment !== undefined;
}

/** Whether an operation consists only of increments, including nested map fields. */
function onlyIncrements(operation: unknown): boolean {
  const { update, remove } = Object(operation) as { update?: object; remove?: unknown[] };
  if (!update) {
    return hasIncrement(operation);
  }
  return !remove?.length && Object.values(update).every(onlyIncrements);
}

// Listings, counts and prefix deletes, which take one request per page.

import { AbortError } from "./errors.ts";
import * as rules from "./options.ts";
import { type BucketRoutes, rejectSession } from "./routes.ts";
import type * as wire from "./wire.ts";

/** The page size of listings. */
const PAGE_KEYS = 1000;
/** The keys that one request counts or deletes, so that it ends within the default timeout. */
const COUNT_KEYS = 10_000;
const DELETE_KEYS = 500;

/** Options for listings. `timeout` applies per page. */
export interface KeysOptions extends rules.ReadOptions {
  /** Resumes after this key, in iteration order. */
  after?: string | undefined;
  /** The maximum number of keys. */
  limit?: number | undefined;
}

export interface RangeOptions extends KeysOptions {
  /** The first key, inclusive. */
  start?: string | undefined;
  /** The last key, exclusive. */
  end?: string | undefined;
  /** Selects descending order. */
  reverse?: boolean | undefined;
}

export const KEYS: rules.Rules<KeysOptions> = {
  ...rules.READ,
  after: rules.optional(rules.STRING),
  limit: rules.optional(rules.NUMBER),
};

export const RANGE: rules.Rules<RangeOptions> = {
  ...KEYS,
  start: rules.optional(rules.STRING),
  end: rules.optional(rules.STRING),
  reverse: rules.optional(rules.BOOLEAN),
};

export async function* listPages(
  routes: BucketRoutes,
  prefix: string,
  options: RangeOptions & { values?: true },
): AsyncGenerator<wire.KeyPage, void> {
  rules.checkArgument("prefix", prefix, rules.STRING);
  rejectSession(routes.scope, "listings");
  let left = options.limit ?? Infinity;
  if (left < 0 || Math.floor(left) !== left) {
    throw new RangeError(`limit must be a non-negative integer, not ${left}`);
  }
  let after = options.after || undefined;
  while (left > 0) {
    const limit = Math.min(left, PAGE_KEYS);
    const parameters = { ...options, prefix: prefix || undefined, after, limit };
    const page = (await routes.sendToBucket("GET", "/keys", parameters)).json<wire.KeyPage>();
    yield page;
    if (page.next === null) {
      return;
    }
    left -= (page.keys ?? page.items ?? []).length;
    after = page.next;
  }
}

export async function countKeys(
  routes: BucketRoutes,
  prefix: string,
  options: rules.ReadOptions,
): Promise<number> {
  rules.checkArgument("prefix", prefix, rules.STRING);
  rules.checkOptions(options, rules.READ);
  const parameters = { ...options, prefix: prefix || undefined, limit: COUNT_KEYS };
  return await sumCounts(routes, "GET", "/count", parameters);
}

export async function deletePrefix(
  routes: BucketRoutes,
  prefix: string,
  options: rules.WriteOptions,
): Promise<number> {
  rules.checkArgument("prefix", prefix, rules.STRING);
  rules.checkOptions(options, rules.WRITE);
  if (prefix === "") {
    throw new TypeError("the prefix is empty; drop the bucket to delete all its keys");
  }
  const parameters = { ...options, prefix, confirm: routes.name, limit: DELETE_KEYS };
  return await sumCounts(routes, "POST", "/delete-prefix", parameters);
}

/** Repeats a request that returns a count and a cursor, until the keys end. */
async function sumCounts(
  routes: BucketRoutes,
  method: "GET" | "POST",
  suffix: "/count" | "/delete-prefix",
  parameters: object,
): Promise<number> {
  rejectSession(routes.scope, "listings");
  let total = 0;
  let after: string | undefined;
  do {
    try {
      const response = await routes.sendToBucket(method, suffix, { ...parameters, after });
      const page = response.json<wire.KeyCount>();
      total += page.count;
      after = page.next ?? undefined;
    } catch (error) {
      // An abort describes the whole call, whose earlier pages have been deleted.
      const hasDeleted = method === "POST" && total > 0;
      throw hasDeleted && error instanceof AbortError ? new AbortError(error.cause, true) : error;
    }
  } while (after !== undefined);
  return total;
}

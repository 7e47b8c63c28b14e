// Bucket properties.

import { isDeepStrictEqual } from "node:util";
import { BucketNotFoundError } from "./errors.ts";
import { stringifyRequest } from "./json.ts";
import { camelCased, type CamelCased, snakeCase } from "./names.ts";
import * as rules from "./options.ts";
import { type BucketRoutes, JSON_HEADERS } from "./routes.ts";
import { tryDurationMs } from "./time.ts";
import type * as wire from "./wire.ts";

/** A bucket with all its properties. See `docs/using/buckets.md`. */
export type BucketDescription = CamelCased<wire.Bucket>;

/** The properties that can be set. See `docs/using/buckets.md`. */
export type BucketProperties = Omit<CamelCased<wire.BucketProperties>, "ttl"> & { ttl?: rules.Ttl };

export interface EnsureOptions extends rules.AbortOptions {
  /**
   * Updates a bucket of generation 0 without the unreachable regions. A concurrent change there can
   * undo the update.
   */
  skipUnreachableRegions?: boolean | undefined;
}

const ENSURE: rules.Rules<BucketProperties & EnsureOptions> = {
  ...rules.ABORT,
  skipUnreachableRegions: rules.optional(rules.BOOLEAN),
  kind: rules.STRING,
  consistency: rules.STRING,
  groupBy: rules.STRING,
  keyspace: rules.STRING,
  n: rules.NUMBER,
  regions: rules.ARRAY,
  r: rules.QUORUM,
  w: rules.QUORUM,
  pr: rules.QUORUM,
  pw: rules.QUORUM,
  dw: rules.QUORUM,
  maxSiblings: rules.NUMBER,
  ttl: rules.DURATION,
  sloppy: rules.BOOLEAN,
  localConditions: rules.BOOLEAN,
  nonAtomicMulti: rules.BOOLEAN,
};

export async function readProperties(
  routes: BucketRoutes,
  options: Pick<rules.ReadOptions, "signal" | "timeout">,
): Promise<BucketDescription> {
  const response = await routes.sendToBucket("GET", "", options);
  return camelCased(response.json<wire.Bucket>());
}

export async function ensureBucket(
  routes: BucketRoutes,
  options: BucketProperties & EnsureOptions,
): Promise<void> {
  rules.checkOptions(options, ENSURE);
  const { signal, skipUnreachableRegions, ...wanted } = options;
  if (wanted.groupBy === "") {
    wanted.groupBy = "none";
  }
  wanted.regions &&= wanted.regions.toSorted();
  const properties = Object.entries(wanted);
  try {
    const current: Record<string, unknown> = await readProperties(routes, { signal });
    const hasAll = properties.every(([name, value]) => isSame(current[name] ?? "none", value));
    if (current["created"] && hasAll) {
      return;
    }
  } catch (error) {
    if (!(error instanceof BucketNotFoundError)) {
      throw error;
    }
  }
  const document = Object.fromEntries(properties.map(([name, value]) => [snakeCase(name), value]));
  await routes.sendToBucket(
    "PUT",
    "",
    { signal, skipUnreachableRegions: skipUnreachableRegions || undefined },
    { headers: JSON_HEADERS, body: stringifyRequest(document) },
  );
}

/** Compares the values of a property. A duration has several notations. */
function isSame(one: unknown, other: unknown): boolean {
  return isDeepStrictEqual(tryDurationMs(one) ?? one, tryDurationMs(other) ?? other);
}

// Chooses the TTL of an edited value. A put always replaces the expiry time, and other clients can
// change that time during an edit without changing the causal context.

import { InputError, now } from "./api";
import type { Value } from "./store";

/** The longest TTL that a node accepts. */
const TTL_SECONDS_MAX = 3650 * 86_400;

/** Returns the time at which the last of the values expires, or `undefined` if one never does. */
export function latestExpiry(values: Value[]): string | undefined {
  const expiries = values.map((value) => value.expires);
  return expiries.includes(undefined) ? undefined : expiries.sort().at(-1);
}

export const secondsUntil = (time: string) => (Date.parse(time) - now()) / 1000;

const contains = (values: Value[], { dot }: Value) => values.some((value) => value.dot === dot);

/**
 * Returns the fields of a put that keep the current expiry time of `sources`. The put replaces
 * `seen`, which includes them. `current` is the result of a read just before the put.
 */
export function inheritedTtl(
  sources: Value[],
  seen: Value[],
  current: Value[],
): { ttl: string } | { ttl_if_new: string } {
  const surviving = current.filter((value) => contains(sources, value));
  if (surviving.length > 0) {
    const ttl = remainingTtl(surviving);
    const replaced = current.filter((value) => contains(seen, value));
    // With `ttl_if_new`, the node keeps the latest expiry time of the replaced values, even if it
    // changes after our read. That would be wrong if the user discards one of those values.
    const nodeCanKeepExpiry = ttl !== "none" && replaced.length === surviving.length;
    return nodeCanKeepExpiry ? { ttl_if_new: ttl } : { ttl };
  }
  const successors = current.filter((value) => !contains(seen, value));
  if (successors.length > 0) return { ttl: remainingTtl(successors) };
  if (latestExpiry(sources) === undefined) return { ttl: "none" };
  throw new InputError("The value has expired or was deleted. Enter a TTL to store it again.");
}

function remainingTtl(values: Value[]): string {
  const expires = latestExpiry(values);
  if (expires === undefined) return "none";
  const seconds = Math.ceil(secondsUntil(expires));
  return `${Math.min(Math.max(1, seconds), TTL_SECONDS_MAX)}s`;
}

// Durations and backoff.

import { setTimeout } from "node:timers/promises";

/**
 * A duration with its unit, such as `"250ms"`, `"15s"`, `"30m"`, `"1h30m"` or `"7d"`.
 *
 * A bare number is an error, because it means milliseconds in JavaScript but seconds in Quorate.
 */
export type Duration = string;

const UNITS_MS = { ms: 1, s: 1000, m: 60_000, h: 3_600_000, d: 86_400_000 };
const PART = /(\d+(?:\.\d+)?)(ms|s|m|h|d)/g;
const DURATION = new RegExp(`^(?:${PART.source})+$`);

/** Returns the milliseconds of a duration, or `undefined` for any other value. */
export function tryDurationMs(text: unknown): number | undefined {
  if (typeof text !== "string" || !DURATION.test(text)) {
    return undefined;
  }
  let totalMs = 0;
  for (const [, count, unit] of text.matchAll(PART)) {
    totalMs += Number(count) * UNITS_MS[unit as keyof typeof UNITS_MS];
  }
  return totalMs;
}

/** Returns the milliseconds of the option `name`. */
export function durationMs(name: string, text: Duration): number {
  const ms = tryDurationMs(text);
  if (ms === undefined) {
    throw new TypeError(`${name} must be a duration such as "250ms" or "5s", not "${text}"`);
  }
  return ms;
}

export function formatDuration(ms: number): Duration {
  return `${Math.ceil(ms)}ms`;
}

/** Returns the time until a deadline of `performance.now()`. Requests need a positive timeout. */
export function timeUntil(deadlineMs: number): Duration {
  return formatDuration(Math.max(deadlineMs - performance.now(), 1));
}

/** Waits for a while, or until the signal is aborted. It never throws. */
export async function sleep(ms: number, signal: AbortSignal | undefined): Promise<void> {
  await setTimeout(ms, undefined, { signal }).catch(() => {});
}

/** Returns the delay before a retry, counted from 0: exponential backoff with full jitter. */
export function backoffMs(retry: number, initialMs: number, maxMs: number): number {
  return Math.random() * Math.min(initialMs * 2 ** retry, maxMs);
}

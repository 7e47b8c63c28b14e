// What the editors of counters, sets and maps have in common.

import { InputError } from "../api";

/**
 * Sends an operation, and returns whether it succeeded. An operation that `removes` items carries
 * the causal context, so that it removes only what the user has seen.
 */
export type Apply = (operation: object, removes?: boolean) => Promise<boolean>;

export interface Controls {
  /** `undefined` if the user may not write. */
  apply: Apply | undefined;
  /** The path of a map field, which tells its controls from those of other fields. */
  path?: string;
}

/** Returns the accessible name of a control. */
export const labelFor = (label: string, path: string | undefined) =>
  path === undefined ? label : `${label} (${path})`;

/**
 * Returns an increment with all digits of the amount.
 *
 * @throws {InputError} if the amount is not an integer.
 */
export function increment(amount: string): object {
  const text = amount.trim();
  if (!/^[-+]?\d+$/.test(text))
    throw new InputError(`Invalid amount “${text}”: expected an integer.`);
  return { increment: JSON.rawJSON(BigInt(text).toString()) };
}

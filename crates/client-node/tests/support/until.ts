import assert from "node:assert/strict";
import { setTimeout } from "node:timers/promises";

/** The bound of each wait and request. Most of it is a margin for busy machines. */
export const WAIT_MAX_MS = 120_000;
export const WAIT_MAX = `${WAIT_MAX_MS}ms`;

/** Polls until the condition holds. */
export async function until(
  description: string,
  condition: () => boolean | Promise<boolean>,
): Promise<void> {
  const deadlineMs = performance.now() + WAIT_MAX_MS;
  while (!(await condition())) {
    assert.ok(performance.now() < deadlineMs, `timed out waiting until ${description}`);
    await setTimeout(10);
  }
}

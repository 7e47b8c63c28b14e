// Finds out what the user may do. The HTTP API does not describe a token's roles, so the console
// sends requests that need a role and change nothing.

import { Problem, isDenied, paths, send } from "./api";
import { useLoaded } from "./polling";

/** Any rejection other than a denial counts as allowed. The node still checks each real request. */
async function isAllowed(request: Promise<Response>): Promise<boolean> {
  try {
    await request;
    return true;
  } catch (error) {
    if (error instanceof Problem) return !isDenied(error);
    throw error;
  }
}

/** Whether this address serves keys, which the one for administrators does not. */
export function useServesKeys(): boolean | undefined {
  const headers = { "content-type": "application/json" };
  const body = JSON.stringify({ ops: [] });
  const check = (signal: AbortSignal) =>
    isAllowed(send("/v1/batch", { method: "POST", headers, body, signal }));
  return useLoaded(check, []).data;
}

/** Whether the user may write to a bucket. `undefined` until the node has responded. */
export function useCanWrite(bucket: string): boolean | undefined {
  const check = (signal: AbortSignal) => {
    // A read with a reservation needs the `write` role. It would delay conditional writes to its
    // key, so it uses a key that no other client has.
    const [random] = crypto.getRandomValues(new Uint32Array(1));
    const path = paths.key(bucket, `console-permission-check-${random}`);
    return isAllowed(send(`${path}?reservation=1&timeout=1s`, { signal }));
  };
  return useLoaded(check, [bucket]).data;
}

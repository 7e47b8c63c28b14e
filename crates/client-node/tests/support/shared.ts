// A client of the cluster that most tests share.

import { Client } from "../../src/index.ts";
import { WAIT_MAX } from "./until.ts";

// Without the setup, a client would find the user's own cluster.
if (!process.env["QUORATE_TEST_URL"]) {
  throw new Error("the shared cluster does not run; use `npm test -- FILE`");
}

export const url = process.env["QUORATE_TEST_URL"];
export const client = new Client({ urls: [url], timeout: WAIT_MAX });

/** Returns a key that no other test uses. */
export function newKey(): string {
  return crypto.randomUUID();
}

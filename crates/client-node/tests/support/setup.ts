// Runs the cluster that most tests share. `npm test` passes this file as --test-global-setup.

import { type DevCluster, startDev } from "./dev.ts";

let dev: DevCluster | undefined;

export async function globalSetup(): Promise<void> {
  dev = await startDev();
  process.env["XDG_STATE_HOME"] = dev.stateHome;
  process.env["QUORATE_TEST_URL"] = dev.nodes[0]?.url;
  delete process.env["QUORATE_CONFIG"];
}

export async function globalTeardown(): Promise<void> {
  await dev?.[Symbol.asyncDispose]();
}

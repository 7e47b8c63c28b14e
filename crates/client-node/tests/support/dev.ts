// Starts `quorate dev`.

import { spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempDisposable } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { until } from "./until.ts";

/** Nodes and commands read variables with this prefix as settings. */
export const CLEAN_ENV = Object.fromEntries(
  Object.entries(process.env).filter(([name]) => !name.startsWith("QUORATE_")),
);

export function binary(): string {
  const path = process.env["QUORATE_BINARY"];
  if (!path) {
    throw new Error("QUORATE_BINARY is not set; set it to the absolute path of quorate");
  }
  return path;
}

export interface DevCluster extends AsyncDisposable {
  nodes: { url: string; redis: string }[];
  /** The `XDG_STATE_HOME` in which clients find this cluster. */
  stateHome: string;
}

/** Starts three nodes on free ports, and waits until they are ready. */
export async function startDev(path = binary()): Promise<DevCluster> {
  await using stack = new AsyncDisposableStack();
  const stateHome = stack.use(await mkdtempDisposable(join(tmpdir(), "quorate-dev-"))).path;
  const dev = spawn(path, ["dev", "--http-port", "0", "--redis-port", "0", "-o", "json"], {
    // Other commands on this machine must not mistake this cluster for that of the user.
    env: { ...CLEAN_ENV, XDG_STATE_HOME: stateHome, TMPDIR: stateHome, QUORATE_LOG: "error" },
    stdio: ["ignore", "pipe", "inherit"],
  });
  await once(dev, "spawn");
  const exit = once(dev, "exit");
  stack.defer(async () => {
    dev.kill();
    await exit;
  });
  const line = await createInterface(dev.stdout)[Symbol.asyncIterator]().next();
  if (line.done) {
    throw new Error("`quorate dev` did not start");
  }
  const { nodes } = JSON.parse(line.value) as Pick<DevCluster, "nodes">;
  for (const { url } of nodes) {
    await until(`${url} is ready`, () => isReady(url));
  }
  const cleanup = stack.move();
  return { nodes, stateHome, [Symbol.asyncDispose]: () => cleanup.disposeAsync() };
}

export async function isReady(url: string): Promise<boolean> {
  const response = await fetch(`${url}/readyz`).catch(() => undefined);
  await response?.text();
  return response?.ok ?? false;
}

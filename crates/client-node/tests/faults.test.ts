// Increments, a lock and watches, while each node in turn is killed, paused and restarted.
//
// QUORATE_TEST_INCREMENTS sets the number of increments. The faults follow their progress, so they
// always find requests in flight, however fast the machine is.

import assert from "node:assert/strict";
import { test } from "node:test";
import { type Bucket, Client, type Lock, LockLostError } from "../src/index.ts";
import { isReady } from "./support/dev.ts";
import { createCluster, type NodeProcess } from "./support/processes.ts";
import { until } from "./support/until.ts";

const INCREMENTS = Number(process.env["QUORATE_TEST_INCREMENTS"] ?? 540);
const CLIENTS = 4;
const IN_FLIGHT = 12;
/** An increment can be retried for a minute. */
const TIMEOUT = "50s";

interface Fault {
  begin(node: NodeProcess): unknown;
  end(node: NodeProcess): void;
}

const FAULTS: Fault[] = [
  { begin: (node) => node.stop("SIGKILL"), end: (node) => node.start() },
  { begin: (node) => node.signal("SIGSTOP"), end: (node) => node.signal("SIGCONT") },
  { begin: (node) => node.stop("SIGTERM"), end: (node) => node.start() },
];

async function untilReady(nodes: NodeProcess[]): Promise<void> {
  for (const { port } of nodes) {
    await until(`the node at port ${port} is ready`, () => isReady(`http://127.0.0.1:${port}`));
  }
}

/** Sends `count` increments, and calls `disturb` while they are in flight. */
async function increment(clients: Client[], count: number, disturb: () => unknown): Promise<void> {
  let started = 0;
  let disturbance: unknown;
  async function work(client: Client): Promise<void> {
    while (started < count) {
      started += 1;
      if (started === Math.ceil(count / 2)) {
        disturbance = disturb();
      }
      await client.bucket("hits").counter("home").incr();
    }
  }
  const workers = Array.from({ length: IN_FLIGHT }, (_, n) => work(clients[n % CLIENTS] as Client));
  await Promise.all(workers);
  await disturbance;
}

/** Clients that take one lock in turns. */
class Contest {
  acquisitions = 0;
  #previous: Lock | undefined;

  async compete(locks: Bucket, signal: AbortSignal): Promise<void> {
    while (!signal.aborted) {
      try {
        await using lock = await locks.lock("report", { lease: "3s", signal });
        this.#check(lock);
        // The work takes a while, so that a second holder would overlap with it.
        await locks.get("work", { signal: lock.signal }).catch(() => {});
      } catch (error) {
        const isAbort = error instanceof Error && error.name === "AbortError";
        if (!isAbort && !(error instanceof LockLostError)) {
          throw error;
        }
      }
    }
  }

  #check(lock: Lock): void {
    assert.ok(!this.#previous?.isHeld(), "the lock has two holders");
    assert.ok(lock.fencingToken > (this.#previous?.fencingToken ?? 0n), "the token did not rise");
    this.#previous = lock;
    this.acquisitions += 1;
  }
}

test(`${INCREMENTS} increments, a lock and watches survive faults of each node`, async (t) => {
  await using cluster = await createCluster(3);
  for (const node of cluster.nodes) {
    node.start();
  }
  await untilReady(cluster.nodes);
  process.env["QUORATE_CONFIG"] = cluster.config;
  const clients = Array.from({ length: CLIENTS }, () => new Client({ timeout: TIMEOUT }));
  const admin = new Client({ timeout: TIMEOUT });
  const hits = await admin.bucket("hits").ensure({ kind: "counter" });
  await admin.bucket("locks").ensure({ consistency: "linearizable" });

  await using cleanup = new AsyncDisposableStack();
  const stop = new AbortController();
  const contest = new Contest();
  const watched = clients.map((): unknown => undefined);
  async function follow(client: Client, index: number): Promise<void> {
    for await (const entry of cleanup.use(client.bucket("hits").watch("home"))) {
      watched[index] = entry.json();
    }
  }
  const background = Promise.all([
    ...clients.map(follow),
    ...clients.slice(1).map((client) => contest.compete(client.bucket("locks"), stop.signal)),
  ]);
  cleanup.defer(() => stop.abort());

  async function runFaults(): Promise<void> {
    const perStep = Math.floor(INCREMENTS / (2 * FAULTS.length * cluster.nodes.length));
    let left = INCREMENTS;
    for (const fault of FAULTS) {
      for (const node of cluster.nodes) {
        await increment(clients, perStep, () => fault.begin(node));
        const { acquisitions } = contest;
        await until("the lock changes hands", () => contest.acquisitions > acquisitions);
        await increment(clients, perStep, () => fault.end(node));
        await untilReady(cluster.nodes);
        left -= 2 * perStep;
      }
    }
    await increment(clients, left, () => {});
  }
  await Promise.race([runFaults(), background]);

  // Fallbacks may still hold some increments as hints.
  const total = () => hits.counter("home").get({ r: "all", sloppy: false });
  await until("all increments are counted", async () => (await total()) >= INCREMENTS);
  await until("the watches end on the total", () => watched.every((last) => last === INCREMENTS));
  await cleanup.disposeAsync();
  await background;
  assert.equal(await total(), INCREMENTS);
  t.diagnostic(`the lock was acquired ${contest.acquisitions} times`);
});

// Locks and fencing tokens, with real nodes.

import assert from "node:assert/strict";
import { test } from "node:test";
import { Client, type Lock, LockedError, LockLostError } from "../src/index.ts";
import { binary, CLEAN_ENV } from "./support/dev.ts";
import { run } from "./support/processes.ts";
import { forward, type Received, scriptedNode, send } from "./support/scripted.ts";
import { client, newKey, url } from "./support/shared.ts";
import { until, WAIT_MAX } from "./support/until.ts";

const locks = await client.bucket("locks").ensure({ consistency: "linearizable" });
/** A lease that cannot end during a test. */
const LONG = { lease: "1h" };

function locksBehind(proxy: { url: string }): typeof locks {
  return new Client({ urls: [proxy.url], timeout: WAIT_MAX }).bucket(locks.name);
}

async function untilQueueIs(key: string, names: string): Promise<void> {
  await until(`the waiters are '${names}'`, async () => {
    const state = await locks.getJson<{ waiters: { name: string }[] }>(key);
    return state?.waiters.map(({ name }) => name).join("") === names;
  });
}

test("the fencing tokens of writes rise across deletes", async () => {
  const key = newKey();
  const first = (await locks.put(key, "a")).fencingToken ?? 0n;
  const deleted = (await locks.delete(key)).fencingToken ?? 0n;
  const [batched] = await client.batch([{ op: "put", bucket: locks.name, key, value: "b" }]);
  assert.ok(0n < first && first < deleted && deleted < (batched?.fencingToken ?? 0n));
});

test("waiters get the lock in arrival order, with rising tokens", async () => {
  const key = newKey();
  const served: [string, bigint][] = [];
  const waits: Promise<void>[] = [];
  async function wait(name: string): Promise<void> {
    await using lock = await locks.lock(key, { ...LONG, name });
    served.push([name, lock.fencingToken]);
  }
  {
    await using _lock = await locks.lock(key, LONG);
    for (const names of ["a", "ab", "abc"]) {
      waits.push(wait(names.slice(-1)));
      await untilQueueIs(key, names);
    }
    assert.equal(served.length, 0);
  }
  await Promise.all(waits);
  const byToken = served.toSorted(([, one], [, other]) => Number(one - other));
  assert.deepEqual([served, served.map(([name]) => name)], [byToken, ["a", "b", "c"]]);
  assert.equal((await locks.get(key)).exists, false);
});

test("a timeout names the holder, and leaves the queue", async () => {
  const key = newKey();
  await using _lock = await locks.lock(key, LONG);
  for (const timeout of ["0s", "300ms"]) {
    await assert.rejects(locks.lock(key, { ...LONG, timeout }), (error) => {
      return error instanceof LockedError && error.holder.endsWith(`(pid ${process.pid})`);
    });
    await untilQueueIs(key, "");
  }
});

test("an abort leaves the queue", async () => {
  const key = newKey();
  await using _lock = await locks.lock(key, LONG);
  const controller = new AbortController();
  const waiter = locks.lock(key, { ...LONG, name: "a", signal: controller.signal });
  await untilQueueIs(key, "a");
  controller.abort();
  await assert.rejects(waiter, { name: "AbortError" });
  await untilQueueIs(key, "");
});

test("an acquisition that arrives after its release is released", async () => {
  const key = newKey();
  const controller = new AbortController();
  let delayed: Received | undefined;
  let lateStatus = 0;
  await using proxy = await scriptedNode(async (request, response) => {
    if (request.method === "POST") {
      delayed = request;
      controller.abort();
      return;
    }
    const reply = await forward(url, request);
    if (delayed && lateStatus === 0) {
      lateStatus = (await forward(url, delayed)).status;
    }
    send(response, reply);
  });
  const acquisition = locksBehind(proxy).lock(key, { ...LONG, signal: controller.signal });
  await assert.rejects(acquisition, { name: "AbortError", isOutcomeUnknown: true });
  await until("the lock is granted late", () => lateStatus === 204);
  await until("it is released", async () => !(await locks.get(key)).exists);
});

test("lost responses are resolved", async () => {
  const key = newKey();
  const answered = new Set<string>();
  await using proxy = await scriptedNode(async (request, response) => {
    const reply = await forward(url, request);
    if (answered.has(request.method)) {
      send(response, reply);
    } else {
      answered.add(request.method);
      response.destroy();
    }
  });
  // The client must not wait for the lease of its own first attempt.
  await (await locksBehind(proxy).lock(key, LONG)).release();
  assert.equal((await locks.get(key)).exists, false);
});

test("the lease is renewed beside a full queue, and lost if renewals hang", async () => {
  const key = newKey();
  let isConnected = true;
  await using proxy = await scriptedNode(async (request, response) => {
    const isCutOff = request.method === "GET" || (request.method === "PUT" && !isConnected);
    if (!isCutOff) {
      send(response, await forward(url, request));
    }
  });
  const bucket = locksBehind(proxy);
  const first = await bucket.lock(key, { lease: "4s" });
  const gets = Array.from({ length: 101 }, () => bucket.get(key, { signal: first.signal }));
  const work = Promise.allSettled(gets);
  await until("a renewal is sent", () => proxy.requests.some(({ method }) => method === "PUT"));
  isConnected = false;

  await using second = await locks.lock(key, LONG);
  assert.equal(first.isHeld(), false);
  assert.ok(second.fencingToken > first.fencingToken);
  await first.lost();
  assert.ok(first.signal.reason instanceof LockLostError);
  assert.ok((await work).every(({ status }) => status === "rejected"));
  await assert.rejects(first[Symbol.asyncDispose](), LockLostError);
  assert.equal((await locks.get(key)).exists, true);
});

test("renewals extend the lease, unlike a step of the wall clock", async (t) => {
  const now = Date.now;
  let aheadMs = 0;
  let renewals = 0;
  await using proxy = await scriptedNode(async (request, response) => {
    send(response, await forward(url, request));
    renewals += request.method === "PUT" ? 1 : 0;
  });
  t.mock.method(Date, "now", () => now() + aheadMs);
  const lock = await locksBehind(proxy).lock(newKey(), LONG);
  for (let step = 1; step <= 4; step += 1) {
    aheadMs += 20 * 60_000;
    await until("the lease is renewed", () => renewals >= step);
  }
  assert.equal(lock.isHeld(), true);
  // This is what the clocks show after a system suspend.
  aheadMs += 60 * 60_000;
  await lock.lost();
  await assert.rejects(lock[Symbol.asyncDispose](), /its lease expired/);
});

test("the release reports a loss that no renewal has noticed", async () => {
  const key = newKey();
  async function hold(): Promise<void> {
    await using lock = await locks.lock(key, LONG);
    await locks.delete(key);
    assert.equal(lock.isHeld(), true);
  }
  await assert.rejects(hold(), LockLostError);
});

test("a released lock can be released and disposed again", async () => {
  await using lock: Lock = await locks.lock(newKey(), LONG);
  await assert.rejects(lock.lost({ signal: AbortSignal.abort() }), { name: "AbortError" });
  await Promise.all([lock.lost(), lock.release(), lock.release()]);
  assert.deepEqual([lock.isHeld(), lock.signal.aborted], [false, true]);
});

test("wrong buckets, values and leases are rejected", async () => {
  const key = newKey();
  await assert.rejects(client.bucket("no-locks").lock(key), { name: "BucketNotFoundError" });
  const ordinary = await client.bucket("ordinary").ensure();
  await assert.rejects(ordinary.lock(key), /linearizable/);
  await locks.put(key, "data");
  await assert.rejects(locks.lock(key), /not a lock/);
  await assert.rejects(locks.lock(key, { lease: "500ms" }), RangeError);
});

test("a lock excludes the command line", async () => {
  const key = newKey();
  await using _lock = await locks.lock(key, LONG);
  const command = ["lock", locks.name, key, "--timeout", "0", "--", "true"];
  await assert.rejects(run(binary(), command, { env: CLEAN_ENV }), { code: 4 });
});

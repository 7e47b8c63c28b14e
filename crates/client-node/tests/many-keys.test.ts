// Batches, listings and the other requests for many keys, with real nodes.

import assert from "node:assert/strict";
import { test } from "node:test";
import { BatchError, type BatchOperation, ConditionError } from "../src/index.ts";
import { client, newKey } from "./support/shared.ts";

const bucket = client.bucket("many-keys");
const orders = await client.bucket("orders").ensure({ groupBy: "/" });

test("listings, multi-gets, counts and prefix deletes span pages", async () => {
  const prefix = `${newKey()}/`;
  const keys = Array.from({ length: 1050 }, (_, n) => `${prefix}${String(n).padStart(4, "0")} +`);
  const puts = keys.map((key): BatchOperation => ({ op: "put", bucket: "orders", key, json: 1 }));
  for (let start = 0; start < puts.length; start += 350) {
    await client.batch(puts.slice(start, start + 350), { atomic: true, w: "all" });
  }
  assert.deepEqual(await Array.fromAsync(orders.keys(prefix)), keys);
  const some = orders.keys(prefix, { after: keys[9], limit: 1020 });
  assert.deepEqual(await Array.fromAsync(some), keys.slice(10, 1030));
  assert.deepEqual(await Array.fromAsync(orders.keys(prefix, { limit: 0 })), []);
  const reversed = await Array.fromAsync(orders.range(prefix, { reverse: true }), ({ key }) => key);
  assert.deepEqual(reversed, keys.toReversed());
  assert.deepEqual([...(await orders.getAll([...keys, ...keys, `${prefix}x`])).keys()], keys);
  assert.equal(await orders.count(prefix), 1050);
  assert.equal(await orders.deletePrefix(`${prefix}0`), 1000);
  assert.deepEqual(await Array.fromAsync(orders.keys(prefix)), keys.slice(1000));
});

test("a range has bounds, and resolves siblings", async () => {
  const prefix = `${newKey()}/`;
  for (const [suffix, value] of [
    ["a", 9],
    ["b", 1],
    ["b", 2],
    ["c", 5],
    ["d", 9],
  ] as const) {
    await orders.putJson(prefix + suffix, value, { context: "none" });
  }
  const entries = orders.range(prefix, { start: `${prefix}b`, end: `${prefix}d` });
  const resolve = (numbers: number[]) => numbers.reduce((sum, number) => sum + number);
  assert.deepEqual(await Array.fromAsync(entries, (entry) => entry.json({ resolve })), [3, 5]);
});

test("an abort ends a listing within a page", async () => {
  const prefix = `${newKey()}/`;
  await orders.put(`${prefix}a`, "x");
  await orders.put(`${prefix}b`, "x");
  const controller = new AbortController();
  const keys = orders.keys(prefix, { signal: controller.signal });
  await keys.next();
  controller.abort();
  await assert.rejects(keys.next(), { name: "AbortError" });
});

test("a batch has a result for each operation", async () => {
  const key = newKey();
  const { name } = bucket;
  await bucket.put(`${key}1`, "milk");
  const [put, got, absent] = await client.batch([
    { op: "put", bucket: name, key, value: new Uint8Array([255]), ttl: "1h", ifAbsent: true },
    { op: "get", bucket: name, key: `${key}1` },
    { op: "get", bucket: name, key: `${key}2` },
  ]);
  assert.deepEqual([got?.text(), absent?.exists], ["milk", false]);
  const stored = (await bucket.getAll([key])).get(key)?.one();
  assert.deepEqual([...(stored?.data ?? [])], [255]);
  assert.ok(stored?.expires);
  await bucket.putJson(key, 2, { context: put?.context ?? "" });
  assert.equal(await bucket.getJson(key), 2);
});

test("a key exists after a put or a change in a batch", async () => {
  const counters = await client.bucket("counters").ensure({ kind: "counter" });
  const results = await client.batch([
    { op: "put", bucket: bucket.name, key: newKey(), value: "x" },
    { op: "change", bucket: counters.name, key: newKey(), increment: 1 },
    { op: "delete", bucket: bucket.name, key: newKey() },
  ]);
  assert.deepEqual(
    results.map(({ exists }) => exists),
    [true, true, false],
  );
});

test("a batch reports the operations that failed", async () => {
  const key = newKey();
  const failing: BatchOperation = { op: "put", bucket: bucket.name, key, json: 1, ifPresent: true };
  await assert.rejects(client.batch([failing]), { name: "BatchError", isOutcomeUnknown: false });
  const both = client.batch([{ op: "put", bucket: bucket.name, key: `${key}1`, json: 1 }, failing]);
  await assert.rejects(both, (error) => {
    assert.ok(error instanceof BatchError);
    assert.deepEqual([...error.errors.keys()], [1]);
    assert.ok(error.errors.get(1) instanceof ConditionError);
    assert.notEqual(error.results[0]?.context, "none");
    assert.equal(error.results[1]?.exists, false);
    // The batch has changed something.
    return error.isOutcomeUnknown && !error.isRetryable;
  });
});

test("an atomic batch spans buckets, and fails like a single write", async () => {
  const stock = await client.bucket("stock").ensure({ kind: "counter", groupBy: "/" });
  const shop = newKey();
  await stock.counter(`${shop}/tea`).incr();
  const order = (id: number): BatchOperation[] => [
    { op: "put", bucket: orders.name, key: `${shop}/${id}`, value: "tea" },
    { op: "change", bucket: stock.name, key: `${shop}/tea`, increment: -1, min: 0 },
  ];
  await client.batch(order(1), { atomic: true });
  await assert.rejects(client.batch(order(2), { atomic: true }), ConditionError);
  assert.deepEqual(await Array.fromAsync(orders.keys(`${shop}/`)), [`${shop}/1`]);
});

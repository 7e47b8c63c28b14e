// Gets and puts, with real nodes.

import assert from "node:assert/strict";
import { test } from "node:test";
import { ConditionError, ProblemError, Session, SiblingsError } from "../src/index.ts";
import { client, newKey } from "./support/shared.ts";

const bucket = client.bucket("values");

test("each kind of value is returned as it was put", async () => {
  const key = newKey();
  await bucket.put(key, "\uFEFFmilk and ümlauts", { meta: { Author: "Zoë 🙂" }, w: "all" });
  const text = (await bucket.get(key, { r: 2 })).one();
  assert.equal(text?.text(), "\uFEFFmilk and ümlauts");
  assert.equal(text.contentType, "text/plain; charset=utf-8");
  assert.deepEqual(text.meta, { author: "Zoë 🙂" });

  await bucket.put(key, new Uint8Array([1, 0, 255, 1]).subarray(1, 3), {
    contentType: "image/png",
  });
  const bytes = (await bucket.get(key)).one();
  assert.deepEqual([...(bytes?.data ?? [])], [0, 255]);
  assert.equal(bytes?.contentType, "image/png");
  assert.throws(() => bytes?.text(), /not UTF-8/);

  for (const value of ["", "é".repeat(200_000)]) {
    await bucket.put(key, value);
    assert.equal((await bucket.get(key)).text(), value);
  }
  for (const value of [{ name: "Ada", langs: ["en", null, 1.5] }, null, false]) {
    await bucket.putJson(key, value);
    assert.deepEqual(await bucket.getJson(key), value);
  }
});

test("keys and bucket names reach the node unchanged", async () => {
  const keys = [".", "..", "/", "/..", "%2F", "a//b", "a//b/../ü & +?#%2F", "__proto__", "a\nb"];
  const odd = client.bucket("values/../?");
  for (const key of keys) {
    await odd.put(key, key);
  }
  assert.deepEqual(await Array.fromAsync(odd.keys()), keys.toSorted());
  for (const key of keys) {
    assert.equal((await odd.get(key)).text(), key);
    assert.equal((await Array.fromAsync(odd.keys(key))).at(0), key);
  }
  assert.deepEqual([...(await odd.getAll(keys)).keys()], keys);
});

test("integers beyond 2^53 stay exact in JSON", async () => {
  const key = newKey();
  const value = { id: 2n ** 53n + 1n, low: -(10n ** 30n), safe: 2 ** 53 - 1, float: 0.1 + 0.2 };
  await bucket.putJson(key, value);
  assert.match((await bucket.get(key)).text() ?? "", /"id":9007199254740993,/);
  assert.deepEqual(await bucket.getJson(key), value);
  assert.deepEqual(await bucket.updateJson(key, ([old]) => old), value);
});

test("an absent key has a context that replaces nothing", async () => {
  const key = newKey();
  const absent = await bucket.get(key);
  assert.deepEqual([absent.exists, absent.one(), absent.json()], [false, undefined, undefined]);
  await bucket.put(key, "first");
  await bucket.put(key, "second", { context: absent.context });
  assert.equal((await bucket.get(key)).siblings.length, 2);
});

test("siblings are kept until their context replaces them", async () => {
  const key = newKey();
  await bucket.putJson(key, ["milk"], { context: "none" });
  await bucket.putJson(key, ["eggs"], { context: "none", meta: { from: "phone" } });
  const error: unknown = await bucket.getJson(key).catch((thrown: unknown) => thrown);
  assert.ok(error instanceof SiblingsError);
  assert.match(error.message, /has 2 values; pass \{ resolve \}/);
  const resolve = (siblings: string[][]) => siblings.flat().toSorted();
  assert.deepEqual(await bucket.getJson(key, { resolve }), ["eggs", "milk"]);

  // The context of the error does not cover this value.
  await bucket.putJson(key, ["tea"], { context: "none" });
  await bucket.putJson(key, ["both"], { context: error.entry.context });
  assert.deepEqual(await bucket.getJson(key, { resolve }), ["both", "tea"]);
  await bucket.delete(key, { context: (await bucket.get(key)).context });
  assert.equal((await bucket.get(key)).exists, false);
});

test("equal siblings count as one value", async () => {
  const key = newKey();
  await bucket.putJson(key, 1, { context: "none" });
  await bucket.putJson(key, 1, { context: "none" });
  const entry = await bucket.get(key);
  assert.deepEqual([entry.siblings.length, entry.json()], [2, 1]);
});

test("conditions", async () => {
  const key = newKey();
  await bucket.put(key, "1", { ifAbsent: true });
  const failure = { name: "ConditionError", isOutcomeUnknown: false, isRetryable: false };
  await assert.rejects(bucket.put(key, "2", { ifAbsent: true }), failure);
  const dot = (await bucket.get(key)).one()?.dot ?? "";
  await bucket.put(key, "2", { ifMatch: dot });
  await assert.rejects(bucket.put(key, "3", { ifMatch: dot }), ConditionError);
  await assert.rejects(bucket.delete(key, { ifMatch: dot }), ConditionError);
  await bucket.delete(key, { ifPresent: true });
  await assert.rejects(bucket.put(key, "4", { ifPresent: true }), ConditionError);
});

test("TTLs are set, extended, read and removed", async () => {
  const key = newKey();
  const hoursLeft = async () => Math.round(((await bucket.ttl(key)) ?? NaN) / 3600);
  assert.equal(await bucket.ttl(key), undefined);
  assert.equal(await bucket.expire(key, "1h"), false);
  await bucket.put(key, "x", { ttl: "1h" });
  const expires = (await bucket.get(key)).one()?.expires?.getTime() ?? NaN;
  assert.equal(Math.round((expires - Date.now()) / 3_600_000), 1);
  await bucket.put(key, "y", { ttlIfNew: "5h" });
  assert.equal(await hoursLeft(), 1);
  await bucket.get(key, { touch: "3h" });
  assert.equal(await bucket.expire(key, "2h", { extendOnly: true }), true);
  assert.equal(await hoursLeft(), 3);
  await bucket.expire(key, "2h");
  assert.equal(await hoursLeft(), 2);
  assert.equal(await bucket.persist(key), true);
  assert.equal(await bucket.ttl(key), Infinity);
});

test("a get returns metadata that no header can hold", async () => {
  for (const meta of [{ note: "two\nlines" }, { "a name": "x" }, { note: " padded " }]) {
    const key = newKey();
    await assert.rejects(bucket.put(key, "x", { meta }), /invalid metadata .* batch/);
    await client.batch([{ op: "put", bucket: bucket.name, key, value: "x", meta }], { w: "all" });
    for (const reader of [client, client.inSession(new Session())]) {
      assert.deepEqual((await reader.bucket(bucket.name).get(key)).one()?.meta, meta);
    }
  }
});

test("a session reads its own writes, and can be resumed", async () => {
  const key = newKey();
  const session = new Session();
  const drafts = client.inSession(session).bucket(bucket.name);
  for (let number = 0; number < 10; number += 1) {
    await drafts.putJson(key, number, { w: "one" });
    assert.equal(await drafts.getJson(key, { r: "one" }), number);
  }
  // A put in a session replaces only what the session has seen.
  await bucket.put(key, "unseen", { context: "none", w: "all" });
  const resumed = client.inSession(new Session(String(session))).bucket(bucket.name);
  await resumed.put(key, "last", { w: "all" });
  const texts = (await bucket.get(key)).siblings.map((value) => value.text());
  assert.deepEqual(texts.toSorted(), ["last", "unseen"]);
});

test("sessions have the format of the Python client", () => {
  const session = new Session("W1siY2FydHMiLCAiYWRhIiwgInRva2VuLTEiLCAidG9rZW4tMiJdXQ==");
  assert.deepEqual(session.key("carts", "ada").tokens(), ["token-1", "token-2"]);
  assert.equal(String(new Session()), "W10=");
  for (const text of ["x", "AAAA", "WzFd"]) {
    assert.throws(() => new Session(text), /invalid or truncated session/);
  }
});

test("errors say what happened", async () => {
  const key = newKey();
  await assert.rejects(bucket.put(key, "x", { pr: 1 }), (error) => {
    assert.ok(error instanceof ProblemError);
    assert.deepEqual([error.status, error.kind], [400, "bad-parameter"]);
    return error.document.parameter === "pr" && !error.isOutcomeUnknown && !error.isRetryable;
  });
  await bucket.put(key, "milk");
  await assert.rejects(bucket.getJson(key), { name: "SyntaxError", message: new RegExp(key) });
  const tooLarge = { kind: "too-large", isOutcomeUnknown: false };
  await assert.rejects(bucket.put(key, new Uint8Array(9 << 20)), tooLarge);
});

test("buckets are created, changed and dropped", async () => {
  const dropped = client.bucket(newKey());
  await dropped.ensure({ maxSiblings: 8, groupBy: "" });
  await dropped.ensure({ w: "all", ttl: "1h", skipUnreachableRegions: false });
  const { maxSiblings, w, ttl, version } = await dropped.properties();
  assert.deepEqual([maxSiblings, w, ttl], [8, "all", "1h"]);
  assert.ok((await client.buckets()).some(({ name }) => name === dropped.name));
  await dropped.ensure({ w: "all", ttl: "3600s", groupBy: "" });
  assert.equal((await dropped.properties()).version, version);
  await dropped.drop();
  await assert.rejects(dropped.properties(), { name: "BucketNotFoundError" });
  await assert.rejects(dropped.get("k"), { name: "BucketNotFoundError" });
});

test("an error does not repeat its title", async () => {
  await assert.rejects(client.bucket(newKey()).properties(), {
    message: /^Bucket not found(?!.*bucket not found)/,
  });
});

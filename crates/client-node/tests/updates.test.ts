// `updateJson`, with real nodes and with scripted conflicts and outages.

import assert from "node:assert/strict";
import { test } from "node:test";
import { Client, ProblemError } from "../src/index.ts";
import { ABSENT, found, inOrder, problem, scriptedNode, STORED } from "./support/scripted.ts";
import { client, newKey } from "./support/shared.ts";
import { WAIT_MAX } from "./support/until.ts";

const bucket = client.bucket("updates");
const CONFLICT = problem(412, "condition-failed");
const NO_PRIMARY = problem(503, "unavailable", { needed: 1, responded: 0 });

function adding(...items: string[]): (siblings: string[][]) => string[] {
  return (siblings) => [...new Set([...siblings.flat(), ...items])].toSorted();
}

function scriptedBucket(url: string): typeof bucket {
  return new Client({ urls: [url], timeout: WAIT_MAX }).bucket("b");
}

test("an update merges siblings", async () => {
  const key = newKey();
  assert.deepEqual(await bucket.updateJson(key, adding("milk")), ["milk"]);
  await bucket.putJson(key, ["eggs"], { context: "none" });
  await bucket.updateJson(key, adding("tea"), { ttl: "1h", r: "all" });
  assert.deepEqual(await bucket.getJson(key), ["eggs", "milk", "tea"]);
  assert.ok(Number.isFinite(await bucket.ttl(key)));
});

test("an update starts again if another write came first", async () => {
  const key = newKey();
  await bucket.putJson(key, 1);
  const seen: number[][] = [];
  const result = await bucket.updateJson<number>(key, async (siblings) => {
    if (seen.push(siblings) === 1) {
      await bucket.putJson(key, 11);
    }
    return Math.max(...siblings) + 1;
  });
  assert.deepEqual([result, seen], [12, [[1], [11]]]);
});

test("concurrent updates lose nothing", async () => {
  const key = newKey();
  const items = "abcdefghijkl".split("");
  await Promise.all(items.map((item) => bucket.updateJson(key, adding(item))));
  assert.deepEqual(await bucket.getJson(key), items);
});

test("an update stores nothing without a valid result", async () => {
  const key = newKey();
  await bucket.putJson(key, 1);
  await assert.rejects(
    bucket.updateJson(key, () => {}),
    /must return the new value/,
  );
  await assert.rejects(
    bucket.updateJson(key, () => new Set([2])),
    /cannot hold a Set/,
  );
  await assert.rejects(
    bucket.updateJson(key, () => Promise.reject(new Error("no"))),
    /no/,
  );
  assert.equal(await bucket.getJson(key), 1);
});

test("an update rejects a function that mistakes the siblings for the value", async (t) => {
  const cases: [string, unknown, (siblings: unknown[]) => unknown][] = [
    ["a spread", { a: 1 }, (object) => Object.assign({ b: 2 }, object)],
    ["a sum", 1, (number) => (number as unknown as number) + 1],
  ];
  for (const [name, value, merge] of cases) {
    await t.test(name, async () => {
      const key = newKey();
      await bucket.putJson(key, value);
      const expected = { name: "TypeError", message: /an array of siblings, not the value/ };
      await assert.rejects(bucket.updateJson(key, merge), expected);
      assert.deepEqual(await bucket.getJson(key), value);
    });
  }
});

test("an update may print, copy and store its siblings", async () => {
  const key = newKey();
  const merges: ((siblings: unknown[]) => unknown)[] = [
    (siblings) => siblings,
    (siblings) => structuredClone(siblings),
    (siblings) => String(siblings),
    ([first]) => ({ ...(first as object), b: 2 }),
  ];
  const value = { 0: { a: 1 } };
  for (const merge of merges) {
    await bucket.putJson(key, value);
    await bucket.updateJson(key, merge);
    assert.deepEqual(await bucket.getJson(key), merge([value]));
  }
});

test("a retry takes a reservation, and ends it if it stores nothing", async () => {
  const weakened = found(1, { etag: 'W/"a:1;z"' });
  await using node = await scriptedNode(inOrder(weakened, CONFLICT, found(1), CONFLICT));
  const results = [2];
  await assert.rejects(
    scriptedBucket(node.url).updateJson("k", () => results.pop()),
    TypeError,
  );
  const [firstGet, firstPut, get, put] = node.requests.map(({ query }) => query.get("reservation"));
  assert.deepEqual([firstGet, firstPut], [null, null]);
  assert.ok(get !== null && get === put);
  const conditions = node.requests.map(({ headers }) => headers["if-match"]);
  assert.deepEqual(conditions, [undefined, '"a:1"', undefined, '"none"']);
});

test("an update that has no time left sends no put", async (t) => {
  await using node = await scriptedNode(inOrder(found(1)));
  const update = scriptedBucket(node.url).updateJson("k", () => {
    const laterMs = performance.now() + 3_600_000;
    t.mock.method(performance, "now", () => laterMs);
    return 2;
  });
  await assert.rejects(update, { isTimeout: true, isOutcomeUnknown: false, isRetryable: true });
  assert.equal(node.requests.length, 1);
});

test("conflicts until the timeout are contention", async (t) => {
  await using node = await scriptedNode((request, response) => {
    if (request.method === "PUT") {
      const laterMs = performance.now() + 3_600_000;
      t.mock.method(performance, "now", () => laterMs);
    }
    return inOrder(request.method === "GET" ? found(1) : CONFLICT)(request, response);
  });
  const contention = { name: "ContentionError", isOutcomeUnknown: false, isRetryable: true };
  await assert.rejects(
    scriptedBucket(node.url).updateJson("k", () => 2),
    contention,
  );
});

test("an update without a primary adds a sibling", async () => {
  const properties = found({ kind: "multi-value", pr: 0 });
  await using node = await scriptedNode(inOrder(NO_PRIMARY, properties, ABSENT, STORED));
  assert.deepEqual(await scriptedBucket(node.url).updateJson("k", adding("a")), ["a"]);
  const put = node.requests.at(-1);
  assert.equal(put?.headers["quorate-context"], "none");
  assert.equal(put.headers["if-none-match"], undefined);
});

test("an outage that the merge function meets elsewhere does not drop the condition", async () => {
  await using node = await scriptedNode(inOrder(found(1)));
  const document = { type: "urn:quorate:problem:unavailable", title: "", detail: "", status: 503 };
  const error = new ProblemError(document, false);
  await assert.rejects(
    scriptedBucket(node.url).updateJson("k", () => Promise.reject(error)),
    error,
  );
  assert.equal(node.requests.length, 1);
});

test("an update that needs the value fails without a primary", async () => {
  const needsValue = ([value]: string[][]) => value ?? assert.fail("the key is absent");
  for (const [kind, merge] of [
    ["lww", adding("a")],
    ["multi-value", needsValue],
  ] as const) {
    await using node = await scriptedNode(inOrder(NO_PRIMARY, found({ kind, pr: 0 }), ABSENT));
    await assert.rejects(scriptedBucket(node.url).updateJson("k", merge), { status: 503 });
    assert.ok(node.requests.every(({ method }) => method === "GET"));
  }
});

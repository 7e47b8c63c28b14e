// Counters, sets and maps, with real nodes.

import assert from "node:assert/strict";
import { test } from "node:test";
import { Client, ConditionError } from "../src/index.ts";
import { forward, found, inOrder, problem, scriptedNode, send } from "./support/scripted.ts";
import { client, newKey, url } from "./support/shared.ts";
import { WAIT_MAX } from "./support/until.ts";

const counters = await client.bucket("counters").ensure({ kind: "counter" });
const sets = await client.bucket("sets").ensure({ kind: "set" });
const maps = await client.bucket("maps").ensure({ kind: "map" });

test("counters", async () => {
  const counter = counters.counter(newKey());
  assert.equal(await counter.get(), 0);
  assert.deepEqual(await counter.incr(), { value: 1, fencingToken: undefined });
  assert.equal((await counter.add(-4, { w: "all" })).value, -3);
  assert.equal((await counter.decr()).value, -4);
  await counter.delete();
  assert.equal(await counter.get(), 0);
});

test("counters stay exact beyond 2^53", async () => {
  const key = newKey();
  const large = 2n ** 63n - 1n;
  const field = maps.map(key).map("inner").counter("n");
  const bounded = counters.counter(newKey());
  await bounded.add(large, { min: large });
  await assert.rejects(bounded.decr({ min: large }), ConditionError);
  for (const counter of [counters.counter(key), field]) {
    assert.equal((await counter.add(large)).value, large);
    assert.equal((await counter.decr()).value, large - 1n);
    assert.equal(await counter.get(), large - 1n);
    await assert.rejects(counter.add(2 ** 53), /increment must be a safe integer or a bigint/);
  }
  assert.equal((await counters.getAll([key])).get(key)?.json(), large - 1n);
  assert.deepEqual(await maps.map(key).get(), { inner_map: { n_counter: large - 1n } });
});

test("counters stay exact beyond 64 bits, which concurrent increments can exceed", async () => {
  const digits = `${2n ** 64n}`;
  const fields = { a_map: { n_counter: digits }, n_register: digits };
  const counter = found({ type: "counter", value: digits, context: "c" });
  const map = found({ type: "map", value: fields, context: "c" });
  await using node = await scriptedNode(inOrder(counter, map));
  const bucket = new Client({ urls: [node.url], timeout: WAIT_MAX }).bucket("b");
  assert.equal(await bucket.counter("k").get(), 2n ** 64n);
  assert.deepEqual(await bucket.map("k").get(), { ...fields, a_map: { n_counter: 2n ** 64n } });
});

test("a read of the wrong kind is rejected", async () => {
  const key = newKey();
  await counters.counter(key).add(3);
  await maps.map(key).counter("n").add(3);
  const cases = [
    [counters.map(key), "counter", "map"],
    [counters.set(key), "counter", "set"],
    [counters.map(key).counter("n"), "counter", "map"],
    [maps.counter(key), "map", "counter"],
  ] as const;
  for (const [handle, actual, expected] of cases) {
    const message = `wrong bucket kind: the key is in a ${actual} bucket, not a ${expected} bucket`;
    await assert.rejects(handle.get(), { name: "TypeError", message });
  }
});

test("an increment with an id counts once", async () => {
  const counter = counters.counter(newKey());
  await counter.add(5, { opId: "message 1" });
  await counter.add(5, { opId: "message 1", retry: true });
  assert.equal(await counter.get(), 5);
});

test("a counter keeps its bounds", async () => {
  const stock = counters.counter(newKey());
  assert.equal((await stock.incr({ max: 1 })).value, 1);
  await assert.rejects(stock.incr({ max: 1 }), /value is 1, result would be more than 1/);
  assert.equal((await stock.decr({ min: 0 })).value, 0);
  await assert.rejects(stock.decr({ min: 0 }), ConditionError);
});

test("sets", async () => {
  const key = newKey();
  const tags = sets.set(key);
  const added = await tags.add(new Set(["rust", "databases"]), { returnBody: true, ttl: "1h" });
  assert.deepEqual(added.value, ["databases", "rust"]);
  assert.deepEqual((await sets.getCrdt(key))?.expires, added.expires);
  assert.ok(added.expires && added.context);
  await tags.remove("rust");
  await tags.add("rust");
  // The context does not cover the element that was added since.
  await tags.remove(["rust"], { context: added.context });
  assert.deepEqual(await tags.get(), new Set(["databases", "rust"]));
  await assert.rejects(tags.add("java", { ifMatch: added.context }), ConditionError);
  await assert.rejects(tags.add("java", { ifAbsent: true }), ConditionError);
  await tags.delete({ ifMatch: (await sets.getCrdt(key))?.context ?? "" });
  assert.deepEqual([await tags.get(), await sets.getCrdt(key)], [new Set(), undefined]);
});

test("maps", async () => {
  const person = maps.map(newKey());
  assert.deepEqual([await person.get(), await person.counter("visits").get()], [{}, 0]);
  await person.update({ name_register: "Ada", visits_counter: { increment: 2 }, old_flag: true });
  await person.remove("old_flag");
  assert.equal((await person.counter("visits").incr()).value, 3);
  await person.flag("admin").set(true);
  assert.equal(await person.flag("admin").get(), true);
  const address = person.map("address");
  await address.register("city").set("London");
  await address.set("floors").add(["1", "2"]);
  assert.equal(await address.register("city").get(), "London");
  await address.register("city").delete();
  await person.flag("admin").set(false);
  assert.deepEqual(await person.get(), {
    name_register: "Ada",
    visits_counter: 3,
    address_map: { floors_set: ["1", "2"] },
  });
});

test("an increment counts once if its responses are lost, also with a wrong clock", async (t) => {
  const now = Date.now;
  let posts = 0;
  await using proxy = await scriptedNode(async (request, response) => {
    const reply = await forward(url, request);
    if (request.method === "POST" && (posts += 1) <= 2) {
      response.destroy();
    } else {
      send(response, reply);
    }
  });
  t.mock.method(Date, "now", () => now() - 3_600_000);
  await using skewed = new Client({ urls: [proxy.url], timeout: WAIT_MAX });
  const counter = skewed.bucket(counters.name).counter(newKey());
  assert.deepEqual([(await counter.incr()).value, (await counter.incr()).value], [1, 2]);
  // The client asks for the time only once.
  assert.equal(proxy.requests.filter(({ target }) => target === "/healthz").length, 1);
});

test("a rejection corrects the clock if the Date header is behind too", async (t) => {
  const now = Date.now;
  await using proxy = await scriptedNode(async (request, response) => {
    const reply = await forward(url, request);
    send(response, { ...reply, headers: { ...reply.headers, date: new Date(0).toUTCString() } });
  });
  t.mock.method(Date, "now", () => now() - 3_600_000);
  await using skewed = new Client({ urls: [proxy.url], timeout: WAIT_MAX });
  const counter = skewed.bucket(counters.name).counter(newKey());
  assert.deepEqual([(await counter.incr()).value, (await counter.incr()).value], [1, 2]);
});

test("a counter is read if the response to an increment lacks its value", async () => {
  const empty = { status: 204 };
  const seven = found({ type: "counter", value: 7, context: "c" });
  const forbidden = problem(403, "permission-denied");
  await using node = await scriptedNode(inOrder(empty, empty, seven, empty, forbidden));
  const counter = new Client({ urls: [node.url], timeout: WAIT_MAX }).bucket("b").counter("k");
  assert.equal((await counter.incr({ sloppy: false })).value, 7);
  assert.equal(node.requests.at(-1)?.query.get("sloppy"), "false");
  await assert.rejects(counter.incr(), { isOutcomeUnknown: true, message: /increment applied/ });
});

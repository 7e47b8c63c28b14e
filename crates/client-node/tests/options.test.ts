// An argument has its effect, or is rejected. Each method gets every option of every method.

import assert from "node:assert/strict";
import { after, test } from "node:test";
import { inspect, isDeepStrictEqual } from "node:util";
import { type BatchOperation, Client, type ClientOptions, Session } from "../src/index.ts";
import { found, inOrder, scriptedNode, send } from "./support/scripted.ts";

/** A valid value of each option that is not its default. */
const VALUES: Record<string, unknown> = {
  ...each("r w pr pw dw n min max maxSiblings limit increment", 2),
  ...each("ttl ttlIfNew touch timeout", "5m"),
  ...each("ifAbsent ifPresent retry extendOnly reverse atomic returnBody", true),
  ...each("localConditions nonAtomicMulti skipUnreachableRegions", true),
  ...each("context ifMatch opId contentType groupBy kind consistency keyspace", "text"),
  ...each("value json start end after", "text"),
  ...each("add remove regions", ["text"]),
  ...each("meta update", { by: "ada" }),
  sloppy: false,
};
/** If one of these were ignored, a write would do more than was asked. */
const GUARDS = "context ifMatch ifAbsent ifPresent min max opId retry atomic extendOnly".split(" ");

function each(names: string, value: unknown): Record<string, unknown> {
  return Object.fromEntries(names.split(" ").map((name) => [name, value]));
}

const RESULT = { type: "counter", value: 1, context: "c", next: null, count: 0, buckets: [] };
const node = await scriptedNode(inOrder(found({ ...RESULT, results: [{ status: 204 }] })));
const client = new Client({ urls: [node.url], timeout: "1m" });
const bucket = client.bucket("b");
after(() => node[Symbol.asyncDispose]());

const CALLS: Record<string, (options: object) => Promise<unknown>> = {
  get: (options) => bucket.get("k", options),
  getJson: (options) => bucket.getJson("k", options),
  getAll: (options) => bucket.getAll(["k"], options),
  getCrdt: (options) => bucket.getCrdt("k", options),
  put: (options) => bucket.put("k", "v", options),
  putJson: (options) => bucket.putJson("k", 1, options),
  updateJson: (options) => bucket.updateJson("k", () => 1, options),
  delete: (options) => bucket.delete("k", options),
  expire: (options) => bucket.expire("k", "5s", options),
  persist: (options) => bucket.persist("k", options),
  ttl: (options) => bucket.ttl("k", options),
  count: (options) => bucket.count("k", options),
  deletePrefix: (options) => bucket.deletePrefix("k", options),
  keys: (options) => Array.fromAsync(bucket.keys("", options)),
  range: (options) => Array.fromAsync(bucket.range("", options)),
  ensure: (options) => bucket.ensure(options),
  properties: (options) => bucket.properties(options),
  drop: (options) => bucket.drop(options),
  buckets: (options) => client.buckets(options),
  batch: (options) => client.batch([], options),
  "counter.get": (options) => bucket.counter("k").get(options),
  "counter.add": (options) => bucket.counter("k").add(5, options),
  "counter.delete": (options) => bucket.counter("k").delete(options),
  "set.add": (options) => bucket.set("k").add("a", options),
  "set.remove": (options) => bucket.set("k").remove("a", options),
  "map.update": (options) => bucket.map("k").update({ a_flag: true }, options),
  "flag.set": (options) => bucket.map("k").flag("f").set(true, options),
  "flag.delete": (options) => bucket.map("k").flag("f").delete(options),
};

function operation(options: object): Promise<unknown> {
  return client.batch([{ op: "put", bucket: "b", key: "k", ...options }]);
}

/** Returns the requests of a call, without what varies, or `undefined` if the client rejects it. */
async function sent(call: () => Promise<unknown>): Promise<unknown[] | undefined> {
  node.requests = [];
  try {
    await call();
  } catch (error) {
    assert.ok(error instanceof TypeError, inspect(error));
    assert.deepEqual(node.requests, []);
    return undefined;
  }
  return node.requests.map(({ query, headers, body }) => {
    const isLong = Number.parseInt(query.get("timeout") ?? "0") > 60_000;
    query.delete("timeout");
    const content = body.toString().replace(/"op_id":".{36}"/, "");
    return [query.toString(), { ...headers, "quorate-request-id": "" }, content, isLong];
  });
}

for (const [method, call] of Object.entries({ ...CALLS, operation })) {
  test(`an option of ${method} has an effect or is rejected`, async () => {
    const plain = await sent(() => call({}));
    assert.ok(plain);
    for (const [name, value] of Object.entries(VALUES)) {
      const requests = await sent(() => call({ [name]: value }));
      assert.ok(!isDeepStrictEqual(requests, plain), `${name} is ignored`);
      // `json: null` stores the value `null`.
      if (name !== "json") {
        assert.equal(await sent(() => call({ [name]: null })), undefined, `${name}: null`);
      }
    }
    for (const name of [...GUARDS, "if_match", "toString"]) {
      assert.equal(await sent(() => call({ [name]: undefined })), undefined, `${name}: undefined`);
    }
  });
}

test("every call takes a signal", async () => {
  const calls = {
    ...CALLS,
    watch: (options: object) => bucket.watch("k", options).next(),
    watchPrefix: (options: object) => bucket.watchPrefix("", options).next(),
    lock: (options: object) => bucket.lock("k", options),
  };
  node.requests = [];
  for (const [method, call] of Object.entries(calls)) {
    const aborted = { name: "AbortError", cause: "reason", isOutcomeUnknown: false };
    await assert.rejects(call({ signal: AbortSignal.abort("reason") }), aborted, method);
  }
  assert.deepEqual(node.requests, []);
});

test("wrong arguments are explained", async () => {
  const wrong = (value: unknown) => value as never;
  const inSession = client.inSession(new Session());
  const get: BatchOperation = { op: "get", bucket: "b", key: "k" };
  const cases: [() => unknown, RegExp][] = [
    [() => bucket.put("k", wrong({ a: 1 })), /not Object; use putJson/],
    [() => bucket.put(wrong(5), "x"), /key must be a string, not number/],
    [() => bucket.put("\uD800", "x"), /key has a lone surrogate/],
    [() => bucket.put("k", "\uD800"), /value has a lone surrogate/],
    [() => bucket.put("k", "x", { ttl: wrong(3600) }), /ttl must be a duration .* not number/],
    [() => bucket.put("k", "x", { meta: wrong(new Map()) }), /meta must be a plain object/],
    [() => bucket.put("k", "x", { contentType: "a\r\nb: c" }), /invalid content-type header/],
    [() => bucket.put("k", "x", { ifPresent: true, ifMatch: "d" }), /mutually exclusive/],
    [() => bucket.putJson("k", { a: NaN }), /JSON cannot hold NaN/],
    [() => bucket.putJson("k", undefined), /JSON cannot hold a value of type undefined/],
    [() => bucket.get("k", { timeout: "5000" }), /timeout must be a duration/],
    [() => bucket.get("k", { timeout: "0s" }), /timeout must be positive/],
    [() => bucket.get("k", wrong(new AbortController().signal)), /options must be a plain object/],
    [() => bucket.getAll("key"), /keys must be an array/],
    [() => bucket.deletePrefix(""), /prefix is empty/],
    [() => bucket.deletePrefix(wrong(undefined)), /prefix must be a string/],
    [() => bucket.keys(wrong({ prefix: "a" })).next(), /prefix must be a string/],
    [() => bucket.keys("", { limit: NaN }).next(), /limit must be a non-negative integer/],
    [() => bucket.set("k").add("a", wrong("b")), /options must be a plain object/],
    [() => bucket.counter("k").incr({ retry: true }), /retry requires the opId/],
    [() => bucket.counter("k").incr({ max: NaN }), /max must be a safe integer/],
    [() => bucket.map("k").update({ a_register: undefined }), /a_register must not be undefined/],
    [() => operation({ value: "a", json: 1 }), /mutually exclusive/],
    [() => inSession.batch([get]), /batches do not support sessions/],
    [() => inSession.bucket("b").keys().next(), /listings do not support sessions/],
    [() => inSession.bucket("b").watch("k"), /watches do not support sessions/],
    [() => inSession.bucket("b").lock("k"), /locks do not support sessions/],
    [() => new Client(wrong(node.url)), /use new Client\(\{ urls/],
    [() => new Client({ urls: wrong(undefined) }), /urls must be an array/],
    [() => new Client({ urls: [] }), /urls is empty/],
    [() => new Client({ urls: ["localhost:8080"] }), /expected http:\/\/HOST:PORT/],
    [() => new Client({ urls: ["client.toml"] }), /set the environment variable QUORATE_CONFIG/],
    [() => new Client({ urls: [node.url], tls: wrong({ verify: 1 }) }), /unsupported option/],
  ];
  node.requests = [];
  for (const [call, message] of cases) {
    await assert.rejects(Promise.try(call), message);
  }
  assert.deepEqual(node.requests, []);
});

test("a TTL needs a unit", async () => {
  const calls: ((ttl: string) => Promise<unknown>)[] = [
    (ttl) => bucket.put("k", "x", { ttl }),
    (ttlIfNew) => bucket.counter("k").incr({ ttlIfNew }),
    (touch) => bucket.get("k", { touch }),
    (ttl) => bucket.expire("k", ttl),
    (ttl) => bucket.ensure({ ttl }),
    (ttl) => operation({ ttl }),
  ];
  for (const call of calls) {
    await assert.rejects(call("60"), /must be a duration .* not a string without a unit/);
    await call("1.5 days");
    await call("none");
  }
});

test("a token may be a whole header", async () => {
  for (const token of ["abc", "Bearer abc", "Authorization: Bearer abc\n"]) {
    await using authorized = new Client({ urls: [node.url], token, timeout: "1m" });
    await authorized.buckets();
    assert.equal(node.requests.at(-1)?.headers.authorization, "Bearer abc");
  }
});

test("an argument that would be dropped or altered is rejected", async (t) => {
  const inherited = Object.create({ ifAbsent: true }) as object;
  const unbounded = { stock_counter: { increment: -1, min: undefined } };
  const cases: Record<string, () => Promise<unknown>> = {
    "an inherited condition": () => bucket.put("k", "x", inherited),
    "a lone surrogate in metadata": () => bucket.put("k", "x", { meta: { by: "\uD800" } }),
    "an undefined bound of a field": () => bucket.map("k").update(unbounded),
    "an undefined bound in a batch": () => operation({ op: "change", update: unbounded }),
  };
  for (const [name, call] of Object.entries(cases)) {
    await t.test(name, async () => assert.equal(await sent(call), undefined));
  }
});

test("a token or a password appears in no error", async () => {
  const isClean = (error: unknown) => !inspect(error, { depth: null }).includes("secret");
  const invalid: ClientOptions[] = [
    ...["secret\nline", "secret\0", "secret\u2019"].map((token) => ({ urls: [node.url], token })),
    ...["http://", "ftp://", ""].map((scheme) => ({ urls: [`${scheme}ada:secret@127.0.0.1`] })),
    { urls: [`${node.url}?token=secret`] },
  ];
  for (const options of invalid) {
    assert.throws(() => new Client(options), isClean);
  }
  // These servers quote the request: in an error page, and instead of HTTP.
  await using echo = await scriptedNode(({ headers }, response) =>
    send(response, { status: 400, body: headers.authorization ?? "" }),
  );
  const secret = new Client({ urls: [echo.url], token: "secret\n", timeout: "1m" });
  await assert.rejects(secret.buckets(), { message: "400 Bad Request: Bearer [token]" });
  await assert.rejects(secret.bucket("b").watch("k").next(), isClean);
  echo.handler = ({ headers }, response) => void response.socket?.end(headers.authorization ?? "");
  await assert.rejects(secret.bucket("b").put("k", "x"), isClean);
  assert.ok(isClean(secret) && isClean(secret.bucket("b").counter("k")));
});

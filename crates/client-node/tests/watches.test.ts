// Watches, with real nodes and with scripted streams.

import assert from "node:assert/strict";
import { getEventListeners } from "node:events";
import { test } from "node:test";
import { Client, type Entry, type Watch } from "../src/index.ts";
import { type Handler, scriptedNode } from "./support/scripted.ts";
import { client, newKey } from "./support/shared.ts";
import { until, WAIT_MAX } from "./support/until.ts";

const bucket = client.bucket("watches");

async function next<T>(watch: Watch<T>): Promise<T> {
  return (await watch.next()).value ?? assert.fail("the watch has ended");
}

async function nextContents(watch: Watch<Map<string, Entry>>): Promise<Record<string, unknown>> {
  return Object.fromEntries((await next(watch)).entries().map(([key, now]) => [key, now.json()]));
}

test("a key is followed until it expires", async () => {
  const key = `../${newKey()} ?ü`;
  await using watch = bucket.watch(key);
  assert.equal((await next(watch)).exists, false);
  // The first characters end a line for some parsers. The large value has many chunks.
  for (const value of ["a\n\nb\u2028c\rd", new Uint8Array([255, 0]), "é".repeat(100_000)]) {
    await bucket.put(key, value, { meta: { by: "ada" }, w: "all" });
    assert.deepEqual((await next(watch)).siblings, (await bucket.get(key)).siblings);
  }
  await bucket.put(key, "other", { context: "none", w: "all" });
  assert.equal((await next(watch)).siblings.length, 2);
  await bucket.put(key, "last", { ttl: "1s" });
  await until("the key expires", async () => !(await next(watch)).exists);
});

test("a prefix begins with all its values", async () => {
  const prefix = `${newKey()}/+& `;
  await using empty = bucket.watchPrefix(`${prefix}none`);
  assert.deepEqual(await nextContents(empty), {});
  await bucket.putJson(`${prefix}a`, 1, { w: "all" });
  await bucket.putJson(`${prefix}b`, 2, { w: "all" });
  await using watch = bucket.watchPrefix(prefix);
  assert.deepEqual(await nextContents(watch), { [`${prefix}a`]: 1, [`${prefix}b`]: 2 });
  await bucket.delete(`${prefix}a`);
  assert.deepEqual(await nextContents(watch), { [`${prefix}a`]: undefined });
});

test("a rejected watch throws the problem", async () => {
  await assert.rejects(bucket.watchPrefix("x".repeat(5000)).next(), { kind: "bad-parameter" });
});

/** A stream that ends with this comment stays open. */
const SILENCE = ":\n\n";

function value(key: string, number: number): string {
  return `event: value\ndata: ${JSON.stringify({ key, context: "c", value: number })}\n\n`;
}

function ready(id = ""): string {
  return `event: ready\ndata: {}\nid: ${id}\n\n`;
}

function problem(status: number): string {
  const document = { type: "urn:quorate:problem:x", title: "T", detail: "D", status };
  return `retry: 1000\nevent: problem\ndata: ${JSON.stringify(document)}\n\n`;
}

/** Responds to each request with the next of these: a status, or the text of a stream. */
function streams(...replies: (number | string)[]): Handler {
  return (_, response) => {
    const reply = replies.shift() ?? 500;
    if (typeof reply === "number") {
      response.writeHead(reply).end();
    } else {
      response.writeHead(200, { "content-type": "text/event-stream" }).write(reply);
      if (!reply.endsWith(SILENCE)) {
        response.end();
      }
    }
  };
}

function scriptedBucket(urls: string[], timeout = WAIT_MAX): typeof bucket {
  return new Client({ urls, timeout, token: "secret" }).bucket("b");
}

test("only a lasting problem ends a watch", async () => {
  await using node = await scriptedNode(
    streams(
      value("a", 1) + value("b", 1) + ready("first") + problem(503),
      429,
      502,
      // The caller must not get a part of the present values, or a part of an event.
      value("a", 2) + "event: later\ndata: ?\nid: early\n\n" + value("b", 2).slice(0, 30),
      value("a", 1) + value("b", 1) + ready("second") + problem(429),
      value("b", 1) + ready() + problem(401),
    ),
  );
  const watch = scriptedBucket([node.url]).watchPrefix();
  assert.deepEqual(await nextContents(watch), { a: 1, b: 1 });
  assert.deepEqual(await nextContents(watch), { a: undefined });
  await assert.rejects(watch.next(), { status: 401 });
  const ids = node.requests.map(({ headers }) => headers["last-event-id"]);
  assert.deepEqual(ids, ["", "first", "first", "first", "first", "second"]);
  assert.ok(node.requests.every(({ headers }) => headers.authorization === "Bearer secret"));
});

test("a watch that cannot begin says why", async () => {
  await using node = await scriptedNode(streams(200));
  await assert.rejects(scriptedBucket([node.url]).watch("k").next(), /no event stream/);
  node.handler = () => {};
  const watch = () => scriptedBucket([node.url], "100ms").watch("k").next();
  await assert.rejects(watch(), { name: "NoResponseError", isTimeout: true });
  await node.stop();
  await assert.rejects(watch(), { name: "NoResponseError", message: /ECONNREFUSED/ });
});

test("a watch leaves a node that hangs at the start", async () => {
  const healthy = streams(value("k", 1) + ready() + SILENCE);
  let requests = 0;
  const hangFirst: Handler = (request, response) =>
    (requests += 1) > 1 ? healthy(request, response) : undefined;
  await using one = await scriptedNode(hangFirst);
  await using other = await scriptedNode(hangFirst);
  await using watch = scriptedBucket([one.url, other.url]).watch("k");
  assert.equal((await next(watch)).json(), 1);
  assert.deepEqual([one.requests.length, other.requests.length], [1, 1]);
});

test("close, break and abort end a watch and its connection", async () => {
  await using node = await scriptedNode(streams(...Array<string>(4).fill(ready() + SILENCE)));
  const scripted = scriptedBucket([node.url]);
  const closed = scripted.watch("k");
  await closed.next();
  const rest = Array.fromAsync(closed);
  await closed.close();
  assert.deepEqual(await rest, []);

  for await (const entry of scripted.watch("k")) {
    assert.equal(entry.exists, false);
    break;
  }

  const controller = new AbortController();
  const waiting = scripted.watch("k", { signal: controller.signal });
  const idle = scripted.watch("k", { signal: controller.signal });
  await Promise.all([waiting.next(), idle.next()]);
  const change = waiting.next();
  controller.abort();
  await assert.rejects(change, { name: "AbortError" });
  await until("all connections are closed", () => node.connections() === 0);
  await assert.rejects(idle.next(), { name: "AbortError" });
  assert.equal(node.requests.length, 4);
  assert.deepEqual(getEventListeners(controller.signal, "abort"), []);
});

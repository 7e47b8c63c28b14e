// Aborts, the limit on concurrent requests, and the choice of a node.

import assert from "node:assert/strict";
import { getEventListeners, once } from "node:events";
import type { ServerResponse } from "node:http";
import { type AddressInfo, createServer } from "node:net";
import { test } from "node:test";
import { AbortError, Client } from "../src/index.ts";
import { NodeSelector } from "../src/transport/selector.ts";
import {
  ABSENT,
  found,
  type Handler,
  inOrder,
  problem,
  scriptedNode,
  send,
  STORED,
} from "./support/scripted.ts";
import { until, WAIT_MAX } from "./support/until.ts";

function connect(...urls: string[]): Client {
  return new Client({ urls, timeout: WAIT_MAX });
}

/** Returns the timers and sockets that keep this process alive. */
function resources(): string[] {
  const names = process.getActiveResourcesInfo();
  return names.filter((name) => /Timeout|TCPSocket|Connect/.test(name)).toSorted();
}

/** Checks that nothing is left of the calls that `abortCalls` starts and aborts. */
async function checkNoLeaks(
  abortCalls: (controller: AbortController) => Promise<void>,
): Promise<void> {
  const before = resources();
  const timers = () => resources().filter((name) => name === "Timeout").length;
  const timersBefore = timers();
  const controller = new AbortController();
  await abortCalls(controller);
  assert.deepEqual(getEventListeners(controller.signal, "abort"), []);
  assert.equal(timers(), timersBefore);
  // The servers are in this process too, so this also covers sockets that the client has unref'd.
  await until("the sockets are closed", () => resources().length <= before.length);
}

test("aborts of sent and of queued requests leak nothing", async () => {
  await using node = await scriptedNode(() => {});
  const bucket = connect(node.url).bucket("b");
  await checkNoLeaks(async (controller) => {
    const { signal } = controller;
    const puts = Array.from({ length: 250 }, () =>
      bucket.put("k", "x", { signal }).catch((error: unknown) => error),
    );
    await until("100 requests are in flight", () => node.requests.length === 100);
    controller.abort();
    for (const [index, error] of (await Promise.all(puts)).entries()) {
      assert.ok(error instanceof AbortError);
      assert.equal(error.isOutcomeUnknown, index < 100);
    }
  });
  assert.deepEqual([node.requests.length, node.connections()], [100, 0]);
  // No slot was lost.
  const stop = new AbortController();
  const gets = Array.from({ length: 100 }, () => bucket.get("k", { signal: stop.signal }));
  await until("100 requests are in flight again", () => node.requests.length === 200);
  stop.abort();
  await Promise.allSettled(gets);
  await until("the connections are closed", () => node.connections() === 0);
});

test("an abort during the TLS handshake leaks nothing", async () => {
  await using silent = createServer((socket) => socket.on("error", () => {}).resume());
  await once(silent.listen(0, "127.0.0.1"), "listening");
  const bucket = connect(`https://127.0.0.1:${(silent.address() as AddressInfo).port}`).bucket("b");
  await checkNoLeaks(async (controller) => {
    const put = bucket.put("k", "x", { signal: controller.signal });
    await once(silent, "connection");
    controller.abort();
    await assert.rejects(put, { name: "AbortError", isOutcomeUnknown: false });
  });
});

test("an abort between retries keeps the unknown outcome, and leaks nothing", async () => {
  const timeout = problem(504, "quorum-timeout", { may_have_written: true });
  await using node = await scriptedNode(inOrder(STORED, timeout, problem(503, "unavailable")));
  const client = connect(node.url);
  await checkNoLeaks(async (controller) => {
    const increment = client.bucket("b").counter("k").incr({ signal: controller.signal });
    await until("the backoff has grown", () => node.requests.length >= 6);
    controller.abort(new DOMException("late", "TimeoutError"));
    await assert.rejects(increment, {
      name: "AbortError",
      isOutcomeUnknown: true,
      isTimeout: true,
    });
    await client.close();
  });
});

test("an abort of a prefix delete does not deny the pages that were deleted", async () => {
  await using node = await scriptedNode(inOrder(found({ count: 500, next: "k500" })));
  await using client = connect(node.url);
  const { signal } = new AbortController();
  // An event would abort the first request. This takes effect only before the second one.
  Object.defineProperty(signal, "aborted", { get: () => node.requests.length > 0 });
  const deletion = client.bucket("b").deletePrefix("k", { signal });
  await assert.rejects(deletion, { name: "AbortError", isOutcomeUnknown: true });
});

test("queued requests are sent in order, over at most 100 connections", async () => {
  const held: ServerResponse[] = [];
  await using node = await scriptedNode((_, response) => void held.push(response));
  await using client = connect(node.url);
  const { signal } = new AbortController();
  const gets = Array.from({ length: 103 }, (_, n) => client.bucket("b").get(`${n}`, { signal }));
  for (const count of [100, 101, 102]) {
    await until("the next request is sent", () => node.requests.length === count);
    send(held.shift() as ServerResponse, ABSENT);
  }
  await until("the last request is sent", () => node.requests.length === 103);
  const last = node.requests.slice(100).map(({ target }) => /\/(\d+)\?/.exec(target)?.[1]);
  assert.deepEqual([last, node.connections()], [["100", "101", "102"], 100]);
  for (const response of held) {
    send(response, ABSENT);
  }
  await Promise.all(gets);
  assert.deepEqual(getEventListeners(signal, "abort"), []);
  await client.close();
  await until("the connections are closed", () => node.connections() === 0);
});

test("retries have a budget", async (t) => {
  await using node = await scriptedNode(inOrder(problem(503, "overloaded")));
  // Without backoff, the budget is used up long before the timeout.
  t.mock.method(Math, "random", () => 0);
  const bucket = connect(node.url).bucket("b");
  await Promise.allSettled(Array.from({ length: 50 }, () => bucket.get("k")));
  assert.equal(node.requests.length, 50 + 1000);
});

test("a URL may have a path, and a foreign server is not mistaken for a node", async () => {
  await using node = await scriptedNode(inOrder({ status: 200, body: "<html>" }));
  const bucket = connect(`${node.url}/quorate/`).bucket("b");
  await assert.rejects(bucket.put("..", "x"), { message: /proxy/, isOutcomeUnknown: true });
  assert.match(node.requests[0]?.target ?? "", /^\/quorate\/v1\/buckets\/b\/keys\/%2E%2E\?/);
  await assert.rejects(bucket.getCrdt("k"), { message: /not JSON/, isOutcomeUnknown: false });
  node.handler = inOrder({ status: 404, body: "no such page" });
  await assert.rejects(bucket.get("k"), { name: "ProblemError", status: 404 });
});

test("a client returns to its first node once a probe finds it ready", async (t) => {
  let down: string | undefined;
  const handler: Handler = ({ headers: { host = "" } }, response) => {
    const stored = { status: 204, headers: { "quorate-context": host } };
    send(response, host === down ? problem(503, "draining") : stored);
  };
  await using one = await scriptedNode(handler);
  await using other = await scriptedNode(handler);
  const bucket = connect(one.url, other.url).bucket("b");
  const currentNode = async () => (await bucket.put("k", "x")).context;
  const probes = () => [...one.requests, ...other.requests].filter((r) => r.target === "/readyz");
  const first = await currentNode();
  down = first;
  const second = await currentNode();
  down = undefined;
  assert.deepEqual([second === first, await currentNode(), probes()], [false, second, []]);
  const now = performance.now.bind(performance);
  t.mock.method(performance, "now", () => now() + 45_000);
  await until("the client has returned", async () => (await currentNode()) === first);
  assert.equal(probes().length, 1);
});

test("clients spread over the nodes, and those of a failed node over the others", (t) => {
  t.mock.method(Math, "random", () => 0);
  const selectors = Array.from({ length: 300 }, () => new NodeSelector(["a", "b", "c"]));
  assert.deepEqual(new Set(selectors.map((one) => one.current())), new Set(["a", "b", "c"]));
  const affected = selectors.filter((one) => one.current() === "a");
  for (const selector of affected) {
    selector.onFailure("a");
    const next = selector.current();
    // A late failure does not move it again.
    selector.onFailure("a");
    assert.equal(selector.current(), next);
  }
  assert.deepEqual(new Set(affected.map((one) => one.current())), new Set(["b", "c"]));
});

test("aborts move the client only from a silent node", (t) => {
  let nowMs = 0;
  t.mock.method(performance, "now", () => nowMs);
  const selector = new NodeSelector(["a", "b"]);
  const first = selector.current();
  function staysAfter(aborts: number): boolean {
    for (let count = 0; count < aborts; count += 1) {
      nowMs += 60_000;
      // Concurrent requests count once.
      selector.onAbort(first, nowMs - 125);
      selector.onAbort(first, nowMs - 125);
    }
    selector.onResponse(first, nowMs);
    return selector.current() === first;
  }
  assert.deepEqual([staysAfter(7), staysAfter(7), staysAfter(8)], [true, true, false]);
});

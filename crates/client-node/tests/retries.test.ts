// Runs the table of retry cases that the Python client's tests run too.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import type { ServerResponse } from "node:http";
import { test } from "node:test";
import { parse } from "smol-toml";
import { type Bucket, Client, ProblemError, QuorateError } from "../src/index.ts";
import { problem, type ScriptedNode, scriptedNode, send } from "./support/scripted.ts";

interface Case {
  name: string;
  calls: string[];
  nodes: string[][];
  timeout_ms?: number;
  sent?: number[];
  retries?: boolean[];
  op_ids?: string;
  error?: { status?: number; outcome_unknown: boolean; retryable: boolean; timeout?: boolean };
}

interface TableReply {
  status: number;
  headers?: Record<string, string>;
  text?: string;
  problem?: { type: string };
}

const TABLE_FILE = new URL("../../../tests/clients/retries.toml", import.meta.url);
const TABLE = parse(readFileSync(TABLE_FILE, "utf8")) as unknown as {
  groups: Record<string, string[]>;
  replies: Record<string, TableReply>;
  cases: Case[];
};

/** The calls take the timeout from their options, so that a short one affects nothing else. */
type Call = (bucket: Bucket, options: { timeout: string }, client: Client) => Promise<unknown>;

const CALLS: Record<string, Call> = {
  get: (bucket, options) => bucket.get("k", options),
  get_crdt: (bucket, options) => bucket.getCrdt("k", options),
  keys: (bucket, options) => Array.fromAsync(bucket.keys("", options)),
  batch_of_gets: (bucket, options) => bucket.getAll(["k"], options),
  incr: (bucket, options) => bucket.counter("k").incr(options),
  incr_with_own_id: (bucket, options) => bucket.counter("k").incr({ ...options, opId: "own" }),
  incr_with_ttl_if_new: (bucket, options) =>
    bucket.counter("k").incr({ ...options, ttlIfNew: "1h" }),
  decr_with_min: (bucket, options) => bucket.counter("k").decr({ ...options, min: 0 }),
  incr_in_map: (bucket, options) =>
    bucket.map("k").update({ n_counter: { increment: 1 } }, options),
  put: (bucket, options) => bucket.put("k", "x", options),
  put_if_absent: (bucket, options) => bucket.put("k", "x", { ...options, ifAbsent: true }),
  delete: (bucket, options) => bucket.delete("k", options),
  get_with_touch: (bucket, options) => bucket.get("k", { ...options, touch: "1h" }),
  persist: (bucket, options) => bucket.persist("k", options),
  delete_prefix: (bucket, options) => bucket.deletePrefix("k", options),
  batch_of_puts: (bucket, options, client) =>
    client.batch([{ op: "put", bucket: bucket.name, key: "k", value: "x" }], options),
  set_add: (bucket, options) => bucket.set("k").add("a", options),
  set_remove: (bucket, options) => bucket.set("k").remove("a", options),
  counter_delete: (bucket, options) => bucket.counter("k").delete(options),
  incr_with_ttl: (bucket, options) => bucket.counter("k").incr({ ...options, ttl: "1h" }),
  incr_if_match: (bucket, options) => bucket.counter("k").incr({ ...options, ifMatch: "context" }),
  incr_with_flag: (bucket, options) =>
    bucket.map("k").update({ n_counter: { increment: 1 }, new_flag: true }, options),
  bucket_drop: (bucket) => bucket.drop(),
};

function reply(name: string, response: ServerResponse): void {
  // No connection outlives its request, so that a stopped node has none.
  response.setHeader("connection", "close");
  if (name === "lost") {
    response.destroy();
  } else if (name === "cut") {
    response.writeHead(200, { ...TABLE.replies["ok"]?.headers, "content-length": 100 });
    response.write("{", () => response.destroy());
  } else if (name !== "hang") {
    const { status, headers = {}, text = "", problem: members } = TABLE.replies[name] as TableReply;
    send(
      response,
      members ? problem(status, members.type, members) : { status, headers, body: text },
    );
  }
}

async function check(call: Call, expected: Case): Promise<void> {
  await using stack = new AsyncDisposableStack();
  const nodes: ScriptedNode[] = [];
  for (const _ of expected.nodes) {
    nodes.push(stack.use(await scriptedNode((_request, response) => reply("ok", response))));
  }
  const client = stack.use(new Client({ urls: nodes.map(({ url }) => url), timeout: "1m" }));
  // The order of the nodes is random, so a first request shows where the client begins.
  await client.bucket("b").put("k", "x");
  nodes.sort((one, other) => other.requests.length - one.requests.length);
  for (const [index, node] of nodes.entries()) {
    const script = expected.nodes[index] ?? [];
    node.requests = [];
    node.handler = (_request, response) =>
      reply(script[Math.min(node.requests.length, script.length) - 1] ?? "", response);
    if (script[0] === "refused") {
      await node.stop();
    }
  }

  const result = call(
    client.bucket("b"),
    { timeout: `${expected.timeout_ms ?? 60_000}ms` },
    client,
  );
  if (expected.error) {
    await assert.rejects(result, (error) => checkError(error, expected));
  } else {
    await result;
  }
  checkRequests(nodes, expected);
}

function checkError(error: unknown, { error: expected }: Case): true {
  assert.ok(error instanceof QuorateError, String(error));
  assert.equal(error instanceof ProblemError ? error.status : undefined, expected?.status);
  assert.equal(error.isOutcomeUnknown, expected?.outcome_unknown);
  assert.equal(error.isRetryable, expected?.retryable);
  assert.equal(error.isTimeout, expected?.timeout ?? error.isTimeout);
  return true;
}

function checkRequests(nodes: ScriptedNode[], expected: Case): void {
  const sent = nodes.map(({ requests }) => requests.length);
  assert.deepEqual(sent, expected.sent ?? sent);
  const documents = nodes
    .flatMap(({ requests }) => requests.map(({ body }) => body.toString()))
    .map(
      (body) => (body.startsWith("{") ? JSON.parse(body) : {}) as { retry?: true; op_id?: string },
    );
  const retries = documents.map(({ retry }) => retry ?? false);
  assert.deepEqual(retries, expected.retries ?? retries);
  if (expected.op_ids) {
    const distinct = [...new Set(documents.map(({ op_id }) => op_id))];
    assert.ok(!distinct.includes(undefined));
    const letters = documents.map(({ op_id }) => "abcdefgh"[distinct.indexOf(op_id)]);
    assert.equal(letters.join(""), expected.op_ids);
  }
}

for (const expected of TABLE.cases) {
  for (const name of expected.calls.flatMap((call) => TABLE.groups[call] ?? call)) {
    test(`${expected.name}: ${name}`, () => check(CALLS[name] as Call, expected));
  }
}

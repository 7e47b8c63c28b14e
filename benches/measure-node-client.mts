#!/usr/bin/env node
// Compares the CPU time per request of the Node.js client with that of ioredis.

import { type ChildProcess, fork } from "node:child_process";
import { once } from "node:events";
import { resolve } from "node:path";
import { parseArgs } from "node:util";
import { Redis } from "../crates/client-node/node_modules/ioredis/built/index.js";
import { Client as HttpClient } from "../crates/client-node/node_modules/undici/index.js";
import { Client } from "../crates/client-node/src/index.ts";
import { type DevCluster, startDev } from "../crates/client-node/tests/support/dev.ts";

const USAGE = `usage: benches/measure-node-client.mts [--binary PATH] [--rounds 5] [--seconds 1]

Starts \`quorate dev\`, and sends gets and puts of 1 KiB to one of its three nodes, with ioredis,
with the Node.js client, and with nothing but its HTTP library. Each has a process of its own, and
they take turns. The table has the median CPU time of that whole process per key, and the median of
each round's ratio to ioredis. The batch rows compare one batch with 100 commands in flight.

Run \`npm ci\` in crates/client-node first.

  --binary   the server. Default: QUORATE_BINARY, or target/release/quorate`;

const VALUE = "x".repeat(1024);
const KEYS = 1000;
/** V8 optimises the code during the first requests, which takes more CPU time than they do. */
const WARM_UP_KEYS = 10_000;

type Operation = "get" | "put";
type Send = (operation: Operation, keys: string[]) => Promise<unknown>;

/** A run ends after `keys` keys or `seconds`, whichever comes first. */
interface Run {
  operation: Operation;
  inFlight: number;
  batchSize: number;
  keys: number;
  seconds: number;
}

function ioredis(url: string): Send {
  const redis = new Redis(url);
  return (operation, [key = ""]) => (operation === "get" ? redis.get(key) : redis.set(key, VALUE));
}

function quorate(url: string): Send {
  const client = new Client({ urls: [url], timeout: "1m" });
  const bucket = client.bucket("bench");
  return async (operation, keys) => {
    if (keys.length > 1) {
      const value = operation === "put" && { value: VALUE };
      const batch = keys.map((key) => ({ op: operation, bucket: bucket.name, key, ...value }));
      return (await client.batch(batch)).map((entry) => entry.text());
    }
    const [key = ""] = keys;
    return operation === "get" ? (await bucket.get(key)).text() : await bucket.put(key, VALUE);
  };
}

/** The least that a client on undici can cost: no timeouts, no retries, and no decoding. */
function undici(url: string): Send {
  const idle: HttpClient[] = [];
  return (operation, [key = ""]) =>
    new Promise<void>((resolve, reject) => {
      const http = idle.pop() ?? new HttpClient(url, { headersTimeout: 0, bodyTimeout: 0 });
      const method = operation === "get" ? "GET" : "PUT";
      const body = operation === "get" ? null : VALUE;
      http.dispatch(
        { method, path: `/v1/buckets/bench/keys/${key}`, body },
        {
          onRequestStart: () => {},
          onResponseStart: () => {},
          onResponseData: () => {},
          onResponseEnd: () => {
            idle.push(http);
            resolve();
          },
          onResponseError: (_, error) => reject(error),
        },
      );
    });
}

const CLIENTS = { ioredis, quorate, undici };
type ClientName = keyof typeof CLIENTS;

/** Returns the CPU time per key, in microseconds. */
async function measure(send: Send, run: Run): Promise<number> {
  const endMs = performance.now() + 1000 * run.seconds;
  const before = process.cpuUsage();
  let count = 0;
  async function sendInLoop(): Promise<void> {
    while (count < run.keys && performance.now() < endMs) {
      const keys: string[] = [];
      while (keys.length < run.batchSize) {
        count += 1;
        keys.push(`key-${count % KEYS}`);
      }
      await send(run.operation, keys);
    }
  }
  await Promise.all(Array.from({ length: run.inFlight }, sendInLoop));
  const { user, system } = process.cpuUsage(before);
  return (user + system) / count;
}

/** Executes the runs that the parent process sends. */
function serve(name: ClientName, url: string): void {
  const send = CLIENTS[name](url);
  process.on("disconnect", () => process.exit());
  process.on("message", (run: Run) => {
    void measure(send, run).then((cpuUs) => process.send?.(cpuUs));
  });
}

async function runIn(worker: ChildProcess, run: Run): Promise<number> {
  const exited = new AbortController();
  const onExit = () => exited.abort();
  worker.once("exit", onExit).send(run);
  const [cpuUs] = (await once(worker, "message", { signal: exited.signal })) as [number];
  worker.off("exit", onExit);
  return cpuUs;
}

function median(numbers: number[]): number {
  return numbers.toSorted((a, b) => a - b)[Math.floor(numbers.length / 2)] ?? NaN;
}

/** Formats the CPU time of a client's rounds, with its ratio to those of ioredis. */
function cell(cpuUs: number[], baselineUs: number[]): string {
  const ratio = median(cpuUs.map((us, round) => us / (baselineUs[round] ?? NaN)));
  return cpuUs.length > 0 ? `${median(cpuUs).toFixed(0)} (${ratio.toFixed(1)} ×)` : "";
}

async function compare(dev: DevCluster, rounds: number, seconds: number): Promise<void> {
  const { url = "", redis = "" } = dev.nodes[0] ?? {};
  const start = (name: ClientName, to: string) =>
    fork(import.meta.filename, ["--worker", name, to]);
  using baseline = start("ioredis", `redis://${redis}`);
  using client = start("quorate", url);
  using library = start("undici", url);
  for (const operation of ["put", "get"] as const) {
    const warmUp = { operation, inFlight: 32, batchSize: 1, keys: WARM_UP_KEYS, seconds: 600 };
    for (const worker of [baseline, client, library]) {
      await runIn(worker, warmUp);
    }
  }
  console.log("| CPU in µs | ioredis | Node.js client | undici alone |");
  console.log("|---|---|---|---|");
  const shapes = [
    { name: "1 in flight", inFlight: 1, batchSize: 1 },
    { name: "100 in flight", inFlight: 100, batchSize: 1 },
    { name: "100 in a batch", inFlight: 1, batchSize: 100 },
  ];
  for (const { name, inFlight, batchSize } of shapes) {
    for (const operation of ["get", "put"] as const) {
      const run = { operation, inFlight, batchSize, keys: Number.MAX_SAFE_INTEGER, seconds };
      const baselineRun = { ...run, inFlight: inFlight * batchSize, batchSize: 1 };
      const baselineUs: number[] = [];
      const clientUs: number[] = [];
      const libraryUs: number[] = [];
      for (let round = 0; round < rounds; round += 1) {
        baselineUs.push(await runIn(baseline, baselineRun));
        clientUs.push(await runIn(client, run));
        if (batchSize === 1) {
          libraryUs.push(await runIn(library, run));
        }
      }
      const cells = [clientUs, libraryUs].map((cpuUs) => cell(cpuUs, baselineUs)).join(" | ");
      console.log(`| ${operation}, ${name} | ${median(baselineUs).toFixed(0)} | ${cells} |`);
    }
  }
}

const releaseBinary = resolve(import.meta.dirname, "../target/release/quorate");
const { values: options, positionals } = parseArgs({
  allowPositionals: true,
  options: {
    binary: { type: "string", default: process.env["QUORATE_BINARY"] ?? releaseBinary },
    rounds: { type: "string", default: "5" },
    seconds: { type: "string", default: "1" },
    worker: { type: "string" },
    help: { type: "boolean", short: "h" },
  },
});
if (options.help) {
  console.log(USAGE);
} else if (options.worker) {
  serve(options.worker as ClientName, positionals[0] ?? "");
} else {
  await using dev = await startDev(options.binary);
  await compare(dev, Number(options.rounds), Number(options.seconds));
}

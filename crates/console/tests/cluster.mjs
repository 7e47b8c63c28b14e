// Starts real nodes and a browser for the tests and the screenshots.

import { execFile, spawn } from "node:child_process";
import { createSocket } from "node:dgram";
import { once } from "node:events";
import { accessSync, constants } from "node:fs";
import { mkdtemp, rm } from "node:fs/promises";
import { createServer } from "node:net";
import { tmpdir } from "node:os";
import { createInterface } from "node:readline";
import { promisify } from "node:util";
import { chromium } from "playwright-core";

export const binary = process.env.QUORATE_BINARY ?? "../../target/debug/quorate";
// A server reads variables whose names begin with QUORATE_ as settings.
export const ownEnv = Object.entries(process.env).filter(([name]) => !name.startsWith("QUORATE_"));
// Unless a test says otherwise, clients need no token, and a write creates its bucket.
const openSettings = { QUORATE_HTTP_AUTHENTICATION: "none", QUORATE_AUTO_CREATE_BUCKETS: "true" };

export const sleep = (milliseconds) => new Promise((resolve) => setTimeout(resolve, milliseconds));

/** Waits until `check` returns something true, for half a minute at most. */
export async function until(what, check) {
  for (let attempt = 0; attempt < 300; attempt++) {
    const found = await check();
    if (found) return found;
    await sleep(100);
  }
  throw new Error(`after 30 s, this still does not hold: ${what}`);
}

async function isFree(port) {
  const udp = createSocket("udp4");
  const tcp = createServer();
  try {
    udp.bind(port, "127.0.0.1");
    tcp.listen(port, "127.0.0.1");
    await Promise.all([once(udp, "listening"), once(tcp, "listening")]);
    return true;
  } catch {
    return false;
  } finally {
    udp.close();
    tcp.close();
  }
}

const FIRST_LOCK_PORT = 9_800;

/** Reserves a block of 30 ports until this process exits: see tests/src/ports.rs. */
export async function freePorts(count) {
  for (let block = 0; block < 200; block++) {
    const lock = createSocket("udp4").unref();
    const listening = once(lock, "listening").catch(() => false);
    lock.bind(FIRST_LOCK_PORT + block, "127.0.0.1");
    const ports = Array.from({ length: count }, (_, at) => 10_000 + block * 30 + at);
    if ((await listening) && (await Promise.all(ports.map(isFree))).every(Boolean)) return ports[0];
    lock.close();
  }
  throw new Error("no free block of ports");
}

export async function isReady(url) {
  try {
    return (await fetch(`${url}/readyz`)).ok;
  } catch {
    return false;
  }
}

/** A cluster of processes on this machine. */
export class Cluster {
  nodes = [];

  /** Starts a cluster with these settings and options of `quorate init`. */
  static async start({ nodes = 3, settings = {}, options = [] } = {}) {
    const cluster = new Cluster();
    cluster.env = { ...Object.fromEntries(ownEnv), ...openSettings, ...settings };
    cluster.dir = await mkdtemp(`${tmpdir()}/quorate-console-`);
    const base = (await freePorts(nodes)) - 1;
    await cluster.run(
      "init",
      `${cluster.dir}/c`,
      "--nodes",
      nodes,
      "--base-port",
      base,
      ...options,
    );
    cluster.urls = Array.from({ length: nodes }, (_, at) => `http://127.0.0.1:${base + at + 1}`);
    cluster.urls.forEach((_, at) => cluster.startNode(at));
    await Promise.all(cluster.urls.map((url) => until(`${url} is ready`, () => isReady(url))));
    return cluster;
  }

  /** Runs a command, and returns what it prints. */
  async run(...args) {
    const env = { ...Object.fromEntries(ownEnv), QUORATE_CONFIG: `${this.dir}/c/client.toml` };
    const { stdout } = await promisify(execFile)(binary, args.map(String), { env });
    return stdout;
  }

  startNode(at) {
    const config = `${this.dir}/c/node-${at + 1}.toml`;
    this.nodes[at] = spawn(binary, ["server", "--config", config], {
      env: this.env,
      stdio: "ignore",
    });
  }

  async killNode(at) {
    this.nodes[at].kill("SIGKILL");
    await once(this.nodes[at], "exit");
  }

  async stop() {
    const running = this.nodes.filter((node) => node.exitCode === null && node.signalCode === null);
    await Promise.all(running.map((node) => (node.kill("SIGKILL"), once(node, "exit"))));
    await rm(this.dir, { recursive: true });
  }
}

/** Starts `quorate dev` with these arguments. */
export async function startDev(...args) {
  const dev = spawn(binary, ["dev", "--http-port", "0", "-o", "json", ...args], {
    env: Object.fromEntries(ownEnv),
    stdio: ["ignore", "pipe", "ignore"],
  });
  const [line] = await once(createInterface(dev.stdout), "line");
  const { nodes } = JSON.parse(line);
  const urls = nodes.map((node) => node.url);
  const redis = nodes.map((node) => node.redis);
  await Promise.all(urls.map((url) => until(`${url} is ready`, () => isReady(url))));
  return { urls, redis, stop: () => (dev.kill("SIGTERM"), once(dev, "exit")) };
}

function browserPath() {
  const names = ["chromium", "chromium-browser", "google-chrome"];
  const paths = process.env.PATH.split(":").flatMap((dir) => names.map((name) => `${dir}/${name}`));
  for (const path of [process.env.CHROMIUM, ...paths]) {
    try {
      accessSync(path, constants.X_OK);
      return path;
    } catch {
      // It is not there.
    }
  }
  throw new Error(
    "Chromium is not installed: install it, or set CHROMIUM to the path of a Chromium browser",
  );
}

export function startBrowser() {
  return chromium.launch({ executablePath: browserPath(), args: ["--disable-quic"] });
}

/** Stores examples of all kinds of values. */
export async function storeExamples(url) {
  const send = async (method, path, body, headers = {}) => {
    const response = await fetch(`${url}/v1/buckets/${path}`, { method, body, headers });
    if (!response.ok) throw new Error(`${method} ${path}: ${await response.text()}`);
  };
  const json = { "content-type": "application/json" };
  for (const [name, kind] of [
    ["carts", "multi-value"],
    ["likes", "counter"],
    ["tags", "set"],
    ["people", "map"],
  ]) {
    await send("PUT", name, JSON.stringify({ kind }), json);
  }
  await send(
    "PUT",
    "carts/keys/bob",
    JSON.stringify({ items: ["bread", "jam"], paid: true }),
    json,
  );
  await send("PUT", "carts/keys/notes", "bring a bag", { "content-type": "text/plain" });
  const shape = '<rect width="40" height="20" rx="4" fill="#0a6a6d"/>';
  const picture = `<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 40 20">${shape}</svg>`;
  await send("PUT", "carts/keys/logo", picture, { "content-type": "image/svg+xml" });
  const bytes = new Uint8Array(600).map((_, at) => at);
  await send("PUT", "carts/keys/bytes", bytes, { "content-type": "application/octet-stream" });
  // Two clients put without having seen the other's value.
  for (const items of [
    ["tea", "milk"],
    ["tea", "apples"],
  ]) {
    const body = JSON.stringify({ items, paid: false });
    await send("PUT", "carts/keys/ada", body, { ...json, "quorate-context": "none" });
  }
  await send("POST", "likes/crdt/page%2F1", JSON.stringify({ increment: 41 }), json);
  await send("POST", "tags/crdt/photo", JSON.stringify({ add: ["sea", "summer", "2026"] }), json);
  const person = { visits_counter: { increment: 3 }, name_register: "Ada" };
  await send("POST", "people/crdt/ada", JSON.stringify({ update: person }), json);
}

// How a client finds its cluster, and connects with TLS and a token.

import assert from "node:assert/strict";
import { spawnSync } from "node:child_process";
import { mkdir, mkdtempDisposable, readFile, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterEach, test } from "node:test";
import { Client } from "../src/index.ts";
import { createCluster, run } from "./support/processes.ts";
import { client, newKey } from "./support/shared.ts";
import { WAIT_MAX } from "./support/until.ts";

const { XDG_STATE_HOME: stateHome } = process.env;
afterEach(() => {
  process.env["XDG_STATE_HOME"] = stateHome;
  delete process.env["QUORATE_CONFIG"];
});

test("the running dev cluster is found", async () => {
  const key = newKey();
  await client.bucket("discovery").put(key, "x", { w: "all" });
  await using found = new Client({ timeout: WAIT_MAX });
  assert.equal((await found.bucket("discovery").get(key)).text(), "x");
});

test("a dev cluster that has stopped or crashed is not found", async () => {
  await using state = await mkdtempDisposable(join(tmpdir(), "quorate-state-"));
  process.env["XDG_STATE_HOME"] = state.path;
  await mkdir(join(state.path, "quorate"));
  const crashed = { pid: spawnSync("true").pid, client_config: "client.toml" };
  for (const content of ["", JSON.stringify(crashed)]) {
    await writeFile(join(state.path, "quorate/dev.json"), content);
    assert.throws(() => new Client(), /start `quorate dev`/);
  }
});

test("an unreadable QUORATE_CONFIG is named", async () => {
  await using directory = await mkdtempDisposable(join(tmpdir(), "quorate-config-"));
  for (const path of [directory.path, join(directory.path, "missing.toml")]) {
    process.env["QUORATE_CONFIG"] = path;
    assert.throws(() => new Client(), /cannot read .*; set QUORATE_CONFIG to a client.toml/);
  }
});

test("invalid files are named but not quoted", async () => {
  await using directory = await mkdtempDisposable(join(tmpdir(), "quorate-config-"));
  const config = join(directory.path, "client.toml");
  process.env["QUORATE_CONFIG"] = config;
  await writeFile(config, 'endpoints = ["127.0.0.1:7401"]\n');
  assert.throws(() => new Client(), /has no URLs/);
  await writeFile(config, "Authorization: Bearer secret\n");
  assert.throws(() => new Client(), { message: `invalid TOML in line 1 of ${config}` });
  await writeFile(config, '\uFEFFurls = ["http://127.0.0.1:7401"]\n', "utf16le");
  const tokenFile = join(directory.path, "client/token.header");
  await mkdir(join(directory.path, "client"));
  await writeFile(tokenFile, "secret\n");
  const message = `invalid token file ${tokenFile}: expected 'Authorization: Bearer TOKEN'`;
  assert.throws(() => new Client(), { message });
  assert.ok(new Client({ token: "another" }));
});

test("a client verifies the node, and sends the first token only to its own URLs", async () => {
  await using cluster = await createCluster(1);
  const [node] = cluster.nodes;
  const certificate = join(cluster.directory, "https.pem");
  const key = join(cluster.directory, "https.key");
  const request = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 1";
  const name = "-subj /CN=localhost -addext subjectAltName=IP:127.0.0.1";
  await run("openssl", [...`${request} ${name}`.split(" "), "-out", certificate, "-keyout", key]);
  node?.start({ QUORATE_HTTP_CERTIFICATE: certificate, QUORATE_HTTP_KEY: key });
  const urls = [`https://127.0.0.1:${node?.port}`];
  const config = join(cluster.directory, "https.toml");
  await writeFile(config, `urls = ${JSON.stringify(urls)}`);
  process.env["QUORATE_CONFIG"] = config;

  // The client retries until the node is up.
  const options = { tls: { ca: await readFile(certificate) }, timeout: WAIT_MAX };
  await using secure = new Client(options);
  const bucket = await secure.bucket("b").ensure();
  await bucket.put("ada", "milk");
  await using watch = bucket.watch("ada");
  assert.equal((await watch.next()).value?.text(), "milk");

  for (const other of [{ urls }, { token: "" }, { token: "wrong" }]) {
    await using anonymous = new Client({ ...options, ...other });
    await assert.rejects(anonymous.buckets(), { status: 401 });
  }
  await using withoutToken = new Client({ ...options, urls });
  await assert.rejects(withoutToken.buckets(), /pass the option 'token'.*token\.header/);
  const untrusted = new Client({ timeout: "300ms" }).bucket("b").delete("ada");
  await assert.rejects(untrusted, { name: "NoResponseError", isOutcomeUnknown: false });
});

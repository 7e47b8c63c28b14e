// Starts one process with two nodes behind a machine address, which requires HTTPS and tokens.

import { execFile, spawn } from "node:child_process";
import { mkdtemp } from "node:fs/promises";
import { tmpdir } from "node:os";
import { promisify } from "node:util";
import { Cluster, binary, freePorts, ownEnv, until } from "./cluster.mjs";

async function createCertificate(certificate, key) {
  const request = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 1";
  const name = "-subj /CN=localhost -addext subjectAltName=IP:127.0.0.1";
  const args = [...request.split(" "), ...name.split(" "), "-out", certificate, "-keyout", key];
  await promisify(execFile)("openssl", args);
}

/** Returns a cluster with `url` for clients, and `adminUrl` for administrators. */
export async function startMachine() {
  const cluster = new Cluster();
  cluster.dir = await mkdtemp(`${tmpdir()}/quorate-console-`);
  const port = await freePorts(4);
  const adminAddress = `127.0.0.1:${port + 3}`;
  cluster.url = `https://127.0.0.1:${port}`;
  cluster.adminUrl = `http://${adminAddress}`;
  const env = {
    ...Object.fromEntries(ownEnv),
    QUORATE_HTTP_CERTIFICATE: `${cluster.dir}/https.pem`,
    QUORATE_HTTP_KEY: `${cluster.dir}/https.key`,
    QUORATE_MACHINE_ADMIN_LISTEN: adminAddress,
  };
  await createCertificate(env.QUORATE_HTTP_CERTIFICATE, env.QUORATE_HTTP_KEY);
  const layout = ["--nodes", 2, "--nodes-per-machine", 2, "--base-port", port];
  await cluster.run("init", `${cluster.dir}/c`, ...layout);
  const config = `${cluster.dir}/c/machine-1.toml`;
  cluster.nodes.push(spawn(binary, ["server", "--config", config], { env, stdio: "ignore" }));
  await until("both nodes are ready", async () => {
    const response = await fetch(`${cluster.adminUrl}/readyz?all`).catch(() => undefined);
    return response?.ok;
  });
  return cluster;
}

// A cluster with one process per node and the default settings, so clients need a token.

import { type ChildProcess, execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempDisposable } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { promisify } from "node:util";
import { binary, CLEAN_ENV } from "./dev.ts";
import { reservePorts } from "./ports.ts";

export const run = promisify(execFile);

export class NodeProcess implements AsyncDisposable {
  readonly port: number;
  readonly #config: string;
  #process: ChildProcess | undefined;
  #exit: Promise<unknown> | undefined;

  constructor(config: string, port: number) {
    this.#config = config;
    this.port = port;
  }

  /** `settings` are environment variables. */
  start(settings: Record<string, string> = {}): void {
    const env = { ...CLEAN_ENV, ...settings };
    this.#process = spawn(binary(), ["server", "--config", this.#config], { env, stdio: "ignore" });
    this.#exit = once(this.#process, "exit");
  }

  signal(signal: NodeJS.Signals): void {
    this.#process?.kill(signal);
  }

  async stop(signal: "SIGTERM" | "SIGKILL"): Promise<void> {
    this.signal(signal);
    await this.#exit;
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.stop("SIGKILL");
  }
}

export interface ProcessCluster extends AsyncDisposable {
  directory: string;
  /** The path of `client.toml`. */
  config: string;
  nodes: NodeProcess[];
}

/** Creates the files of a cluster. Its nodes are not started yet. */
export async function createCluster(count: number): Promise<ProcessCluster> {
  await using stack = new AsyncDisposableStack();
  const temporary = stack.use(await mkdtempDisposable(join(tmpdir(), "quorate-node-")));
  const directory = join(temporary.path, "cluster");
  const first = await reservePorts(count);
  const options = ["--nodes", `${count}`, "--base-port", `${first - 1}`];
  await run(binary(), ["init", directory, ...options], { env: CLEAN_ENV });
  const nodes = Array.from({ length: count }, (_, index) =>
    stack.use(new NodeProcess(join(directory, `node-${index + 1}.toml`), first + index)),
  );
  const cleanup = stack.move();
  const config = join(directory, "client.toml");
  return { directory, config, nodes, [Symbol.asyncDispose]: () => cleanup.disposeAsync() };
}

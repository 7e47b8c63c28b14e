// Reserves ports across processes. tests/src/ports.rs describes the protocol.

import { createSocket } from "node:dgram";
import { once } from "node:events";
import { createServer } from "node:net";

const FIRST_PORT = 10_000;
const BLOCK_SIZE = 30;
const BLOCKS = 200;
const FIRST_LOCK_PORT = 9800;

const unusedPorts = freePorts();

/**
 * Reserves consecutive ports until this process exits, and returns the first.
 *
 * No port is used twice, so the background requests of one test cannot reach the server of another.
 */
export async function reservePorts(count: number): Promise<number> {
  const ports: number[] = [];
  while (ports.length < count) {
    const { value: port } = await unusedPorts.next();
    if (port !== (ports.at(-1) ?? NaN) + 1) {
      ports.length = 0;
    }
    ports.push(port);
  }
  return Math.min(...ports);
}

async function* freePorts(): AsyncGenerator<number, never> {
  for (let block = 0; block < BLOCKS; block += 1) {
    const lock = createSocket("udp4").bind(FIRST_LOCK_PORT + block, "127.0.0.1");
    lock.unref();
    if (!(await isListening(lock))) {
      lock.close();
      continue;
    }
    const first = FIRST_PORT + block * BLOCK_SIZE;
    for (let port = first; port < first + BLOCK_SIZE; port += 1) {
      if (await isFree(port)) {
        yield port;
      }
    }
  }
  throw new Error("no free ports");
}

async function isFree(port: number): Promise<boolean> {
  await using udp = createSocket("udp4").bind(port, "127.0.0.1");
  if (!(await isListening(udp))) {
    return false;
  }
  await using tcp = createServer().listen(port, "127.0.0.1");
  return await isListening(tcp);
}

async function isListening(socket: NodeJS.EventEmitter): Promise<boolean> {
  return await once(socket, "listening").then(
    () => true,
    () => false,
  );
}

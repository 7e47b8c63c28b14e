// HTTP servers on loopback, for the failures that real nodes cannot produce on demand.

import { once } from "node:events";
import {
  createServer,
  type IncomingHttpHeaders,
  type IncomingMessage,
  request,
  type ServerResponse,
} from "node:http";
import { buffer } from "node:stream/consumers";
import { reservePorts } from "./ports.ts";

export interface Received {
  method: string;
  /** The path and the query, as sent. */
  target: string;
  query: URLSearchParams;
  headers: IncomingHttpHeaders;
  body: Buffer;
}

export type Handler = (request: Received, response: ServerResponse) => void | Promise<void>;

export interface ScriptedNode extends AsyncDisposable {
  url: string;
  requests: Received[];
  handler: Handler;
  /** The number of open connections. */
  connections(): number;
  /** Refuses connections from now on. The port stays reserved. */
  stop(): Promise<void>;
}

export async function scriptedNode(handler: Handler): Promise<ScriptedNode> {
  const port = await reservePorts(1);
  let connections = 0;
  const server = createServer((incoming, response) => {
    const { method = "", url: target = "", headers } = incoming;
    const query = new URLSearchParams(target.split("?")[1]);
    buffer(incoming).then(
      (body) => {
        const received = { method, target, query, headers, body };
        node.requests.push(received);
        return node.handler(received, response);
      },
      () => response.destroy(),
    );
  });
  server.on("connection", (socket) => {
    connections += 1;
    socket.on("close", () => (connections -= 1));
  });
  await once(server.listen(port, "127.0.0.1", 4096), "listening");
  const node: ScriptedNode = {
    url: `http://127.0.0.1:${port}`,
    requests: [],
    handler,
    connections: () => connections,
    async stop() {
      const closed = new Promise((resolve) => server.close(resolve));
      server.closeAllConnections();
      await closed;
    },
    [Symbol.asyncDispose]: () => node.stop(),
  };
  return node;
}

/** A complete response. */
export interface Reply {
  status: number;
  headers?: IncomingHttpHeaders;
  body?: string | Buffer;
}

export function send(response: ServerResponse, { status, headers = {}, body }: Reply): void {
  response.writeHead(status, headers).end(body);
}

/** Returns a handler that sends these replies in order, and the last of them forever. */
export function inOrder(...replies: Reply[]): Handler {
  let count = 0;
  return (_, response) => {
    send(response, replies[Math.min(count, replies.length - 1)] ?? { status: 500 });
    count += 1;
  };
}

export function problem(status: number, kind: string, members: object = {}): Reply {
  const document = { title: "Title", detail: "Detail.", status, ...members };
  return {
    status,
    headers: { "content-type": "application/problem+json", "quorate-context": "none" },
    body: JSON.stringify({ ...document, type: `urn:quorate:problem:${kind}` }),
  };
}

export const STORED: Reply = { status: 204, headers: { "quorate-context": "context" } };
export const ABSENT = problem(404, "key-not-found");

export function found(json: unknown, headers: IncomingHttpHeaders = {}): Reply {
  const usual = { "quorate-context": "context", etag: '"dot"', "content-type": "application/json" };
  return { status: 200, headers: { ...usual, ...headers }, body: JSON.stringify(json) };
}

/** Sends a received request to a real node, and returns its response. */
export async function forward(url: string, received: Received): Promise<Required<Reply>> {
  const { method, target: path, headers, body } = received;
  const outgoing = request(url, { method, path, headers, agent: false }).end(body);
  const [incoming] = (await once(outgoing, "response")) as [IncomingMessage];
  return {
    status: incoming.statusCode ?? 0,
    headers: incoming.headers,
    body: await buffer(incoming),
  };
}

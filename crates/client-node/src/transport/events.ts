// Server-sent events, in the form in which nodes send them.

import { NoResponseError, QuorateError } from "../errors.ts";
import { type Connection, describeNetworkError } from "./connection.ts";
import type { Endpoint } from "./endpoint.ts";
import { Response } from "./response.ts";
import type { Sender } from "./sender.ts";

/** Nodes send a keepalive every 15 s. The client reconnects after missing two. */
const IDLE_TIMEOUT_MS = 40_000;

/** An event. Missing fields are empty. */
export interface ServerEvent {
  name: string;
  data: string;
  id: string;
}

export interface StreamRequest {
  /** The path with its query. */
  path: string;
  lastId: string;
  /** How long to wait for the response headers. */
  openTimeoutMs: number;
  /** Closes the connection at once, also while the caller does not wait for an event. */
  signal: AbortSignal;
}

/** Yields the events of one connection, which does not count towards the concurrency limit. */
export async function* openEventStream(
  sender: Sender,
  node: Endpoint,
  request: StreamRequest,
): AsyncGenerator<ServerEvent, void> {
  const connection = node.connect();
  const close = () => void connection.close();
  request.signal.addEventListener("abort", close);
  try {
    const body = await open(sender, node, connection, request);
    for await (const event of parseEvents(body)) {
      request.signal.throwIfAborted();
      yield event;
    }
  } catch (error) {
    throw error instanceof QuorateError ? error : noResponse(node, describeNetworkError(error));
  } finally {
    request.signal.removeEventListener("abort", close);
    await connection.close();
  }
}

async function open(
  sender: Sender,
  node: Endpoint,
  connection: Connection,
  { path, lastId, openTimeoutMs }: StreamRequest,
): Promise<AsyncIterable<Buffer>> {
  let isTimeout = false;
  using _timer = setTimeout(() => {
    isTimeout = true;
    void connection.close();
  }, openTimeoutMs);
  try {
    const headers = [...sender.commonHeaders(), "accept", "text/event-stream"];
    headers.push("last-event-id", lastId);
    const message = { method: "GET", path: node.pathPrefix + path, headers, body: null } as const;
    const stream = await connection.stream(message, IDLE_TIMEOUT_MS);
    if (String(stream.headers["content-type"]).startsWith("text/event-stream")) {
      return stream.body;
    }
    const body = Buffer.from(await stream.body.arrayBuffer());
    const raw = { status: stream.statusCode, headers: stream.headers, body };
    sender.checkStatus(new Response(raw, node.origin, false));
    throw new QuorateError(`no event stream from ${node.origin}; check the URL`);
  } catch (error) {
    throw isTimeout ? noResponse(node, "timed out", isTimeout) : error;
  }
}

function noResponse(node: Endpoint, reason: string, isTimeout = false): NoResponseError {
  return new NoResponseError(`watch failed: no response from ${node.origin}: ${reason}`, {
    isTimeout,
  });
}

/** Splits only at line feeds. `readline` would also split at U+2028, which a value may contain. */
async function* parseEvents(body: AsyncIterable<Buffer>): AsyncGenerator<ServerEvent, void> {
  const decoder = new TextDecoder();
  let fields = new Map<string, string>();
  let partialLine = "";
  for await (const chunk of body) {
    const lines = decoder.decode(chunk, { stream: true }).split("\n");
    lines[0] = partialLine + lines[0];
    partialLine = lines.pop() ?? "";
    for (const line of lines) {
      if (line === "") {
        const { event = "", data = "", id = "" } = Object.fromEntries(fields);
        yield { name: event, data, id };
        fields = new Map();
      } else {
        const colon = line.indexOf(": ");
        fields.set(line.slice(0, Math.max(colon, 0)), line.slice(colon + 2));
      }
    }
  }
}

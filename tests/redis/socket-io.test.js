// Two servers of Socket.IO share their rooms through two nodes, which are in different regions.
import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { once } from "node:events";
import { createServer } from "node:http";
import { test } from "node:test";
import { createAdapter } from "@socket.io/redis-adapter";
import { createClient } from "redis";
import { Server } from "socket.io";
import { io as connect } from "socket.io-client";

const { nodes } = JSON.parse(process.env.NODES ?? "{}");
const urls = [0, 1].map((n) => (nodes ? `redis://${nodes[n].redis}` : process.env.REDIS_URL));
const key = `test-${randomUUID()}`;

// Starts a server, and a browser with this name in its room "lobby".
async function start(t, url, name) {
  const [publisher, subscriber] = [createClient({ url }), createClient({ url })];
  await Promise.all([publisher.connect(), subscriber.connect()]);
  const adapter = createAdapter(publisher, subscriber, { key, requestsTimeout: 60_000 });
  const http = createServer();
  const server = new Server(http, { adapter });
  server.on("connection", (socket) => {
    socket.data.name = name;
    socket.join("lobby");
  });
  // The reply follows the confirmations of the adapter's subscriptions.
  await subscriber.ping();
  await once(http.listen(0, "127.0.0.1"), "listening");
  const browser = connect(`http://127.0.0.1:${http.address().port}`, { transports: ["websocket"] });
  t.after(async () => {
    browser.close();
    await server.close();
    await Promise.all([publisher.close(), subscriber.close()]);
  });
  await next(browser, "connect");
  return { server, browser };
}

const next = (browser, event) => new Promise((resolve) => browser.once(event, resolve));

test("Socket.IO reaches the sockets of another server", { timeout: 180_000 }, async (t) => {
  const ada = await start(t, urls[0], "ada");
  const bob = await start(t, urls[1], "bob");

  const greetings = [ada, bob].map(({ browser }) => next(browser, "greeting"));
  ada.server.to("lobby").emit("greeting", "hello");
  assert.deepEqual(await Promise.all(greetings), ["hello", "hello"]);

  // The adapter waits for as many servers as PUBSUB NUMSUB counts. Under load, a frontend may
  // respond too late.
  let names = [];
  for (let tries = 0; tries < 10 && names.length < 2; tries++) {
    names = (await bob.server.in("lobby").fetchSockets()).map(({ data }) => data.name);
  }
  assert.deepEqual(names.sort(), ["ada", "bob"]);
});

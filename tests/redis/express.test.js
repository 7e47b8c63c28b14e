// Uses the functions of both stores that the site does not need.
import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { test } from "node:test";
import { RedisStore as SessionStore } from "connect-redis";
import { RedisStore as LimitStore } from "rate-limit-redis";
import { createClient } from "redis";

const client = createClient({ url: process.env.REDIS_URL });
await client.connect();
const prefix = `test-${randomUUID()}:`;

test("connect-redis lists, extends and removes sessions", async () => {
  const store = new SessionStore({ client, prefix, ttl: 100 });
  const users = ["ada", "bob", "eve"];
  for (const user of users) await store.set(user, { user, cookie: {} });
  assert.deepEqual((await store.ids()).sort(), users);
  assert.equal(await store.length(), 3);
  assert.deepEqual((await store.all()).map(({ user }) => user).sort(), users);
  await store.touch("ada", { cookie: { expires: new Date(Date.now() + 500_000) } });
  assert.ok((await client.ttl(`${prefix}ada`)) > 400);
  await store.clear();
  assert.equal(await store.length(), 0);
});

test("rate-limit-redis returns, undoes and resets hits", async () => {
  const store = new LimitStore({ prefix, sendCommand: (...args) => client.sendCommand(args) });
  await store.init({ windowMs: 60_000 });
  await store.increment("ada");
  await store.increment("ada");
  await store.decrement("ada");
  const { totalHits, resetTime } = await store.get("ada");
  assert.equal(totalHits, 1);
  assert.ok(resetTime.getTime() > Date.now() + 50_000);
  await store.resetKey("ada");
  // The frontend may have lost the scripts, for example when it started again.
  await client.scriptFlush();
  assert.equal((await store.increment("ada")).totalHits, 1);
});

test.after(() => client.close());

// Uses the frontend through node-redis and ioredis, with both versions of the protocol.
import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { test } from "node:test";
import { Redis } from "ioredis";
import { createClient, RESP_TYPES } from "redis";

const url = process.env.REDIS_URL;
const bytes = Buffer.from(Array.from({ length: 256 }, (_, byte) => byte));

for (const RESP of [2, 3]) {
  test(`node-redis with RESP${RESP}`, async (t) => {
    const client = createClient({ url, RESP });
    client.on("error", (error) => assert.fail(error));
    await client.connect();
    t.after(() => client.close());
    const name = `test-${randomUUID()}`;

    await t.test("strings and counters", async () => {
      const expiration = { type: "EX", value: 100 };
      assert.equal(await client.set(name, "milk", { expiration, condition: "NX" }), "OK");
      assert.equal(await client.set(name, "eggs", { condition: "NX" }), null);
      assert.equal(await client.get(name), "milk");
      assert.ok((await client.ttl(name)) > 90);
      assert.equal(await client.getDel(name), "milk");
      assert.equal(await client.incrBy(name, 7), 7);
      await client.mSet({ [`${name}-1`]: "a", [`${name}-2`]: "b" });
      assert.deepEqual(await client.mGet([`${name}-1`, `${name}-none`]), ["a", null]);
      assert.equal(await client.del([name, `${name}-1`, `${name}-2`]), 3);
    });

    await t.test("hashes and sets", async () => {
      assert.equal(await client.hSet(name, { a: 1, b: "2" }), 2);
      assert.deepEqual({ ...(await client.hGetAll(name)) }, { a: "1", b: "2" });
      assert.equal(await client.hIncrBy(name, "a", 4), 5);
      assert.equal(await client.hDel(name, ["a", "b"]), 2);
      assert.equal(await client.exists(name), 0);
      assert.equal(await client.sAdd(name, ["a", "b"]), 2);
      assert.deepEqual([...(await client.sMembers(name))].sort(), ["a", "b"]);
      assert.deepEqual(await client.smIsMember(name, ["a", "c"]), [1, 0]);
      await assert.rejects(client.get(name), { message: /^WRONGTYPE / });
      assert.equal(await client.del(name), 1);
    });

    await t.test("bytes", async () => {
      const binary = client.withTypeMapping({ [RESP_TYPES.BLOB_STRING]: Buffer });
      const key = Buffer.concat([Buffer.from(name), bytes]);
      await binary.set(key, bytes);
      assert.deepEqual(await binary.get(key), bytes);
      await binary.del(key);
    });

    await t.test("pipelines, transactions and iterators", async () => {
      const keys = Array.from({ length: 25 }, (_, number) => `{${name}}-${number}`);
      // Commands of the same moment are one pipeline.
      await Promise.all(keys.map((key) => client.set(key, key)));
      const found = new Set();
      for await (const page of client.scanIterator({ MATCH: `{${name}}-*`, COUNT: 10 })) {
        for (const key of page) found.add(key);
      }
      assert.deepEqual([...found].sort(), keys.sort());
      const replies = await client.multi().incr(name).expire(name, 100).get(keys[0]).exec();
      assert.deepEqual(replies, [1, 1, keys[0]]);
      assert.equal(await client.unlink([name, ...keys]), 26);
    });

    await t.test("scripts", async () => {
      const options = { keys: [name], arguments: ["3"] };
      const sha = await client.scriptLoad("return redis.call('INCRBY', KEYS[1], ARGV[1])");
      assert.equal(await client.evalSha(sha, options), 3);
      await assert.rejects(client.evalSha("0".repeat(40), options), { message: /^NOSCRIPT / });
    });
  });
}

for (const protocol of [2, 3]) {
  test(`ioredis with RESP${protocol}`, async (t) => {
    const client = new Redis(url, { protocol });
    t.after(() => client.quit());
    const name = `test-${randomUUID()}`;

    await t.test("strings and hashes", async () => {
      assert.equal(await client.set(name, "milk", "PX", 100_000, "NX"), "OK");
      assert.equal(await client.set(name, "eggs", "NX"), null);
      assert.equal(await client.getset(name, "eggs"), "milk");
      assert.equal(await client.pttl(name), -1);
      await assert.rejects(client.hget(name, "a"), { message: /^WRONGTYPE / });
      assert.equal(await client.del(name), 1);
      assert.equal(await client.hset(name, { a: 1, b: 2 }), 2);
      assert.deepEqual(await client.hgetall(name), { a: "1", b: "2" });
      assert.equal(await client.del(name), 1);
    });

    await t.test("bytes", async () => {
      await client.hset(name, bytes, bytes);
      assert.deepEqual(await client.hgetBuffer(name, bytes), bytes);
      assert.equal(await client.unlink(name), 1);
    });

    await t.test("pipelines, transactions and iterators", async () => {
      const pipeline = client.pipeline();
      for (let number = 0; number < 25; number++) pipeline.sadd(name, `element ${number}`);
      assert.deepEqual(await pipeline.exec(), Array(25).fill([null, 1]));
      const found = new Set();
      for await (const page of client.sscanStream(name)) page.forEach((element) => found.add(element));
      assert.equal(found.size, 25);
      for await (const page of client.scanStream({ match: `${name}*` })) {
        for (const key of page) assert.equal(key, name);
      }
      const replies = await client.multi().scard(name).del(name).incr(name).exec();
      assert.deepEqual(replies, [[null, 25], [null, 1], [null, 1]]);
    });

    await t.test("scripts", async () => {
      // The text differs in each run, so that the server does not know it yet.
      const lua = `return redis.call("incrby", KEYS[1], ARGV[1]) -- ${name}`;
      client.defineCommand("add", { numberOfKeys: 1, lua });
      assert.equal(await client.add(name, 4), 5);
      assert.equal(await client.add(name, 4), 9);
    });
  });
}

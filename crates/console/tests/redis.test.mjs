// Edits of Redis values. Each one changes only one item, and keeps the TTL.

import assert from "node:assert/strict";
import { once } from "node:events";
import { connect } from "node:net";
import { after, afterEach, before, test } from "node:test";
import { startBrowser, startDev } from "./cluster.mjs";
import {
  Client,
  assertAccessible,
  button,
  closePages,
  field,
  hoursLeft,
  openPage,
  submit,
} from "./pages.mjs";

let dev;
let browser;
let client;

before(async () => {
  [dev, browser] = await Promise.all([startDev(), startBrowser()]);
  client = new Client(dev.urls[0]);
});

afterEach(() => closePages(browser));

after(async () => {
  await browser?.close();
  await dev?.stop();
});

/** Sends inline commands to the Redis port. */
async function redis(...commands) {
  const [host, port] = dev.redis[0].split(":");
  const socket = connect(port, host).resume();
  socket.write(`${commands.join("\r\n")}\r\nQUIT\r\n`);
  await once(socket, "close");
}

/** Creates a key with a TTL of 5 hours, and opens it. */
async function openKey(key, command) {
  await redis(command, `EXPIRE ${key} 18000`);
  return openPage(browser, `${dev.urls[0]}/#/keys/redis-0/${key}`);
}

async function assertStored(key, value) {
  const found = await client.get("redis-0", key);
  assert.deepEqual(found.value, value);
  assert.equal(hoursLeft(found), 5);
}

test("an edited string keeps its line ends and its TTL", async () => {
  const page = await openKey("text", String.raw`SET text "one\r\ntwo"`);
  await button(page, "Edit").click();
  await page.getByLabel(/^Value/).fill("one\nthree");
  await assertAccessible(page);
  await submit(button(page, "Save"));
  await assertStored("text", { string: "one\r\nthree" });
});

test("a binary string is edited as hex", async () => {
  const page = await openKey("bytes", String.raw`SET bytes "\xff\x00"`);
  await button(page, "Edit").click();
  await button(page, "Edit as hex").click();
  await page.getByLabel("Value in hex").fill("ff 01");
  await submit(button(page, "Save"));
  await assertStored("bytes", { string: "\\xff01" });
});

test("an edit of a hash keeps the other fields", async () => {
  const page = await openKey("person", String.raw`HSET person name Ada old 1 raw "\xff"`);
  await button(page, "Edit name").click();
  await field(page, "Value of name").fill("Ada L.");
  await redis("HSET person city London");
  await assertAccessible(page);
  await submit(button(page, "Save"));
  await submit(button(page, "Remove old"));
  await field(page, "New field").fill("name");
  await field(page, "Value of the new field").fill("1815");
  await button(page, "Add").click();
  await page.getByRole("alert").getByText("already exists").waitFor();
  await field(page, "New field").fill("born");
  await submit(button(page, "Add"));
  const hash = { name: "Ada L.", raw: "\\xff", city: "London", born: "1815" };
  await assertStored("person", { hash });
});

test("elements are added to and removed from a set", async () => {
  const page = await openKey("tags", String.raw`SADD tags sea "\xff"`);
  await field(page, "New element").fill("sun");
  await submit(button(page, "Add"));
  await submit(button(page, "Remove \\xff"));
  await assertStored("tags", { set: ["sea", "sun"] });
});

test("a list loses only the chosen one of equal elements", async () => {
  const page = await openKey("recent", "RPUSH recent b a b c b");
  await button(page, "Remove element 4").waitFor();
  assert.equal(await button(page, "Remove element 2").count(), 0);
  await submit(button(page, "Remove element 4"));
  await field(page, "New element").fill("first");
  await field(page, "Position").selectOption("At the start");
  await submit(button(page, "Add"));
  await assertStored("recent", { list: ["first", "b", "a", "b", "c"] });
});

test("an invalid score is reported, and the input stays", async () => {
  const page = await openKey("ranks", "ZADD ranks 10 ada 9 bob 1 eve");
  await button(page, "Edit bob").click();
  await field(page, "Score of bob").fill("many");
  await submit(button(page, "Save"));
  await page.getByRole("alert").getByText("not a valid float").waitFor();
  assert.equal(await field(page, "Score of bob").inputValue(), "many");
  await field(page, "Score of bob").fill("11.5");
  await submit(button(page, "Save"));
  await submit(button(page, "Remove eve"));
  await assertStored("ranks", { zset: { ada: "10", bob: "11.5" } });
});

/** Runs Redis commands just before the page's next edit reaches the node. */
function beforeNextEdit(page, ...commands) {
  const handle = async (route) => {
    await redis(...commands);
    await route.continue();
  };
  return page.route("**/crdt/*", handle, { times: 1 });
}

test("an edit does not replace a key that now has another type", async () => {
  const page = await openKey("retyped", "SET retyped old");
  await button(page, "Edit").click();
  await page.getByLabel(/^Value/).fill("new");
  await beforeNextEdit(page, "DEL retyped", "SADD retyped a", "EXPIRE retyped 18000");
  await submit(button(page, "Save"));
  await page.getByRole("alert").getByText("WRONGTYPE").waitFor();
  await assertStored("retyped", { set: ["a"] });
});

test("an edit does not recreate a deleted key", async () => {
  const page = await openKey("gone", "SADD gone a");
  await field(page, "New element").fill("b");
  await beforeNextEdit(page, "DEL gone");
  await submit(button(page, "Add"));
  await page.getByRole("alert").getByText("key does not exist").waitFor();
});

// The key list, and the layout of the keys page with many, long and large keys.

import assert from "node:assert/strict";
import { after, afterEach, before, test } from "node:test";
import { Cluster, startBrowser, until } from "./cluster.mjs";
import { Client, button, closePages, openPage, submit } from "./pages.mjs";

let cluster;
let browser;
let client;

before(async () => {
  [cluster, browser] = await Promise.all([Cluster.start({ nodes: 1 }), startBrowser()]);
  client = new Client(cluster.urls[0]);
  const keys = Array.from({ length: 130 }, (_, at) => `key-${1000 + at}`);
  await client.batch(keys.map((key) => ({ op: "put", bucket: "many", key, value: "x" })));
});

afterEach(() => closePages(browser));

after(async () => {
  await browser?.close();
  await cluster?.stop();
});

const openKey = (path, options) => openPage(browser, `${cluster.urls[0]}/#/keys/${path}`, options);

test("the key list follows other clients, and keeps its pages after a save", async () => {
  const page = await openKey("many/key-1000");
  await page.clock.install();
  const keys = page.getByRole("link", { name: /^key-/ });
  await button(page, "Load more").click();
  await until("both pages are visible", async () => (await keys.count()) === 130);

  await page.getByLabel("Value (no content type)").fill("y");
  await submit(button(page, "Save"));
  await client.put("many", "key-2000", "x");
  await until("the list has the new key", async () => {
    await page.clock.fastForward(5000);
    return (await keys.count()) === 131;
  });
});

test("a key from far down the list opens in view", async () => {
  const page = await openKey("many");
  for (const [width, key] of [
    [1280, "key-1050"],
    [390, "key-1099"],
  ]) {
    await page.setViewportSize({ width, height: 600 });
    await page.getByRole("link", { name: key }).click();
    const { y, height } = await page.getByRole("heading", { name: key }).boundingBox();
    assert.ok(y >= 0 && y + height <= 600, `the heading is at ${y} with a width of ${width}`);
  }
});

test("a long key does not squeeze the buttons", async () => {
  const key = "k".repeat(1000);
  await client.put("long", key, "x");
  const page = await openKey(`long/${key}`);
  const remove = await button(page, "Delete").boundingBox();
  const save = await button(page, "Save").boundingBox();
  assert.equal(remove.height, save.height);
});

test("large JSON can be edited, and a text beyond that limit is shown as text", async () => {
  const json = JSON.stringify(Array.from({ length: 341 }, () => "x".repeat(1021)));
  await client.put("large", "json", json, { content_type: "application/json" });
  await client.put("large", "log", "a line\n".repeat(200_000));
  const page = await openKey("large/json");
  await page.getByText("queried the replicas").waitFor();
  assert.equal(await page.getByLabel("Value (application/json)").count(), 1);
  await page.getByRole("link", { name: "log" }).click();
  assert.match(await page.locator(".key pre").textContent(), /^a line\na line\n/);
});

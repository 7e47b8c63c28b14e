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

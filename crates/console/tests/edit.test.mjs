// Edits of every kind of value. Each one changes only what the user has touched.

import assert from "node:assert/strict";
import { after, afterEach, before, test } from "node:test";
import { Cluster, startBrowser } from "./cluster.mjs";
import { Client, button, closePages, hoursLeft, openPage, submit } from "./pages.mjs";

let cluster;
let browser;
let client;

before(async () => {
  [cluster, browser] = await Promise.all([Cluster.start({ nodes: 1 }), startBrowser()]);
  client = new Client(cluster.urls[0]);
  await client.createBucket("sessions", { ttl: "5h" });
  await client.createBucket("settings", { kind: "lww" });
  await client.createBucket("accounts", { consistency: "linearizable" });
});

afterEach(() => closePages(browser));

after(async () => {
  await browser?.close();
  await cluster?.stop();
});

const openKey = (path, options) => openPage(browser, `${cluster.urls[0]}/#/keys/${path}`, options);

test("saving keeps a TTL that was extended during the edit", async () => {
  for (const bucket of ["sessions", "settings", "accounts"]) {
    await client.put(bucket, "extended", "old", { ttl: "1h" });
    const page = await openKey(`${bucket}/extended`);
    await page.getByLabel("Value (text/plain)").fill("new");
    await cluster.run("expire", bucket, "extended", "30d");
    await submit(button(page, "Save"));
    const stored = await client.getValue(bucket, "extended");
    assert.equal(stored.value, "new");
    assert.equal(hoursLeft(stored), 30 * 24, bucket);
  }
});

test("saving does not restore a TTL that was removed during the edit", async () => {
  await client.put("sessions", "persisted", "old", { ttl: "1h" });
  const page = await openKey("sessions/persisted");
  await page.getByLabel("Value (text/plain)").fill("new");
  await cluster.run("persist", "sessions", "persisted");
  await submit(button(page, "Save"));
  const stored = await client.getValue("sessions", "persisted");
  assert.equal(stored.value, "new");
  assert.equal(stored.expires, undefined);
});

test("saving takes the TTL of a value that replaced the edited one", async () => {
  await client.put("settings", "replaced", "old", { ttl: "1h" });
  const page = await openKey("settings/replaced");
  await page.getByLabel("Value (text/plain)").fill("mine");
  await client.put("settings", "replaced", "theirs", { ttl: "2d" });
  await submit(button(page, "Save"));
  const stored = await client.getValue("settings", "replaced");
  assert.equal(stored.value, "mine");
  assert.equal(hoursLeft(stored), 48);
});

test("JSON siblings merge into valid JSON with the same digits", async () => {
  for (const [key, content_type] of [
    ["json", "application/json"],
    ["text", "text/plain"],
  ]) {
    await client.putSibling("prices", key, '{"tea":9.90}', { content_type });
    await client.putSibling("prices", key, '{"jam":2.50}', { content_type });
  }
  const page = await openKey("prices");
  for (const key of ["text", "json"]) {
    await page.getByRole("link", { name: key }).click();
    await page.getByRole("heading", { name: key }).waitFor();
    await submit(button(page, "Save merged value"));
    assert.equal((await client.getValue("prices", key)).value, '{"tea":9.90,"jam":2.50}');
  }
});

// Edits of every kind of value. Each one changes only what the user has touched.

import assert from "node:assert/strict";
import { after, afterEach, before, test } from "node:test";
import { Cluster, startBrowser } from "./cluster.mjs";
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

test("a value that is gone is stored again only with a new TTL", async () => {
  await client.put("sessions", "gone", "old", { ttl: "1h" });
  const page = await openKey("sessions/gone");
  await page.getByLabel("Value (text/plain)").fill("new");
  await client.delete("sessions", "gone");
  await button(page, "Save").click();
  await page.getByText("Enter a TTL to store it again.").waitFor();
  await field(page, "TTL").fill("2h");
  await submit(button(page, "Save"));
  assert.equal(hoursLeft(await client.getValue("sessions", "gone")), 2);
});

test("an edit keeps the content type and the metadata", async () => {
  const stored = { content_type: "application/x-www-form-urlencoded", meta: { note: "a\r\nb" } };
  await client.put("notes", "form", "a=1", stored);
  const page = await openKey("notes/form");
  await page.getByLabel(/^Value/).fill("a=2");
  await submit(button(page, "Save"));
  const { value, content_type, meta } = await client.getValue("notes", "form");
  assert.deepEqual({ value, content_type, meta }, { value: "a=2", ...stored });
});

test("siblings show their TTL and metadata, and the one that is kept has its own", async () => {
  await client.putSibling("sessions", "two", "short", { ttl: "1h", meta: { device: "phone" } });
  await client.putSibling("sessions", "two", "long", { ttl: "none" });
  const page = await openKey("sessions/two");
  const short = page.getByLabel(/^Sibling/).filter({ hasText: "short" });
  const long = page.getByLabel(/^Sibling/).filter({ hasText: "long" });
  assert.match(await short.textContent(), /Expires in .*device: phone.*key expire earlier/);
  assert.match(await long.textContent(), /Does not expire\.Keep this sibling/);
  await submit(button(short, "Keep this sibling"));
  const stored = await client.getValue("sessions", "two");
  assert.deepEqual(stored.meta, { device: "phone" });
  assert.equal(hoursLeft(stored), 1);
});

test("siblings that cannot be merged can be edited into one value", async () => {
  const content_type = "application/json";
  await client.putSibling("prices", "conflict", '{"tea":5}', { content_type });
  await client.putSibling("prices", "conflict", '{"tea":1}', { content_type });
  const page = await openKey("prices/conflict");
  await page.getByText("Cannot merge automatically").waitFor();
  await button(page, "Edit").first().click();
  await page.getByLabel("Value (application/json)").fill('{"tea": 6}');
  await assertAccessible(page);
  await submit(button(page, "Save"));
  assert.equal((await client.getValue("prices", "conflict")).value, '{"tea":6}');
});

test("new JSON is stored as JSON, with the TTL of its bucket", async () => {
  const page = await openKey("sessions/new");
  await page.getByLabel("New value").fill('{"price": 9.90}');
  await submit(button(page, "Save"));
  const stored = await client.getValue("sessions", "new");
  assert.equal(stored.value, '{"price": 9.90}');
  assert.equal(stored.content_type, "application/json");
  assert.equal(hoursLeft(stored), 5);
});

test("the TTL, the content type and the metadata can each be changed alone", async () => {
  const text = "a,b\r\n1,2\n";
  await client.put("notes", "table", text, { meta: { by: "ada", old: "x" } });
  const original = await client.getValue("notes", "table");
  const page = await openKey("notes/table");
  await field(page, "TTL").fill("soon");
  await submit(button(page, "Save"));
  await page.getByRole("alert").getByText("soon").waitFor();
  await field(page, "TTL").fill("3h");
  await submit(button(page, "Save"));
  const { expires, ...unchanged } = await client.getValue("notes", "table");
  assert.deepEqual(unchanged, original);
  assert.equal(hoursLeft({ expires }), 3);

  await field(page, "Content type").fill("text/csv");
  await submit(button(page, "Save"));
  await button(page, "Remove metadata old").click();
  await button(page, "Add metadata").click();
  await field(page, "Metadata name 2").fill("by");
  await page.getByText("Duplicate metadata name “by”.").waitFor();
  await field(page, "Metadata name 2").fill("city");
  await field(page, "Metadata value 2").fill("Zürich");
  await submit(button(page, "Save"));
  const stored = await client.getValue("notes", "table");
  assert.equal(stored.value, text);
  assert.equal(stored.content_type, "text/csv");
  assert.deepEqual(stored.meta, { by: "ada", city: "Zürich" });
  assert.equal(hoursLeft(stored), 3);
});

test("a binary value is edited as hex, or replaced with a file", async () => {
  const content_type = "application/x-custom";
  await client.put("files", "blob", undefined, { value_base64: "/wAB", content_type });
  const storedHex = async () => {
    const stored = await client.getValue("files", "blob");
    assert.equal(stored.content_type, content_type);
    return Buffer.from(stored.value_base64, "base64").toString("hex");
  };
  const page = await openKey("files/blob");
  await button(page, "Edit as hex").click();
  assert.equal(await field(page, "Value in hex").inputValue(), "ff 00 01");
  await field(page, "Value in hex").fill("ff 00 0");
  await page.getByText("Incomplete byte").waitFor();
  await field(page, "Value in hex").fill("ff 00 FE");
  await submit(button(page, "Save"));
  assert.equal(await storedHex(), "ff00fe");

  const upload = (buffer) =>
    field(page, "Replace with a file").setInputFiles({ name: "a.bin", mimeType: "a/b", buffer });
  await upload(Buffer.alloc(8 * 1024 * 1024 + 1));
  await page.getByText("File too large").waitFor();
  await upload(Buffer.from([0x80, 0x0d, 0x0a]));
  await submit(button(page, "Save"));
  assert.equal(await storedHex(), "800d0a");
});

test("each field of a map can be changed, and the others stay", async () => {
  await client.createBucket("people", { kind: "map" });
  const update = {
    name_register: "Ada",
    visits_counter: { increment: 3 },
    admin_flag: true,
    home_map: { update: { tags_set: { add: ["old", "kept"] } } },
  };
  await client.change("people", "ada", { update, ttl: "4h" });
  const page = await openKey("people/ada", { viewport: { width: 390, height: 800 } });
  page.on("dialog", (dialog) => dialog.accept());
  const formOf = (label) => page.locator("form", { has: field(page, label) });
  const enter = async (label, text) => {
    await field(page, label).fill(text);
    await submit(formOf(label).getByRole("button"));
  };
  await field(page, "name_register").fill("Ada L.");
  await client.change("people", "ada", { update: { city_register: "London" } });
  await enter("Amount (visits_counter)", "-10");
  await submit(button(formOf("name_register"), "Save"));
  await submit(button(page, "Remove old (home_map.tags_set)"));
  await submit(button(page, "Remove admin_flag"));
  await field(page, "New field").fill("langs");
  await field(page, "Field type").selectOption("set");
  await button(formOf("New field"), "Add field").click();
  await enter("New element (langs_set)", "en");
  await assertAccessible(page);

  const stored = await client.get("people", "ada");
  assert.deepEqual(stored.value, {
    name_register: "Ada L.",
    city_register: "London",
    visits_counter: -7,
    home_map: { tags_set: ["kept"] },
    langs_set: ["en"],
  });
  assert.equal(hoursLeft(stored), 4);
  await enter("TTL", "none");
  assert.equal((await client.get("people", "ada")).expires, undefined);
});

test("a value that is too large for a batch keeps its properties", async () => {
  const properties = { content_type: "application/x-custom", meta: { by: "ada" } };
  await client.put("files", "large", "small", { ...properties, ttl: "6h" });
  const page = await openKey("files/large");
  const buffer = Buffer.alloc(7 * 1024 * 1024, 0xff);
  await field(page, "Replace with a file").setInputFiles({ name: "a", mimeType: "a/b", buffer });
  await submit(button(page, "Save"));
  const { value_base64, content_type, meta, expires } = await client.getValue("files", "large");
  assert.ok(buffer.equals(Buffer.from(value_base64 ?? "", "base64")));
  assert.deepEqual({ content_type, meta }, properties);
  assert.equal(hoursLeft({ expires }), 6);
});

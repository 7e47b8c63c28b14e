// Tokens with few roles, used over HTTPS at a machine address.

import assert from "node:assert/strict";
import { after, afterEach, before, test } from "node:test";
import { startBrowser } from "./cluster.mjs";
import { startMachine } from "./machine.mjs";
import { assertAccessible, button, closePages, openPage, submit } from "./pages.mjs";

let machine;
let browser;
let reader;
let writer;

async function createToken(name, ...options) {
  return JSON.parse(await machine.run("access", "create", name, ...options, "-o", "json")).token;
}

before(async () => {
  [machine, browser] = await Promise.all([startMachine(), startBrowser()]);
  await machine.run("bucket", "create", "news");
  await machine.run("bucket", "create", "payroll");
  await machine.run("bucket", "create", "likes", "--kind", "counter");
  await machine.run("counter", "add", "likes", "home");
  await machine.run("put", "news", "headline", "Rain");
  await machine.run("put", "payroll", "ada", "5000");
  reader = await createToken("reader", "--role", "read", "--bucket", "news,likes");
  writer = await createToken("writer", "--role", "write", "--bucket", "payroll");
});

afterEach(() => closePages(browser));

after(async () => {
  await browser?.close();
  await machine?.stop();
});

// The test's certificate is self-signed.
const open = (url) => openPage(browser, url, { ignoreHTTPSErrors: true });

async function signIn(page, token) {
  await page.getByLabel("Access token").fill(token);
  await button(page, "Sign in").click();
  await button(page, "Sign out").waitFor();
}

test("the next user sees no bucket names of the previous one", async () => {
  const page = await open(`${machine.url}/#/keys/payroll/ada`);
  await page.evaluate(() => localStorage.setItem("quorate-buckets", '["from-an-old-version"]'));
  await signIn(page, writer);
  await page.getByRole("link", { name: "ada" }).waitFor();
  await button(page, "Sign out").click();
  await page.getByLabel("Access token").waitFor();
  assert.deepEqual(await page.evaluate(() => ({ ...localStorage, ...sessionStorage })), {});
  assert.doesNotMatch(page.url(), /payroll/);

  await signIn(page, reader);
  await page.getByRole("heading", { name: "Buckets" }).waitFor();
  assert.equal(await page.getByText("payroll").count(), 0);
});

test("a token in curly quotes is reported as invalid", async () => {
  const page = await open(machine.url);
  await page.getByLabel("Access token").fill(`“${reader}”`);
  await button(page, "Sign in").click();
  assert.match(await page.getByRole("alert").textContent(), /^Invalid token: it contains “/);
  await signIn(page, ` ${reader} `);
});

const pageNames = (page) => page.getByRole("navigation").getByRole("link").allTextContents();

test("a reader of one bucket signs in without errors, and sees its buckets", async () => {
  const page = await open(machine.url);
  await signIn(page, reader);
  await page.getByText(/^Token “reader” is limited to/).waitFor();
  assert.deepEqual(await page.locator(".error, .is-bad").allTextContents(), []);
  assert.deepEqual(await pageNames(page), ["Keys"]);

  await page.getByRole("link", { name: "news", exact: true }).click();
  await page.getByRole("link", { name: "headline" }).click();
  await page.getByText("queried the replicas").waitFor();
  assert.deepEqual(await page.locator(".error, .is-bad").allTextContents(), []);
  await assertAccessible(page);
});

test("a token for a prefix opens only matching buckets, by name", async () => {
  const page = await open(machine.url);
  await signIn(page, await createToken("prefix", "--role", "read", "--bucket", "pay*"));
  await page.getByText("Token “prefix” is limited to pay*.").waitFor();
  const search = page.getByLabel("Search or open a bucket");
  await search.fill("payroll");
  await search.press("Enter");
  await page.getByRole("link", { name: "ada" }).waitFor();
  await search.fill("news");
  await search.press("Enter");
  await page.getByText("This token cannot read the keys of news.").waitFor();
  assert.deepEqual(await page.locator(".error, .is-bad").allTextContents(), []);
});

test("the address for administrators offers no keys", async () => {
  const page = await open(`${machine.adminUrl}/#/changes`);
  await signIn(page, await createToken("monitor", "--role", "metrics"));
  await page.getByText("does not have the role 'operator'").waitFor();
  assert.deepEqual(await page.locator(".error").allTextContents(), []);
  await page.getByRole("link", { name: "Keys" }).waitFor({ state: "detached" });
  assert.deepEqual(await pageNames(page), ["Cluster", "Traffic", "Regions", "Changes"]);
});

test("a reader is offered no way to write", async () => {
  const page = await open(machine.url);
  await signIn(page, reader);
  for (const path of ["news/headline", "likes/home"]) {
    await page.goto(`${machine.url}/#/keys/${path}`);
    await page.getByRole("heading", { name: path.split("/")[1] }).waitFor();
    await page.getByText("queried the replicas").waitFor();
    const controls = page.locator(".key").locator("button, input, textarea");
    assert.deepEqual(await controls.allTextContents(), ["Refresh"], path);
  }
  await page.getByLabel("Key or prefix").fill("missing");
  await page.getByText("No keys with this prefix.").waitFor();
  assert.equal(await page.getByRole("link", { name: "New key" }).count(), 0);
});

test("only a writer can edit a Redis value with a token for its bucket", async () => {
  await machine.run("bucket", "create", "redis-0", "--kind", "redis");
  const editor = await createToken("editor", "--role", "write", "--bucket", "redis-0");
  const viewer = await createToken("viewer", "--role", "read", "--bucket", "redis-0");
  const page = await open(`${machine.url}/#/keys/redis-0/tags`);
  const response = await page.request.post(`${machine.url}/v1/buckets/redis-0/crdt/tags`, {
    headers: { authorization: `Bearer ${editor}` },
    data: { redis: ["SADD", "sea", "sun"] },
  });
  assert.equal(response.status(), 204);
  await signIn(page, editor);
  await submit(button(page, "Remove sun"));

  const readOnly = await open(`${machine.url}/#/keys/redis-0/tags`);
  await signIn(readOnly, viewer);
  await readOnly.getByText("A set with 1 element.").waitFor();
  await readOnly.getByText("queried the replicas").waitFor();
  const controls = readOnly.locator(".key").locator("button, input, textarea");
  assert.deepEqual(await controls.allTextContents(), ["Refresh"]);
});

test("a writer of one bucket saves, and keeps unsaved text after a revocation", async () => {
  const token = await createToken("temporary", "--role", "write", "--bucket", "payroll");
  const page = await open(`${machine.url}/#/keys/payroll/ada`);
  await signIn(page, token);
  const editor = page.getByLabel(/^Value/);
  await editor.fill("6000");
  await submit(button(page, "Save"));
  assert.equal((await machine.run("get", "payroll", "ada")).trim(), "6000");

  await editor.fill("7000");
  await machine.run("access", "revoke", "temporary");
  await button(page, "Save").click();
  await page.getByRole("alert").getByText("revoked").waitFor();
  assert.equal(await editor.inputValue(), "7000");
});

// Pages that follow a key: the console, and the examples of the guide.

import assert from "node:assert/strict";
import { once } from "node:events";
import { readFile } from "node:fs/promises";
import { createServer } from "node:http";
import { after, afterEach, before, test } from "node:test";
import { Cluster, isReady, startBrowser, until } from "./cluster.mjs";

const guide = await readFile("../../docs/using/watches.md", "utf8");
const example = (language) => guide.split(`\`\`\`${language}\n`)[1].split("```")[0];

let cluster;
let browser;
/** Serves the examples, from another origin than that of the nodes. */
let site;
let origin;

before(async () => {
  site = createServer((request, response) => {
    let page = example("html").replace("http://127.0.0.1:8000", cluster.urls[0]);
    if (request.url === "/token") page = page.replace("follow();", () => example("js"));
    response.setHeader("content-type", "text/html").end(page);
  });
  await once(site.listen(0, "127.0.0.1"), "listening");
  origin = `http://localhost:${site.address().port}`;
  cluster = await Cluster.start({ settings: { QUORATE_HTTP_ORIGINS: origin } });
  browser = await startBrowser();
});

afterEach(() => Promise.all(browser.contexts().map((context) => context.close())));

after(async () => {
  await browser?.close();
  await cluster?.stop();
  site.close();
});

/** Opens a page. Its `streams` are its open requests for events. */
async function open(url, prepare = () => {}) {
  const page = await browser.newPage();
  page.setDefaultTimeout(60_000);
  page.streams = new Set();
  page.on(
    "request",
    (request) => request.headers().accept === "text/event-stream" && page.streams.add(request),
  );
  for (const end of ["requestfailed", "requestfinished"])
    page.on(end, (request) => page.streams.delete(request));
  await prepare(page);
  await page.goto(url);
  return page;
}

const openKey = (path, prepare) => open(`${cluster.urls[0]}/#/keys/${path}`, prepare);

/** Carries out an operation of a batch, at another node than that of the pages. */
async function write(op, bucket, key, members = {}) {
  const body = JSON.stringify({ ops: [{ op, bucket, key, ...members }] });
  const headers = { "content-type": "application/json" };
  const response = await fetch(`${cluster.urls[1]}/v1/batch?timeout=30s`, {
    method: "POST",
    body,
    headers,
  });
  assert.equal((await response.json()).results[0].error, undefined);
}

const put = (bucket, key, value) =>
  write("put", bucket, key, { value, content_type: "text/plain" });

/** Waits until the console, or an example, shows this value. */
function shows(page, text) {
  return page.waitForFunction((text) => {
    const element = document.querySelector("#value, #headline, output");
    return (element?.value ?? element?.textContent) === text;
  }, text);
}

test("the console follows a key, and keeps a stream only while it shows the key", async () => {
  const page = await openKey("notes/..");
  await page.getByText("Key not found.").waitFor();
  await put("notes", "..", "one\n\ntwo\u2028".repeat(10_000));
  await put("notes", "..other", "another key");
  await shows(page, "one\n\ntwo\u2028".repeat(10_000));
  await write("delete", "notes", "..");
  await page.getByText("Key not found.").waitFor();

  await page.goto(`${cluster.urls[0]}/#/keys/likes/home`);
  await page.getByRole("heading", { name: "home" }).waitFor();
  const headers = { "content-type": "application/json" };
  await fetch(`${cluster.urls[1]}/v1/buckets/likes`, {
    method: "PUT",
    body: '{"kind": "counter"}',
    headers,
  });
  await write("change", "likes", "home", { increment: 7 });
  await shows(page, "7");
  await until("only the open key has a stream", () => page.streams.size === 1);

  const hide = (value) => {
    Object.defineProperty(document, "hidden", { value, configurable: true });
    document.dispatchEvent(new Event("visibilitychange"));
  };
  await page.evaluate(hide, true);
  await until("a hidden tab has no stream", () => page.streams.size === 0);
  await write("change", "likes", "home", { increment: 1 });
  await page.evaluate(hide, false);
  await shows(page, "8");
  await page.getByRole("link", { name: "Traffic" }).click();
  await until("another page has no stream", () => page.streams.size === 0);
});

test("the console keeps an edit, and storing it keeps the write of another client", async () => {
  await put("notes", "draft", "first");
  const page = await openKey("notes/draft");
  const editor = page.getByLabel("Value (text/plain)");
  const editWhile = async (change) => {
    await editor.fill("mine");
    await editor.blur();
    await change();
    await page.getByText("The key was modified while you were editing.").waitFor();
    assert.equal(await editor.inputValue(), "mine");
  };
  await editWhile(() => put("notes", "draft", "second"));
  await page.getByRole("button", { name: "Discard changes" }).click();
  await shows(page, "second");

  await editWhile(() => put("notes", "draft", "third"));
  await page.getByRole("button", { name: "Save" }).click();
  await page.getByText("Concurrent writes created 2 siblings").waitFor();
  await put("notes", "draft", "fourth");
  await shows(page, "fourth");
});

test("the console replaces a silent connection", async () => {
  await put("notes", "quiet", "first");
  const page = await openKey("notes/quiet", (page) => page.clock.install());
  await put("notes", "quiet", "second");
  await shows(page, "second");
  await until("the page has a stream", () => page.streams.size === 1);
  const [silent] = page.streams;
  await until("the page has another stream", async () => {
    if (page.streams.has(silent)) await page.clock.fastForward(41_000);
    return page.streams.size === 1 && !page.streams.has(silent);
  });
});

test("pages follow a key while their node is killed and started again", async () => {
  const created = await cluster.run(
    "access",
    "create",
    "page",
    "--role",
    "read",
    "--bucket",
    "news",
    "-o",
    "json",
  );
  const { token } = JSON.parse(created);
  const signIn = (page) =>
    page.addInitScript((token) => sessionStorage.setItem("token", token), token);
  await put("news", "headline", "before");
  // This page first gets an error status, after which `EventSource` does not reconnect.
  const proxyFails = (page) =>
    page.route("**/headline", (route) => route.fulfill({ status: 502 }), { times: 1 });
  const pages = [
    await openKey("news/headline"),
    await open(origin, proxyFails),
    await open(`${origin}/token`, signIn),
  ];
  const [console, , withToken] = pages;
  const allShow = (text) => Promise.all(pages.map((page) => shows(page, text)));
  await allShow("before");
  await put("news", "headline", "live");
  await allShow("live");

  await cluster.killNode(0);
  await console.getByText("Live updates interrupted").waitFor();
  await put("news", "headline", "meanwhile");
  cluster.startNode(0);
  await until("the node is ready", () => isReady(cluster.urls[0]));
  await allShow("meanwhile");
  await console.getByText("Live updates interrupted").waitFor({ state: "detached" });
  for (const page of [console, withToken]) {
    assert.ok(
      [...page.streams].some((stream) => stream.headers()["last-event-id"]),
      page.url(),
    );
  }
  await put("news", "headline", "after");
  await allShow("after");

  await cluster.run("access", "revoke", "page");
  await withToken.getByText(/revoked/).waitFor();
});

// Failed requests and unsaved input: messages are true, and nothing that the user typed is lost.

import assert from "node:assert/strict";
import { after, afterEach, before, test } from "node:test";
import { Cluster, isReady, startBrowser, until } from "./cluster.mjs";
import { Client, button, closePages, openPage, submit } from "./pages.mjs";

let cluster;
let browser;
let client;

before(async () => {
  [cluster, browser] = await Promise.all([Cluster.start({ nodes: 1 }), startBrowser()]);
  client = new Client(cluster.urls[0]);
  await client.put("notes", "first", "one");
  await client.put("notes", "second", "two");
});

afterEach(() => closePages(browser));

after(async () => {
  await browser?.close();
  await cluster?.stop();
});

const openKey = (path) => openPage(browser, `${cluster.urls[0]}/#/keys/${path}`);

test("the console asks before it discards unsaved text", async () => {
  const page = await openKey("notes/first");
  const editor = page.getByLabel("Value (text/plain)");
  await editor.fill("unsaved");
  const answer = async (method, trigger) => {
    const answered = page.waitForEvent("dialog").then(async (dialog) => {
      await dialog[method]();
      return dialog.type();
    });
    const [type] = await Promise.all([answered, trigger()]);
    return type;
  };
  const openSecond = () => page.getByRole("link", { name: "second" }).click();

  await answer("dismiss", openSecond);
  await page.waitForFunction(() => location.hash === "#/keys/notes/first");
  const close = () => page.close({ runBeforeUnload: true });
  assert.equal(await answer("dismiss", close), "beforeunload");
  assert.equal(await editor.inputValue(), "unsaved");

  await answer("accept", openSecond);
  await page.getByRole("heading", { name: "second" }).waitFor();
  assert.equal(await editor.inputValue(), "two");
});

test("a key that failed to load appears once its node responds", async () => {
  const page = await openKey("notes/first");
  await page.getByText("queried the replicas").waitFor();
  let isFailing = true;
  await page.route("**/v1/batch", (route) => (isFailing ? route.abort() : route.continue()));
  await page.getByRole("link", { name: "second" }).click();
  await page.getByText("Node unreachable.").waitFor();
  isFailing = false;
  await page.getByRole("heading", { name: "second" }).waitFor();
  assert.equal(await page.getByText("Node unreachable.").count(), 0);
});

test("a failed write keeps its input, promises no retry, and its error ends", async () => {
  await client.createBucket("tags", { kind: "set" });
  await client.change("tags", "photo", { add: ["sea"] });
  const page = await openKey("tags/photo");
  const input = page.getByLabel("New element");
  await input.fill("summer");
  await cluster.killNode(0);
  try {
    await page.getByText("Live updates interrupted").waitFor();
    await button(page, "Add").click();
    const message = await page.locator(".key").getByRole("alert").textContent();
    assert.doesNotMatch(message, /automatically/);
    assert.equal(await input.inputValue(), "summer");
  } finally {
    cluster.startNode(0);
    await until("the node is ready", () => isReady(cluster.urls[0]));
  }
  await until("all errors are gone", async () => {
    return (await page.locator(".error, .is-bad").count()) === 0;
  });
  await submit(button(page, "Add"));
  assert.deepEqual((await client.get("tags", "photo")).value, ["sea", "summer"]);
  assert.equal(await input.inputValue(), "");
});

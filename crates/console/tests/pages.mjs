// Helpers for tests that use the keys page while another client reads and writes the same keys.

import assert from "node:assert/strict";
import { readFile } from "node:fs/promises";
import { createRequire } from "node:module";

const axe = await readFile(createRequire(import.meta.url).resolve("axe-core/axe.min.js"), "utf8");

/** Opens a page in a new browser context. */
export async function openPage(browser, url, options = {}) {
  const context = await browser.newContext({ viewport: { width: 1280, height: 800 }, ...options });
  context.setDefaultTimeout(30_000);
  const page = await context.newPage();
  await page.goto(url);
  return page;
}

export const closePages = (browser) =>
  Promise.all(browser.contexts().map((context) => context.close()));

export const button = (scope, name) => scope.getByRole("button", { name, exact: true });

export const field = (scope, label) => scope.getByLabel(label, { exact: true });

/** Clicks a control that writes, and waits until the console has handled the response. */
export async function submit(control) {
  const page = control.page();
  const isWrite = (request) =>
    request.method() === "PUT" ||
    /"op":"(put|change|delete)"|^\{"redis":/.test(request.postData() ?? "");
  const response = page.waitForResponse((response) => isWrite(response.request()));
  await control.click();
  await response;
  await page.locator('.key[aria-busy="false"]').waitFor();
}

export async function assertAccessible(page) {
  // The page's content security policy forbids other scripts, so this one uses the debugger.
  await page.evaluate(axe);
  const { violations } = await page.evaluate(() => globalThis.axe.run());
  const found = violations.map((rule) => `${rule.id}: ${rule.nodes[0].html}`);
  assert.deepEqual(found, []);
  const isTooWide = await page.evaluate(() => document.documentElement.scrollWidth > innerWidth);
  assert.ok(!isTooWide, "the page has a horizontal scroll bar");
}

/** The time until a value expires, rounded to hours. */
export const hoursLeft = ({ expires }) => Math.round((Date.parse(expires) - Date.now()) / 3600_000);

/** An HTTP client of a node that needs no token. */
export class Client {
  constructor(url) {
    this.url = url;
  }

  async #send(method, path, body) {
    const headers = { "content-type": "application/json" };
    const response = await fetch(this.url + path, { method, headers, body: JSON.stringify(body) });
    const text = await response.text();
    assert.ok(response.ok, text);
    return JSON.parse(text);
  }

  createBucket(name, properties = {}) {
    return this.#send("PUT", `/v1/buckets/${name}`, properties);
  }

  /** Runs operations that must succeed, and returns their results. */
  async batch(ops) {
    const { results } = await this.#send("POST", "/v1/batch?timeout=30s", { ops });
    for (const result of results) assert.equal(result.error, undefined);
    return results;
  }

  put(bucket, key, value, fields = {}) {
    return this.batch([{ op: "put", bucket, key, value, content_type: "text/plain", ...fields }]);
  }

  putSibling(bucket, key, value, fields = {}) {
    return this.put(bucket, key, value, { context: "none", ...fields });
  }

  change(bucket, key, operation) {
    return this.batch([{ op: "change", bucket, key, ...operation }]);
  }

  delete(bucket, key) {
    return this.batch([{ op: "delete", bucket, key }]);
  }

  async get(bucket, key) {
    const [result] = await this.batch([{ op: "get", bucket, key }]);
    return result;
  }

  /** Returns the only value of a key. */
  async getValue(bucket, key) {
    const { siblings } = await this.get(bucket, key);
    assert.equal(siblings.length, 1);
    return siblings[0];
  }
}

// Uses the console in a browser, as people do, with real nodes.

import assert from "node:assert/strict";
import { once } from "node:events";
import { readFile } from "node:fs/promises";
import { createRequire } from "node:module";
import { connect } from "node:net";
import { after, before, test } from "node:test";
import { gzipSync } from "node:zlib";
import { Cluster, startBrowser, startDev, storeExamples, until } from "./cluster.mjs";

const axe = await readFile(createRequire(import.meta.url).resolve("axe-core/axe.min.js"), "utf8");
const PAGES = [
  "cluster",
  "keys/carts/ada",
  "keys/carts/bytes",
  "keys/likes/page%2F1",
  "keys/tags/photo",
  "traffic",
  "regions",
  "changes",
  // Somebody wrote this address by hand.
  "100%",
];

let cluster;
let browser;

before(async () => {
  [cluster, browser] = await Promise.all([Cluster.start(), startBrowser()]);
  await storeExamples(cluster.urls[0]);
});

after(async () => {
  await browser?.close();
  await cluster?.stop();
});

/** Opens a page of the console. The test fails if the browser reports an error on it. */
async function open(path, options = {}, url = cluster.urls[0]) {
  const page = await browser.newPage({ viewport: { width: 1280, height: 800 }, ...options });
  page.setDefaultTimeout(15_000);
  page.errors = [];
  page.on("pageerror", (error) => page.errors.push(String(error)));
  page.on("console", (message) => {
    // The page asks every cluster for experiments, and reads a missing key to check its role.
    const isExpected = /cluster\/experiment$|console-permission-check/.test(message.location().url);
    if (message.type() === "error" && !isExpected) page.errors.push(message.text());
  });
  await page.goto(`${url}/#/${path}`);
  return page;
}

/** Waits for the acknowledgement of a write. A watch can show the write before a quorum has it. */
const acknowledgement = (page) => page.locator('.key[aria-busy="false"]').waitFor();

test("all pages are accessible, in both themes and on a phone", async () => {
  for (const options of [{ colorScheme: "light" }, { colorScheme: "dark", viewport: { width: 390, height: 800 } }]) {
    for (const path of PAGES) {
      const page = await open(path, options);
      await page.getByRole("heading").first().waitFor();
      if (path.startsWith("keys/")) await page.getByText("queried the replicas").waitFor();
      // The policy of the page forbids scripts of others, so this one comes through the debugger.
      await page.evaluate(axe);
      const { violations } = await page.evaluate(() => globalThis.axe.run());
      const found = violations.map((rule) => `${rule.id}: ${rule.nodes.map((node) => node.html).join(" ")}`);
      assert.deepEqual(found, [], path);
      const isTooWide = await page.evaluate(() => document.documentElement.scrollWidth > innerWidth);
      assert.ok(!isTooWide, `${path} has a horizontal scroll bar`);
      assert.deepEqual(page.errors, [], path);
      await page.close();
    }
  }
});

test("the console follows a navigation right after its first render", async () => {
  const page = await open("cluster");
  await page.addInitScript(() => {
    new MutationObserver((_, observer) => {
      if (!document.querySelector("nav")) return;
      observer.disconnect();
      // A change of `location.hash` would deliver the event at an unknown time.
      history.replaceState(null, "", "#/keys/carts/bob");
      dispatchEvent(new HashChangeEvent("hashchange"));
    }).observe(document, { childList: true, subtree: true });
  });
  await page.reload();
  await page.getByRole("heading", { name: "bob" }).waitFor();
  await page.close();
});

test("no label or value of a node wraps beside the other", async () => {
  const json = await (await fetch(`${cluster.urls[0]}/v1/cluster`)).json();
  for (const node of json.nodes) node.maintenance = { ...node.maintenance, oldest: { never: true, seconds: 44 } };
  const page = await open("cluster");
  await page.route("**/v1/cluster", (to) => to.fulfill({ json }));
  await page.reload();
  await page.getByText("none since startup").first().waitFor();
  for (const width of [1280, 1024, 390]) {
    await page.setViewportSize({ width, height: 800 });
    const wrapped = await page.locator(".node dt, .node dd").evaluateAll((parts) => {
      const isWrapped = (part) => part.offsetHeight > 1.5 * parseFloat(getComputedStyle(part).lineHeight);
      return parts.filter(isWrapped).map((part) => part.textContent);
    });
    assert.deepEqual(wrapped, [], `at a width of ${width}`);
  }
  await page.close();
});

test("96 nodes are six machines, and those with problems come first", async () => {
  const real = await (await fetch(`${cluster.urls[0]}/v1/cluster`)).json();
  const traffic = { ...real.nodes[0].traffic, seconds: 10, reads: 100, writes: 0 };
  const nodes = Array.from({ length: 96 }, (_, at) => {
    const machine = `db${Math.floor(at / 16) + 1}`;
    const node = { id: `${at}`, name: `node-${at + 1}`, region: "local", zone: machine, machine, ownership: 1 / 96 };
    return machine === "db5" || at === 39 ? { ...node, state: "down" } : { ...real.nodes[0], ...node, traffic };
  });
  const local = Array.from({ length: 256 }, (_, at) => [0, 16, 48].map((step) => `${(at * 17 + step) % 96}`));
  const joins = ({ name }) => [name, "joins in region local, zone db6, weight 1, on machine db6"];
  const warning = (code, node, message) => ({ code, severity: "warning", nodes: [node], message });
  const responses = {
    cluster: { ...real, nodes, warnings: [warning("disk_space_low", "node-81", "Low disk space.")] },
    "cluster/layout": { version: 1, partitions: 256, replicas: 3, nodes, replica_lists: { local } },
    "cluster/plan": {
      ...(await (await fetch(`${cluster.urls[0]}/v1/cluster/plan`)).json()),
      changes: Object.fromEntries([["node-2", "leaves"], ...nodes.slice(80).map(joins)]),
      nodes: nodes.map((node) => ({ ...node, partitions: 9, partitions_after: 8, bytes_gained: 0 })),
    },
    "cluster/progress": {
      version: 1,
      stage: "bootstrapping",
      nodes: nodes.map((node) => ({
        ...node,
        role: "normal",
        bootstrap_partitions: 8,
        bootstrap_partitions_done: 3,
        stall: node.state === "down" ? warning("node_down", node.name, "No response.") : null,
      })),
    },
  };
  const page = await open("cluster");
  for (const [path, json] of Object.entries(responses)) await page.route(`**/v1/${path}`, (to) => to.fulfill({ json }));
  await page.reload();
  await page.getByRole("heading", { name: "node-40 and db5 are down" }).waitFor();
  assert.deepEqual(await page.locator(".node h3").allTextContents(), ["db3", "db5", "db6", "db1", "db2", "db4"]);
  await page.getByText("15 of 16 up").waitFor();
  await page.getByRole("link", { name: "Traffic" }).click();
  await page.getByRole("row", { name: "db3 150" }).waitFor();
  await page.getByRole("link", { name: "Changes" }).click();
  await page.getByText("db1 normal: 48 of 128 partitions").waitFor();
  assert.deepEqual(await page.getByText("Waiting for").allTextContents(), [
    "Waiting for node-40: No response.",
    "Waiting for db5: No response.",
  ]);
  await page.getByRole("row", { name: "db1 144 128" }).waitFor();
  assert.deepEqual(await page.locator("#staged + ul li").allTextContents(), [
    "node-2 leaves",
    "db6 (16 nodes) joins in region local, zone db6, weight 1, on machine db6",
  ]);
  assert.deepEqual(page.errors, []);
  await page.close();
});

test("the headline follows the reported availability, even if all nodes are up", async () => {
  const json = await (await fetch(`${cluster.urls[0]}/v1/cluster`)).json();
  json.availability = { partitions: 16, outages: [], can_change_layout: false };
  const page = await open("cluster");
  await page.route("**/v1/cluster", (to) => to.fulfill({ json }));
  await page.locator(".is-warn").getByRole("heading", { name: "Layout changes unavailable" }).waitFor();
  json.availability.outages.push({ failing_reads: 7, failing_writes: 0 });
  await page.locator(".is-bad").getByRole("heading", { name: "Partial outage" }).waitFor();
  json.nodes[2].state = "down";
  await page.getByRole("heading", { name: "node-3 is down" }).waitFor();
  await page.locator(".is-bad").getByText("Reads fail in up to 7 of 16 partitions").waitFor();
  await page.close();
});

test("each altered keyspace counts only its own copies", async () => {
  const real = await (await fetch(`${cluster.urls[0]}/v1/cluster`)).json();
  const ids = ["1", "2", "3", "4", "5"];
  const nodes = ids.map((id) => ({ ...real.nodes[0], id, name: `node-${id}`, machine: `node-${id}` }));
  const layout = { version: 1, partitions: 1, replicas: 3, nodes, replica_lists: { local: [ids] } };
  const altered_keyspaces = { a: { n: 5, regions: null }, b: { n: 1, regions: ["us"] } };
  const page = await open("cluster");
  await page.route("**/v1/cluster/layout", (to) => to.fulfill({ json: { ...layout, altered_keyspaces } }));
  await page.route("**/v1/cluster", (to) => to.fulfill({ json: { ...real, nodes } }));
  await page.reload();
  await page.getByText("The replication factor varies by keyspace").waitFor();
  nodes[0].state = "down";
  await page.getByText(/Buckets with 5 replicas: Reads and writes remain available.* 4 of 5 replicas/).waitFor();
  nodes[1].state = "down";
  await page.getByText(/Buckets with 3 replicas: Plain puts remain available.* stale for 100 %/).waitFor();
  assert.deepEqual(page.errors, []);
  await page.close();
});

test("a bucket shows its keyspace, and a staged alteration is listed", async () => {
  const page = await open("keys/carts");
  await page.getByText("Keyspace default, home region local").waitFor();
  const plan = await (await fetch(`${cluster.urls[0]}/v1/cluster/plan`)).json();
  const json = { ...plan, changes: { "keyspace shop": "changes to n=5" } };
  await page.route("**/v1/cluster/plan", (to) => to.fulfill({ json }));
  await page.getByRole("link", { name: "Changes" }).click();
  await page.getByText("keyspace shop changes to n=5").waitFor();
  await page.close();
});

test("siblings stand side by side, and one button merges them", async () => {
  const page = await open("keys/carts/ada");
  await page.getByText("Concurrent writes created 2 siblings").waitFor();
  assert.equal(await page.getByRole("button", { name: "Keep this sibling" }).count(), 2);
  await page.getByRole("button", { name: "Save merged value" }).click();
  await page.getByLabel("Value (application/json)").waitFor();
  await acknowledgement(page);
  const stored = await (await fetch(`${cluster.urls[1]}/v1/buckets/carts/keys/ada`)).json();
  assert.deepEqual(stored.items.sort(), ["apples", "milk", "tea"]);
  await page.close();
});

test("siblings that do not fit together are not merged", async () => {
  const url = `${cluster.urls[0]}/v1/buckets/carts/keys/mixed`;
  for (const [type, body] of [
    ["application/json", '{"a": 1}'],
    ["text/plain", "tea"],
  ]) {
    await fetch(url, { method: "PUT", body, headers: { "content-type": type, "quorate-context": "none" } });
  }
  const page = await open("keys/carts/mixed");
  await page.getByRole("button", { name: "Keep this sibling" }).last().waitFor();
  await page.getByText("Cannot merge automatically: content type mismatch.").waitFor();
  assert.equal(await page.getByRole("button", { name: "Save merged value" }).count(), 0);
  assert.deepEqual(page.errors, []);
  await page.close();
});

test("an edited value keeps its lifetime, its metadata and its long numbers", async () => {
  const url = `${cluster.urls[0]}/v1/buckets/sessions/keys/ada`;
  const headers = { "content-type": "application/json", "quorate-meta-device": "phone" };
  await fetch(`${url}?ttl=1h`, { method: "PUT", body: '{"id": 9007199254740993, "page": 1}', headers });
  const page = await open("keys/sessions/ada");
  const editor = page.getByLabel("Value (application/json)");
  await editor.fill((await editor.inputValue()).replace('"page": 1', '"page": 2'));
  await page.getByRole("button", { name: "Save" }).click();
  await until("the value is stored", async () => (await (await fetch(url)).text()).includes('"page": 2'));
  const stored = await fetch(url);
  assert.equal(stored.headers.get("quorate-meta-device"), "phone");
  const left = Date.parse(stored.headers.get("quorate-expires")) - Date.now();
  assert.ok(left > 3_500_000 && left < 3_700_000, `${left} ms`);
  assert.match(await stored.text(), /9007199254740993/);
  await page.close();
});

test("values are stored, changed and deleted", async () => {
  const page = await open("keys/notes");
  await page.getByPlaceholder("Key or prefix").fill("first");
  await page.getByRole("link", { name: "New key “first”" }).click();
  await page.getByLabel("New value").fill("good morning");
  await page.getByRole("button", { name: "Save" }).click();
  await page.getByText("in sync").first().waitFor();
  await acknowledgement(page);
  assert.equal(await (await fetch(`${cluster.urls[2]}/v1/buckets/notes/keys/first`)).text(), "good morning");
  page.on("dialog", (dialog) => dialog.accept());
  await page.getByRole("button", { name: "Delete" }).click();
  await page.getByText("Key not found.").waitFor();
  await acknowledgement(page);
  assert.equal((await fetch(`${cluster.urls[2]}/v1/buckets/notes/keys/first`)).status, 404);

  await page.goto(`${cluster.urls[0]}/#/keys/likes/page%2F1`);
  await page.getByRole("button", { name: "Increment" }).click();
  await page.getByText("42", { exact: true }).waitFor();
  await page.getByText("in sync").first().waitFor();
  await page.close();
});

test("stored markup is shown as text", async () => {
  const attack = `<img src=x onerror="document.title='taken'"><script>document.title='taken'</script>`;
  const [bucket, key] = [`b${attack}`, `k${attack}`].map(encodeURIComponent);
  const url = `${cluster.urls[0]}/v1/buckets/${bucket}`;
  const json = { "content-type": "application/json" };
  assert.ok((await fetch(url, { method: "PUT", body: "{}", headers: json })).ok);
  const types = {
    "text/html": attack,
    "application/json": JSON.stringify({ [attack]: attack }),
    "image/svg+xml": `<svg xmlns="http://www.w3.org/2000/svg">${attack}</svg>`,
  };
  for (const [type, body] of Object.entries(types)) {
    const put = await fetch(`${url}/keys/${key}`, { method: "PUT", body, headers: { "content-type": type } });
    assert.ok(put.ok);
    const page = await open(`keys/${bucket}/${key}`);
    await page.getByText("queried the replicas").waitFor();
    assert.equal(await page.title(), "Quorate", type);
    assert.equal(await page.locator("script").count(), 1, type);
    await page.close();
  }
});

/** Stores a value as a client does. */
async function store(path, type, body, headers = {}) {
  const url = `${cluster.urls[0]}/v1/buckets/${path}`;
  const response = await fetch(url, { method: "PUT", body, headers: { "content-type": type, ...headers } });
  assert.ok(response.ok, await response.text());
  return url;
}

test("a stored value runs no script, even in a tab of its own", async () => {
  const taken = `${cluster.urls[0]}/v1/buckets/files/keys/taken`;
  const attack = `fetch("${taken}", { method: "PUT", body: "x" })`;
  await store("files/keys/attack.js", "text/javascript", attack);
  const file = "/v1/buckets/files/keys/attack.js";
  const scripts = `<script>${attack}</script><script href="${file}" src="${file}"/>`;
  const svg = `<svg xmlns="http://www.w3.org/2000/svg" width="9" height="9">${scripts}</svg>`;
  const image = await store("files/keys/image", "image/svg+xml", svg);
  const markup = await store("files/keys/page", "text/html", `<title>page</title>${scripts}</script>`);
  // Tabs of one window share addresses of the kind `blob:`.
  const window = await browser.newContext();
  const page = await window.newPage();
  await page.goto(`${cluster.urls[0]}/#/keys/files/image`);
  const shown = await page.getByAltText("Image preview").getAttribute("src");
  const link = await page.getByRole("link", { name: "Download" }).getAttribute("href");
  for (const address of [image, markup, shown, link]) {
    const tab = await window.newPage();
    // The browser downloads some of them instead.
    await tab.goto(new URL(address, image).href).catch(() => undefined);
    await tab.close();
  }
  assert.equal((await fetch(taken)).status, 404);
  await window.close();
});

// A comparison without a limit would take quadratic time, and would mark thousands of numbers.
test("long siblings that differ everywhere are not compared", async () => {
  const list = (factor) => JSON.stringify(Array.from({ length: 2000 }, (_, at) => (at * factor) % 99991));
  for (const factor of [7919, 6101]) {
    await store("carts/keys/long", "application/json", list(factor), { "quorate-context": "none" });
  }
  const page = await open("keys/carts/long");
  await page.getByRole("button", { name: "Save merged value" }).waitFor();
  assert.equal(await page.locator("pre mark").count(), 0);
  await page.close();
});

test("an edit changes nothing else", async () => {
  const cases = [
    ["text/plain", "\uFEFFone\r\ntwo\r\n\rthree\n", "two", "2\n2", "\uFEFFone\r\n2\r\n2\r\n\rthree\n"],
    ["application/json", '{"id":1.0,"z":"\\u00fc","a":[]}', "1.0", "2.0", '{"id":2.0,"z":"\\u00fc","a":[]}'],
    ["application/json", '{"id": 12345678901234567890, "a": [1]}', "[", "[0,", '{"id": 12345678901234567890, "a": [0, 1]}'],
    ["application/json", '{\r\n\t"a" : 1 }', "1", "2", '{\r\n\t"a" : 2 }'],
  ];
  for (const [type, before, from, to, after] of cases) {
    const url = await store("notes/keys/edited", type, before);
    const page = await open("keys/notes/edited");
    const editor = page.getByLabel(`Value (${type})`);
    await editor.fill((await editor.inputValue()).replace(from, to));
    await page.getByRole("button", { name: "Save" }).click();
    const stored = async () => Buffer.from(await (await fetch(url)).arrayBuffer()).toString();
    await until("the value is stored", async () => (await stored()) !== before);
    assert.equal(await stored(), after);
    await page.close();
  }
});

test("counters are exact, and can have every key", async () => {
  for (const key of ["..", "."]) {
    const body = `{"ops": [{"op": "change", "bucket": "likes", "key": "${key}", "increment": 9007199254740993}]}`;
    const headers = { "content-type": "application/json" };
    await fetch(`${cluster.urls[0]}/v1/batch`, { method: "POST", body, headers });
    const page = await open(`keys/likes/${key}`);
    await page.getByText("9007199254740993", { exact: true }).waitFor();
    await page.getByRole("button", { name: "Increment" }).click();
    await page.getByText("9007199254740994", { exact: true }).waitFor();
    await page.getByText("in sync").first().waitFor();
    page.on("dialog", (dialog) => dialog.accept());
    await page.getByRole("button", { name: "Delete" }).click();
    await page.getByText("Key not found.").waitFor();
    assert.deepEqual(page.errors, []);
    await page.close();
  }
});

test("a page of keys is full, although responses have few keys after many deletes", async () => {
  const names = Array.from({ length: 130 }, (_, at) => `key-${1000 + at}`);
  const ops = names.map((key) => ({ op: "put", bucket: "sparse", key, value: "x" }));
  const headers = { "content-type": "application/json" };
  const put = await fetch(`${cluster.urls[0]}/v1/batch`, { method: "POST", body: JSON.stringify({ ops }), headers });
  const { results } = await put.json();
  assert.deepEqual(results.filter((result) => result.error), []);
  const page = await open("cluster");
  await page.route("**/sparse/keys?*", (route) => {
    const url = new URL(route.request().url());
    url.searchParams.set("limit", Math.min(6, url.searchParams.get("limit")));
    return route.continue({ url: url.href });
  });
  await page.goto(`${cluster.urls[0]}/#/keys/sparse`);
  const keys = page.getByRole("link", { name: /^key-/ });
  await until("the page has 100 keys", async () => (await keys.count()) === 100);
  await page.getByRole("button", { name: "Load more" }).click();
  await until("the second page has the others", async () => (await keys.count()) === 130);
  await page.close();
});

test("the charts begin with the last hour", async () => {
  const overview = await until("all nodes report their traffic", async () => {
    const response = await (await fetch(`${cluster.urls[0]}/v1/cluster`)).json();
    return response.nodes.every((node) => node.traffic) && response;
  });
  for (const { traffic } of overview.nodes) {
    // The current rate is also a point of the chart.
    traffic.reads = traffic.writes = 0;
    traffic.requests_by_minute = Array.from({ length: 60 }, (_, at) => at * 60);
    traffic.p99_us_by_minute = Array(60).fill(2000);
  }
  const page = await open("cluster");
  // The response is fixed, because `route.fetch` throws if the page closes during a poll.
  await page.route("**/v1/cluster", (route) => route.fulfill({ json: overview }));
  await page.reload();
  await page.getByRole("link", { name: "Traffic" }).click();
  await page.getByRole("img", { name: /^Requests per second in the last (59 min|1 h): up to 59/ }).waitFor();
  await page.close();
});

test("values of Redis clients are shown by their type, with their expiry times", async () => {
  const dev = await startDev();
  try {
    const [host, port] = dev.redis[0].split(":");
    const client = connect(port, host).resume();
    const many = Array.from({ length: 1500 }, (_, at) => at).join(" ");
    const commands = [
      String.raw`SET text "say \"hi\"\n<b>" EX 7000`,
      String.raw`SET bytes "\xff\x00A"`,
      "ZADD ranks 10 ada 9 bob inf top -inf last 9 amy",
      "RPUSH recent b a b",
      "EXPIRE recent 200000",
      "HSET person name Ada",
      `SADD many ${many}`,
    ];
    client.write(`${commands.join("\r\n")}\r\nQUIT\r\n`);
    await once(client, "close");
    const shown = async (key, selector) => {
      const options = { viewport: { width: 390, height: 800 } };
      const page = await open(`keys/redis-0/${key}`, options, dev.urls[0]);
      await page.getByText("queried the replicas").waitFor();
      // The check of a thousand rows is slow.
      if (key !== "many") {
        await page.evaluate(axe);
        const { violations } = await page.evaluate(() => globalThis.axe.run());
        assert.deepEqual([...violations, ...page.errors], [], key);
      }
      const texts = await page.locator(selector).allTextContents();
      const expiry = await page.getByText("Expires in").allTextContents();
      await page.close();
      return [...texts, ...expiry.map((text) => text.split(",")[0])].join("|");
    };
    assert.equal(await shown("text", ".key pre"), 'say "hi"\n<b>|Expires in 1 h');
    assert.match(await shown("bytes", ".key pre"), /^0000 +ff 00 41 +··A$/);
    assert.equal(await shown("ranks", ".items td:not(.actions)"), "last|-inf|amy|9|bob|9|ada|10|top|inf");
    assert.equal(await shown("recent", ".items td:not(.actions)"), "0|b|1|a|2|b|Expires in 2 d");
    assert.equal(await shown("person", ".items td:not(.actions)"), "name|Ada");
    assert.equal(await shown("many", ".items caption"), "A set with 1,500 elements.");

    const page = await open("keys/redis-0/person", {}, dev.urls[0]);
    await page.getByLabel("TTL").fill("150m");
    await page.getByRole("button", { name: "Set TTL" }).click();
    await page.getByText("Expires in 2 h").waitFor();
    await page.getByRole("cell", { name: "Ada" }).waitFor();
    await page.getByLabel("Key or prefix").fill("missing");
    await page.getByText("No keys with this prefix.").waitFor();
    assert.equal(await page.getByRole("link", { name: "New key" }).count(), 0);
    await page.close();
  } finally {
    await dev.stop();
  }
});

test("the traffic page names the commands of Redis clients that were rejected", async () => {
  const dev = await startDev();
  try {
    const [host, port] = dev.redis[1].split(":");
    const client = connect(port, host).resume();
    client.write(`${"BLPOP jobs 1\r\n".repeat(1000)}QUIT\r\n`);
    await once(client, "close");
    const page = await open("traffic", {}, dev.urls[0]);
    await page.getByText("node-2 rejected 1,000 BLPOP").waitFor();
    await page.evaluate(axe);
    const { violations } = await page.evaluate(() => globalThis.axe.run());
    assert.deepEqual([...violations, ...page.errors], []);
    await page.close();
  } finally {
    await dev.stop();
  }
});

test("a newcomer stops a node, and lets two clients write at the same time", async () => {
  const dev = await startDev();
  try {
    const page = await open("try", {}, dev.urls[0]);
    const secondTab = await open("try", {}, dev.urls[0]);
    await secondTab.getByRole("switch", { name: "node-2 is running" }).waitFor();
    await page.getByRole("switch", { name: "node-2 is running" }).click();
    await page.getByRole("switch", { name: "node-2 is stopped" }).waitFor();
    await secondTab.getByRole("switch", { name: "node-2 is stopped" }).waitFor();
    await secondTab.close();
    await page.getByRole("link", { name: "Cluster" }).click();
    await page.getByRole("heading", { name: "node-2 is down" }).waitFor();
    await page.getByRole("link", { name: "Try it" }).click();
    await page.getByRole("button", { name: "Write both" }).click();
    await page.getByText("Concurrent writes created 2 siblings").waitFor();
    await page.getByRole("cell", { name: "down" }).waitFor();
    assert.equal(await page.getByText("in sync").count(), 2);
    await page.getByRole("link", { name: "Try it" }).click();
    await page.getByRole("switch", { name: "node-2 is stopped" }).click();
    await page.getByRole("switch", { name: "node-2 is running" }).waitFor();
    await page.getByRole("link", { name: "Cluster" }).click();
    await page.getByRole("heading", { name: "All 3 nodes are up" }).waitFor();
    await page.close();
  } finally {
    await dev.stop();
  }
});

test("a region that is cut off is one event", async () => {
  const dev = await startDev("--nodes", "6", "--regions", "eu,us", "--latency");
  try {
    const page = await open("try", {}, dev.urls[0]);
    await page.getByRole("switch", { name: "us is connected" }).click();
    await page.getByRole("link", { name: "Cluster" }).click();
    await page.getByRole("heading", { name: "Region us unreachable" }).waitFor();
    await page.getByText("3 nodes may still be running").waitFor();
    assert.equal(await page.getByText("down", { exact: true }).count(), 0);
    await page.getByRole("link", { name: "Regions" }).click();
    await until("both directions are cut off", async () => {
      return (await page.getByText("unreachable", { exact: true }).count()) === 2;
    });
    await page.getByRole("link", { name: "Try it" }).click();
    await page.getByRole("switch", { name: "us is isolated" }).click();
    await page.getByRole("link", { name: "Cluster" }).click();
    await page.getByRole("heading", { name: "All 6 nodes are up" }).waitFor();
    await page.close();
  } finally {
    await dev.stop();
  }
});

test("staged changes are shown with what they would move", async () => {
  await cluster.run("cluster", "weight", "node-2", 2);
  const page = await open("changes");
  await page.getByRole("heading", { name: "Staged for layout version 2" }).waitFor();
  await page.getByText("node-2 changes to weight 2").waitFor();
  await cluster.run("cluster", "revert");
  await page.getByRole("heading", { name: "Staged for layout version 2" }).waitFor({ state: "detached" });
  await page.close();
});

test("a node that is killed is shown, with what that means", async () => {
  const page = await open("cluster");
  await page.getByRole("heading", { name: "All 3 nodes are up" }).waitFor();
  await cluster.killNode(2);
  const began = Date.now();
  await page.getByRole("heading", { name: "node-3 is down" }).waitFor();
  console.log(`the page showed it ${Date.now() - began} ms after the end of the node`);
  await page.getByText("Reads and writes remain available").waitFor();
  cluster.startNode(2);
  await page.getByRole("heading", { name: "All 3 nodes are up" }).waitFor();
  await page.close();
});

test("the console signs in with a token, and shows what it allows", async () => {
  const locked = await Cluster.start({ nodes: 1, settings: { QUORATE_HTTP_AUTHENTICATION: "token" } });
  try {
    const created = await locked.run("access", "create", "ada", "--role", "operator", "-o", "json");
    const page = await open("cluster", {}, locked.urls[0]);
    await page.getByLabel("Access token").fill("wrong");
    await page.getByRole("button", { name: "Sign in" }).click();
    await page.getByRole("alert").waitFor();
    await page.getByLabel("Access token").fill(JSON.parse(created).token);
    await page.getByRole("button", { name: "Sign in" }).click();
    await page.getByRole("heading", { name: "The node is up" }).waitFor();
    await page.close();
  } finally {
    await locked.stop();
  }
});

test("the first load is small", async () => {
  const files = ["src/index.html", "dist/console.js", "dist/console.css"].map((name) => readFile(name));
  const bytes = (await Promise.all(files)).reduce((sum, file) => sum + gzipSync(file).length, 0);
  assert.ok(bytes < 150_000, `${bytes} bytes`);
});

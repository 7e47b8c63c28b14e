// Takes the pictures for docs/using/tour.md. The same pages in dark and on a phone go to
// target/console.
//
// usage: npm run screenshots

import { mkdir } from "node:fs/promises";
import { sleep, startBrowser, startDev, storeExamples } from "./cluster.mjs";

const PAGES = {
  traffic: "traffic",
  cluster: "cluster",
  keys: "keys/carts/ada",
  regions: "regions",
  changes: "changes",
  try: "try",
};

const dirs = { docs: "../../docs/using/console", target: "../../target/console" };
const LOOKS = {
  light: { width: 1280, colorScheme: "light" },
  dark: { width: 1280, colorScheme: "dark" },
  phone: { width: 390, colorScheme: "light" },
};

/** Reads and writes through all nodes, more and less often. */
async function load(urls, seconds) {
  const until = Date.now() + 1000 * seconds;
  const client = async (url, at) => {
    for (let number = 0; Date.now() < until; number++) {
      const key = `${url}/v1/buckets/load/keys/${number % 100}`;
      await fetch(key, number % 3 ? {} : { method: "PUT", body: "x".repeat(500) }).then((r) => r.arrayBuffer());
      await sleep((at + 1) * (6 + 4 * Math.sin(Date.now() / 4000)));
    }
  };
  await Promise.all(urls.map(client));
}

await Promise.all(Object.values(dirs).map((dir) => mkdir(dir, { recursive: true })));
const cluster = await startDev("--nodes", "6", "--regions", "eu,us", "--latency");
const browser = await startBrowser();
try {
  await storeExamples(cluster.urls[0]);
  // Open pages see the traffic of each ten seconds, and nodes remember only that of each minute.
  const pages = await Promise.all(
    Object.entries(LOOKS).map(async ([look, { width, colorScheme }]) => {
      const page = await browser.newPage({ colorScheme, viewport: { width, height: 800 } });
      await page.goto(cluster.urls[0]);
      return [look, page];
    }),
  );
  await load(cluster.urls, 40);
  for (const [look, page] of pages) {
    for (const [name, path] of Object.entries(PAGES)) {
      await page.evaluate((hash) => (location.hash = hash), `#/${path}`);
      await sleep(1500);
      const file = look === "light" ? `${dirs.docs}/${name}.png` : `${dirs.target}/${name}-${look}.png`;
      await page.screenshot({ path: file, fullPage: true });
    }
  }
} finally {
  await browser.close();
  await cluster.stop();
}

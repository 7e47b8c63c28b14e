// Uses the packed client in an empty project, as a new user would.

import assert from "node:assert/strict";
import { glob, mkdtempDisposable, readFile, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { basename, join, resolve } from "node:path";
import { test } from "node:test";
import { run } from "./support/processes.ts";
import { client } from "./support/shared.ts";

const PACKAGE = resolve(import.meta.dirname, "..");
const TSC = join(PACKAGE, "node_modules/.bin/tsc");

/** Saves each TypeScript block of a page as a program, and returns their names. */
async function extractExamples(page: string, project: string): Promise<string[]> {
  const blocks = (await readFile(page, "utf8")).matchAll(/^```ts\n(.*?)^```/gms);
  const names: string[] = [];
  for (const [, code = ""] of blocks) {
    const name = `${basename(page, ".md")}-${names.length}`;
    await writeFile(join(project, `${name}.ts`), code);
    names.push(name);
  }
  return names;
}

test("the examples compile with the defaults of `tsc --init`, and the README's run", async () => {
  await using project = await mkdtempDisposable(join(tmpdir(), "quorate-project-"));
  const inProject = (command: string, ...args: string[]) =>
    run(command, args, { cwd: project.path });
  const pack = ["pack", "--silent", "--pack-destination", project.path];
  const tarball = (await run("npm", pack, { cwd: PACKAGE })).stdout.trim();
  await writeFile(join(project.path, "package.json"), '{ "type": "module" }');
  await inProject("npm", "install", "--prefer-offline", "--no-audit", `./${tarball}`);
  await inProject(TSC, "--init");

  const examples = await extractExamples(join(PACKAGE, "README.md"), project.path);
  await inProject(TSC);
  for (const example of examples) {
    await inProject(process.execPath, `${example}.js`);
  }
  assert.deepEqual(await client.bucket("awards").getJson("ada"), ["pioneer"]);

  // scripts/checks/examples runs these. They use Node's modules, so they need its types.
  for await (const page of glob(join(PACKAGE, "../../docs/using/*.md"))) {
    await extractExamples(page, project.path);
  }
  const nodeTypes = ["--types", "node", "--typeRoots", join(PACKAGE, "node_modules/@types")];
  await inProject(TSC, "--noEmit", ...nodeTypes);
});

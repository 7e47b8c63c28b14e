// Generates src/wire.ts from the OpenAPI document. With --check, only compares them.
//
// The generators for OpenAPI itself need the compiler API of TypeScript 5. The schemas of OpenAPI
// 3.1 are plain JSON Schema, so a generator for that suffices.

import { readFile, writeFile } from "node:fs/promises";
import { parseArgs } from "node:util";
import { compile, type JSONSchema } from "json-schema-to-typescript";
import { format } from "oxfmt";

const DOCUMENT = new URL("../../../docs/reference/openapi.json", import.meta.url);
const OUTPUT = new URL("../src/wire.ts", import.meta.url);

/** The bodies that the client sends or receives. The schemas that they refer to are included. */
const BODIES = [
  "Batch",
  "BatchResults",
  "BucketList",
  "BucketProperties",
  "KeyCount",
  "KeyPage",
  "RemainingTtl",
  "Siblings",
  "TypedValue",
];

/** The members that hold the numbers of counters, and so may exceed 2^53. */
const BIG_MEMBERS = new Set(["increment", "min", "max", "value", "fencing_token"]);

/** Adapts one member of the document, as a reviver of `JSON.parse`. */
function adapt(name: string, value: unknown): unknown {
  // Execution traces are unstable, and the client requests none. The manual has the descriptions.
  if (name === "explain" || (name === "description" && typeof value === "string")) {
    return undefined;
  }
  if (typeof value !== "object" || value === null) {
    return value;
  }
  const schema = value as JSONSchema;
  if (BIG_MEMBERS.has(name)) {
    for (const variant of schema.oneOf ?? [schema]) {
      if (variant.type === "integer") {
        variant["tsType"] = "number | bigint";
      }
    }
  }
  // Later versions and proxies have other problem types.
  if (name === "Problem") {
    delete schema.properties?.["type"]?.enum;
  }
  return schema;
}

async function generate(): Promise<string> {
  const document = JSON.parse(await readFile(DOCUMENT, "utf8"), adapt) as {
    components: { schemas: Record<string, JSONSchema> };
  };
  const references = BODIES.map(
    (name) => [name, { $ref: `#/components/schemas/${name}` }] as const,
  );
  const root = {
    properties: Object.fromEntries(references),
    required: BODIES,
    components: document.components,
  };
  const code = await compile(root, "Bodies", {
    additionalProperties: false,
    bannerComment: "// Generated from docs/reference/openapi.json by `npm run generate`.\n",
    ignoreMinAndMaxItems: true,
  });
  return (await format("wire.ts", code)).code;
}

const { values: options } = parseArgs({ options: { check: { type: "boolean" } } });
const code = await generate();
if (!options.check) {
  await writeFile(OUTPUT, code);
} else if (code !== (await readFile(OUTPUT, "utf8"))) {
  console.error("src/wire.ts is out of date; run `npm run generate` in crates/client-node");
  process.exitCode = 1;
}

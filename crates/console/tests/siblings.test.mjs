// Unit tests of the sibling merge. They need neither a browser nor a cluster.

import assert from "node:assert/strict";
import { test } from "node:test";
import { build } from "esbuild";

const { outputFiles } = await build({
  entryPoints: ["src/siblings.ts"],
  bundle: true,
  format: "esm",
  write: false,
});
const { merge } = await import(`data:text/javascript,${encodeURIComponent(outputFiles[0].text)}`);

const sibling = (json, meta = {}) => ({
  type: "application/json",
  data: Buffer.from(JSON.stringify(json)),
  meta,
});

test("a merge never chooses between conflicting values", () => {
  for (const [one, other, reason] of [
    [sibling({ tea: 5 }), sibling({ tea: 1 }), "conflicting values for “tea”"],
    [
      sibling({ cart: { tea: [5] } }),
      sibling({ cart: { tea: null } }),
      "conflicting values for “cart.tea”",
    ],
    [sibling(5), sibling(1), "conflicting values"],
    [
      sibling([], { by: "ada" }),
      sibling([], { by: "bob" }),
      "conflicting values for “metadata.by”",
    ],
  ]) {
    assert.deepEqual(merge([one, other]), { reason });
    assert.deepEqual(merge([other, one]), { reason });
  }
});

test("a merge keeps all fields and repeated elements", () => {
  const { value } = merge([
    sibling({ tea: 5, tags: ["a", "b"] }),
    sibling({ tea: 5, milk: 1, tags: ["a", "a"] }),
  ]);
  assert.deepEqual(JSON.parse(Buffer.from(value.data)), { tea: 5, milk: 1, tags: ["a", "b", "a"] });
});

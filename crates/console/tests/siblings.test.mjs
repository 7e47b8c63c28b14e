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

/** Returns the merged text, or the reason why there is none. */
function mergeTexts(type, ...texts) {
  const result = merge(texts.map((text) => ({ type, data: Buffer.from(text), meta: {} })));
  return result.reason ?? Buffer.from(result.value.data).toString();
}

test("a merge compares JSON by value, and keeps its spelling", () => {
  for (const [one, other, expected] of [
    ['{"a":9.90}', '{"a":99e-1,"b":1.0}', '{"a":9.90,"b":1.0}'],
    ["[0,100]", "[-0.0,1E+2,0.01]", "[0,100,0.01]"],
    ["[9007199254740993]", "[9007199254740992]", "[9007199254740993,9007199254740992]"],
    ['{"a":-1}', '{"a":1}', "conflicting values for “a”"],
    ['{"2":"\\u00fc","1":{}}', '{"2":"ü"}', '{"2":"\\u00fc","1":{}}'],
    ['[{"a":1,"b":2}]', '[{"b":2,"a":1}]', '[{"a":1,"b":2}]'],
    ['\uFEFF["]"]', '[",", ":"]', '\uFEFF["]",",",":"]'],
    ["[]", "[", "invalid JSON"],
  ]) {
    assert.equal(mergeTexts("application/json", one, other), expected);
  }
});

test("JSON with another content type is not merged by lines", () => {
  assert.equal(mergeTexts("text/plain", '{"a":1}', '{"b":2}'), '{"a":1,"b":2}');
  assert.equal(mergeTexts("text/plain", '{"a":1}', "tea"), "only some values are JSON");
  assert.equal(mergeTexts("text/plain", "tea", "coffee"), "tea\ncoffee");
});

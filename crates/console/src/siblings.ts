// Compares and merges the siblings of a key.

import { diffLines, diffWordsWithSpace } from "diff";
import type { Content } from "./store";
import { decode, encode, isJson, tokensOf } from "./text";

type Json = null | boolean | number | string | Json[] | { [name: string]: Json };

/**
 * Texts with more differences are not compared, because the time grows with the square of their
 * number.
 */
const LIMIT = { maxEditLength: 300 };

/**
 * The parts of `to`, and whether each is missing in `from`. If the texts differ too much, no part
 * is marked.
 */
export function compare(from: string, to: string): { value: string; added: boolean }[] {
  const parts = diffWordsWithSpace(from, to, LIMIT) ?? diffLines(from, to, LIMIT);
  return parts?.filter((part) => !part.removed) ?? [{ value: to, added: false }];
}

/** The union of all siblings, or the reason why they cannot be merged. */
export type MergeResult =
  { value: Content; reason?: undefined } | { value?: undefined; reason: string };

class MergeError extends Error {}

/**
 * Computes the union of siblings: all fields of JSON objects, all elements of arrays, and all lines of other
 * texts. It never chooses between conflicting values, because only the application knows which one is right.
 */
export function merge(values: Content[]): MergeResult {
  try {
    return { value: union(values) };
  } catch (error) {
    return {
      reason: error instanceof MergeError ? error.message : "invalid or too deeply nested JSON",
    };
  }
}

function union(values: Content[]): Content {
  const texts = values.map(decode).filter((text) => text !== undefined);
  const kinds = new Set(values.map((value) => isJson(value.type)));
  if (texts.length < values.length) throw new MergeError("a value is binary or too large");
  if (kinds.size > 1) throw new MergeError("content type mismatch");
  const text = kinds.has(true) ? mergeJsonTexts(texts) : mergeTexts(texts);
  return {
    type: values[0]?.type ?? "",
    data: encode(text),
    meta: values
      .map((value) => value.meta)
      .reduce((a, b) => mergeJson(a, b, ["metadata"]) as Content["meta"]),
  };
}

function mergeTexts([first = "", ...others]: string[]): string {
  const end = (text: string) => (text.endsWith("\n") ? text : `${text}\n`);
  let merged = end(first);
  for (const other of others) {
    const parts = diffLines(merged, end(other), LIMIT);
    if (!parts) throw new MergeError("too many lines differ");
    merged = parts.map((part) => part.value).join("");
  }
  return first.endsWith("\n") ? merged : merged.slice(0, -1);
}

function mergeJsonTexts(texts: string[]): string {
  // Numbers of more than 53 bits would lose digits.
  const isExact = (token: string) => !/^[-\d]/.test(token) || String(Number(token)) === token;
  if (!texts.every((text) => tokensOf(text).every(isExact)))
    throw new MergeError("numeric precision would be lost");
  return JSON.stringify(
    texts.map((text) => JSON.parse(text) as Json).reduce((a, b) => mergeJson(a, b, [])),
  );
}

function mergeJson(one: Json, other: Json, path: string[]): Json {
  if (Array.isArray(one) && Array.isArray(other)) {
    // A multiset union, because a repeated element may stand for a quantity.
    const unmatched = new Map<string, number>();
    const adjust = (element: Json, by: number) => {
      const text = JSON.stringify(element);
      const count = (unmatched.get(text) ?? 0) + by;
      unmatched.set(text, count);
      return count;
    };
    for (const element of one) adjust(element, 1);
    return [...one, ...other.filter((element) => adjust(element, -1) < 0)];
  }
  if (isObject(one) && isObject(other)) {
    const merged = new Map(Object.entries(one));
    for (const [name, value] of Object.entries(other)) {
      const before = merged.get(name);
      merged.set(name, before === undefined ? value : mergeJson(before, value, [...path, name]));
    }
    return Object.fromEntries(merged);
  }
  if (one === other) return one;
  throw new MergeError(`conflicting values${path.length > 0 ? ` for “${path.join(".")}”` : ""}`);
}

function isObject(value: Json): value is { [name: string]: Json } {
  return typeof value === "object" && value !== null && !Array.isArray(value);
}

// Compares and merges the siblings of a key.

import { diffLines, diffWordsWithSpace } from "diff";
import { MergeError, mergeJson } from "./json-merge";
import type { Content } from "./store";
import { decode, encode, isJson, mediaType, mistakeIn } from "./text";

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

/**
 * Computes the union of siblings: all fields of JSON objects, all elements of arrays, and all lines
 * of other texts. It never chooses between conflicting values, because only the application knows
 * which one is right.
 */
export function merge(values: Content[]): MergeResult {
  try {
    return { value: union(values) };
  } catch (error) {
    return {
      reason: error instanceof MergeError ? error.message : "too deeply nested JSON",
    };
  }
}

function union(values: Content[]): Content {
  const texts = values.map(decode).filter((text) => text !== undefined);
  if (texts.length < values.length) throw new MergeError("a value is binary or too large");
  const mediaTypes = new Set(values.map((value) => mediaType(value.type)));
  if (mediaTypes.size > 1) throw new MergeError("content type mismatch");
  const type = values[0]?.type ?? "";
  const byteOrderMark = texts[0]?.startsWith("\uFEFF") ? "\uFEFF" : "";
  const bodies = texts.map((text) => text.replace(/^\uFEFF/, ""));
  const data = encode(byteOrderMark + mergeBodies(bodies, type));
  return { type, data, meta: mergeMetadata(values) };
}

/** Clients often store JSON with another content type, and a union of lines would corrupt it. */
function mergeBodies(texts: string[], type: string): string {
  const documents = texts.filter((text) => mistakeIn(text) === undefined);
  if (documents.length === texts.length) return mergeJson(texts);
  if (isJson(type)) throw new MergeError("invalid JSON");
  if (documents.some((text) => /^\s*[[{]/.test(text))) {
    throw new MergeError("only some values are JSON");
  }
  return mergeTexts(texts);
}

function mergeMetadata(values: Content[]): Content["meta"] {
  const merged = new Map<string, string>();
  for (const [name, text] of values.flatMap((value) => Object.entries(value.meta))) {
    if (merged.has(name) && merged.get(name) !== text) {
      throw new MergeError(`conflicting values for “metadata.${name}”`);
    }
    merged.set(name, text);
  }
  return Object.fromEntries(merged);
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

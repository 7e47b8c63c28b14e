// The union of JSON documents. It works on tokens instead of JavaScript values, so numbers, escape
// sequences and the order of fields stay as they were written.

import { tokensOf } from "./text";

export class MergeError extends Error {}

interface Field {
  nameToken: string;
  value: Json;
}

/** The token of a scalar, an array, or an object by its decoded field names. */
type Json = string | Json[] | Map<string, Field>;

/**
 * Merges valid JSON texts.
 *
 * @throws {MergeError} if they have conflicting values.
 */
export function mergeJson(texts: string[]): string {
  const documents = texts.map(parse);
  return serialize(documents.reduce((one, other) => union(one, other, [])));
}

function parse(text: string): Json {
  const tokens = tokensOf(text).filter((token) => token !== "," && token !== ":");
  let position = 0;
  const next = () => tokens[position++] ?? "";

  function parseValue(token: string): Json {
    if (token === "[") {
      const elements = [];
      for (let first = next(); first !== "]"; first = next()) {
        elements.push(parseValue(first));
      }
      return elements;
    }
    if (token === "{") {
      const fields = new Map<string, Field>();
      for (let nameToken = next(); nameToken !== "}"; nameToken = next()) {
        fields.set(JSON.parse(nameToken) as string, { nameToken, value: parseValue(next()) });
      }
      return fields;
    }
    return token;
  }

  return parseValue(next());
}

function serialize(json: Json): string {
  if (typeof json === "string") return json;
  if (Array.isArray(json)) return `[${json.map(serialize).join()}]`;
  const fields = [...json.values()].map((field) => `${field.nameToken}:${serialize(field.value)}`);
  return `{${fields.join()}}`;
}

function union(one: Json, other: Json, path: string[]): Json {
  if (Array.isArray(one) && Array.isArray(other)) return arrayUnion(one, other);
  if (one instanceof Map && other instanceof Map) {
    const merged = new Map(one);
    for (const [name, field] of other) {
      const existing = merged.get(name);
      if (existing) {
        const value = union(existing.value, field.value, [...path, name]);
        merged.set(name, { ...existing, value });
      } else {
        merged.set(name, field);
      }
    }
    return merged;
  }
  if (canonical(one) === canonical(other)) return one;
  const location = path.length > 0 ? ` for “${path.join(".")}”` : "";
  throw new MergeError(`conflicting values${location}`);
}

/** A multiset union, because a repeated element may stand for a quantity. */
function arrayUnion(one: Json[], other: Json[]): Json[] {
  const unmatched = new Map<string, number>();
  for (const text of one.map(canonical)) {
    unmatched.set(text, (unmatched.get(text) ?? 0) + 1);
  }
  const merged = [...one];
  for (const element of other) {
    const text = canonical(element);
    const count = unmatched.get(text) ?? 0;
    if (count > 0) {
      unmatched.set(text, count - 1);
    } else {
      merged.push(element);
    }
  }
  return merged;
}

/** Returns a text that is the same for all spellings of a value. */
function canonical(json: Json): string {
  if (Array.isArray(json)) return `[${json.map(canonical).join()}]`;
  if (json instanceof Map) {
    const fields = [...json].map(([name, field]) => JSON.stringify(name) + canonical(field.value));
    return `{${fields.sort().join()}}`;
  }
  if (json.startsWith('"')) return JSON.stringify(JSON.parse(json));
  return /^[-\d]/.test(json) ? canonicalNumber(json) : json;
}

/** Returns the significant digits and an exponent, without rounding: `9.90` becomes `99e-1`. */
function canonicalNumber(token: string): string {
  const [mantissa = "", exponent = "0"] = token.split(/e/i);
  const [integer = "", fraction = ""] = mantissa.split(".");
  const digits = (integer + fraction).replace(/^-?0*/, "");
  let length = digits.length;
  while (digits[length - 1] === "0") length--;
  if (length === 0) return "0";
  const sign = token.startsWith("-") ? "-" : "";
  const shift = digits.length - length - fraction.length;
  return `${sign}${digits.slice(0, length)}e${BigInt(exponent) + BigInt(shift)}`;
}

// Redis values as the HTTP API represents them, and the commands that edit their items.

import { fromHex, toHex } from "../hex";
import type { Content } from "../store";
import { decodeAnySize, encode } from "../text";

/** It has exactly one member. Scores are texts, because JSON has no infinity. */
export interface RedisValue {
  string?: string;
  hash?: Record<string, string>;
  set?: string[];
  list?: string[];
  zset?: Record<string, string>;
}

/** Runs a command on the open key, and returns whether it succeeded. */
export type Run = (command: string[]) => Promise<boolean>;

/** Bytes that are empty or not text are this prefix and hexadecimal digits. */
const HEX_PREFIX = "\\x";

export function toBytes(text: string): Content["data"] {
  return text.startsWith(HEX_PREFIX) ? fromHex(text.slice(HEX_PREFIX.length)) : encode(text);
}

export function fromBytes(data: Content["data"]): string {
  const text = decodeAnySize({ type: "", data });
  if (text !== undefined && !text.startsWith(HEX_PREFIX)) return text;
  return HEX_PREFIX + toHex(data).replace(/\s/g, "");
}

export const displayText = (text: string) => (text === HEX_PREFIX ? "" : text);

export interface Item {
  /** The field, member or element. */
  name: string;
  cells: string[];
  /** The value of a field, or the score of a member. */
  value?: string;
  /** The command that removes only this item, if there is one. */
  removal: string[] | undefined;
}

/** How to set the values of a hash, or the scores of a sorted set. */
export interface Assignment {
  label: string;
  command: (name: string, value: string) => string[];
}

export interface Collection {
  type: "hash" | "set" | "list" | "sorted set";
  /** What an item is called. */
  noun: string;
  headings: string[];
  items: Item[];
  assignment?: Assignment;
}

export function collectionOf({ hash, set, list, zset }: RedisValue): Collection {
  if (hash) {
    return {
      type: "hash",
      noun: "field",
      headings: ["Field", "Value"],
      items: pairItems(Object.entries(hash), "HDEL"),
      assignment: { label: "Value", command: (name, value) => ["HSET", name, value] },
    };
  }
  if (zset) {
    const number = (score: string) => Number(score.replace("inf", "Infinity"));
    const members = Object.entries(zset).sort(
      ([a, x], [b, y]) => number(x) - number(y) || (a < b ? -1 : 1),
    );
    return {
      type: "sorted set",
      noun: "member",
      headings: ["Member", "Score"],
      items: pairItems(members, "ZREM"),
      assignment: { label: "Score", command: (name, score) => ["ZADD", score.trim(), name] },
    };
  }
  if (list) {
    const headings = ["Index", "Element"];
    return { type: "list", noun: "element", headings, items: listItems(list) };
  }
  const items = (set ?? []).map((name) => ({ name, cells: [name], removal: ["SREM", name] }));
  return { type: "set", noun: "element", headings: ["Element"], items };
}

function pairItems(pairs: [string, string][], remove: string): Item[] {
  return pairs.map(([name, value]) => ({
    name,
    value,
    cells: [name, value],
    removal: [remove, name],
  }));
}

/** Quorate has no `LSET`, and `LREM` can single out only the first or last of equal elements. */
function listItems(list: string[]): Item[] {
  const first = new Map<string, number>();
  const last = new Map<string, number>();
  for (const [index, name] of list.entries()) {
    if (!first.has(name)) first.set(name, index);
    last.set(name, index);
  }
  return list.map((name, index) => {
    let removal;
    if (first.get(name) === index) {
      removal = ["LREM", "1", name];
    } else if (last.get(name) === index) {
      removal = ["LREM", "-1", name];
    }
    return { name, cells: [String(index), name], removal };
  });
}

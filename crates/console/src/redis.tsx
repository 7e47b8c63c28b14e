// The value of a Redis client.

import type { ComponentChildren } from "preact";
import type { Content } from "./store";
import { decode, encode } from "./text";
import { count } from "./words";

/** It has exactly one member. Scores are texts, because JSON has no infinity. */
export interface RedisValue {
  string?: string;
  hash?: Record<string, string>;
  set?: string[];
  list?: string[];
  zset?: Record<string, string>;
}

/** A value may have so many items that a browser needs minutes to draw them. */
export const ITEMS_SHOWN = 1000;

/** The bytes that a text stands for. Bytes that are not text are `\x` and hexadecimal digits. */
function bytesOf(text: string): Content["data"] {
  if (!text.startsWith("\\x")) return encode(text);
  const byte = (_: number, at: number) => parseInt(text.slice(2 * at + 2, 2 * at + 4), 16);
  return new Uint8Array(text.length / 2 - 1).map(byte);
}

/** The name of the type, the name of an item, the headings, and a row for each item. */
function tableOf({ hash, set, list, zset }: RedisValue): [string, string, string[], string[][]] {
  if (hash) return ["hash", "field", ["Field", "Value"], Object.entries(hash)];
  if (list)
    return ["list", "element", ["Index", "Element"], list.map((text, at) => [String(at), text])];
  if (!zset) return ["set", "element", ["Element"], (set ?? []).map((text) => [text])];
  const number = (score: string) => Number(score.replace("inf", "Infinity"));
  const rows = Object.entries(zset).sort(
    ([a, x], [b, y]) => number(x) - number(y) || (a < b ? -1 : 1),
  );
  return ["sorted set", "member", ["Member", "Score"], rows];
}

/** `children` draws a string that is not text. */
export function Redis({
  value,
  children,
}: {
  value: RedisValue;
  children: (bytes: Content) => ComponentChildren;
}) {
  if (value.string !== undefined) {
    const bytes = { type: "", meta: {}, data: bytesOf(value.string) };
    const text = decode(bytes);
    return text === undefined ? <>{children(bytes)}</> : <pre tabIndex={0}>{text}</pre>;
  }
  const [type, item, headings, rows] = tableOf(value);
  return (
    <div class="items" tabIndex={0} role="region" aria-label={`Redis ${type}`}>
      <table>
        <caption>
          A {type} with {count(rows.length, item)}.
          {rows.length > ITEMS_SHOWN && ` Showing the first ${ITEMS_SHOWN.toLocaleString("en")}.`}
        </caption>
        <thead>
          <tr>
            {headings.map((heading) => (
              <th scope="col">{heading}</th>
            ))}
          </tr>
        </thead>
        <tbody>
          {rows.slice(0, ITEMS_SHOWN).map((row) => (
            <tr>
              {row.map((text) => (
                <td>{text === "\\x" ? "" : text}</td>
              ))}
            </tr>
          ))}
        </tbody>
      </table>
    </div>
  );
}

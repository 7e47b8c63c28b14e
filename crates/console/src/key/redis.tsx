// The value of a Redis client.

import { fromHex } from "../hex";
import type { Content } from "../store";
import { encode } from "../text";
import { count } from "../words";
import { Preview } from "./preview";

/** It has exactly one member. Scores are texts, because JSON has no infinity. */
export interface RedisValue {
  string?: string;
  hash?: Record<string, string>;
  set?: string[];
  list?: string[];
  zset?: Record<string, string>;
}

/** A value may have so many items that a browser needs minutes to draw them. */
const ITEMS_SHOWN = 1000;

/** The bytes that a text stands for. Bytes that are not text are `\x` and hexadecimal digits. */
function bytesOf(text: string): Content["data"] {
  return text.startsWith("\\x") ? fromHex(text.slice(2)) : encode(text);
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

export function Redis({ name, value }: { name: string; value: RedisValue }) {
  if (value.string !== undefined) {
    return <Preview name={name} content={{ type: "", data: bytesOf(value.string) }} />;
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

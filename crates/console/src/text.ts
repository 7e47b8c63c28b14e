// Values as text. An edit changes only what the user has changed: line ends, long numbers and
// spaces stay as they were stored.

import type { Content } from "./store";

export type Bytes = Pick<Content, "type" | "data">;

/** With a longer text, a browser takes too long to respond to a keystroke. */
const EDITED_BYTES_MAX = 1024 * 1024;
/**
 * JSON that is nested deeper is shown as it is, because its indentation would take too much memory.
 */
const INDENTED_MAX = 40;

/** Returns a content type without its parameters. */
export const mediaType = (type: string) => (type.split(";")[0] ?? "").trim().toLowerCase();

export const isJson = (type: string) => /[/+]json$/.test(mediaType(type));

/** What is wrong with a JSON text. */
export function mistakeIn(json: string): string | undefined {
  try {
    JSON.parse(json);
    return undefined;
  } catch (error) {
    return error instanceof Error ? error.message : "";
  }
}

/** The tokens of valid JSON, exactly as they were written. */
export const tokensOf = (json: string) =>
  json.match(/"[^"\\]*(?:\\.[^"\\]*)*"|[{}[\],:]|[^\s{}[\],:"]+/g) ?? [];

export const encode = (text: string) => new TextEncoder().encode(text) as Uint8Array<ArrayBuffer>;

/**
 * The value as text, with its byte order mark. `undefined` if it is not text, or if it is too long
 * to edit.
 */
export function decode(value: Bytes): string | undefined {
  return value.data.length > EDITED_BYTES_MAX ? undefined : decodeAnySize(value);
}

export function decodeAnySize(value: Bytes): string | undefined {
  if (mediaType(value.type).startsWith("image/")) return undefined;
  try {
    const text = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(value.data);
    return /[\0-\x08\x0e-\x1f]/.test(text) ? undefined : text;
  } catch {
    return undefined;
  }
}

/** A text for the editor. Its lines end with `\n`, as in every browser. */
export interface Editable {
  shown: string;
  /** What to store after the reader has changed `shown` to this text. */
  stored: (edited: string) => string;
}

/** The value as a text for the editor. `undefined` if it cannot be edited. */
export function editable(value: Bytes): Editable | undefined {
  const whole = decode(value);
  if (whole === undefined) return undefined;
  const text = whole.replace(/^\uFEFF/, "");
  const isValid = isJson(value.type) && mistakeIn(text) === undefined;
  const { shown, stored } = (isValid && onOneLine(text)) || withOtherEnds(text);
  return { shown, stored: (edited) => whole.slice(0, whole.length - text.length) + stored(edited) };
}

/** JSON on one line is shown with a line for each element, and stored on one line again. */
function onOneLine(text: string): Editable | undefined {
  const join = (json: string, space: string) =>
    tokensOf(json)
      .map((token) => (token === "," || token === ":" ? token + space : token))
      .join("");
  const space = ["", " "].find((space) => join(text, space) === text);
  const shown = space === undefined ? undefined : indented(text);
  if (space === undefined || shown === undefined) return undefined;
  // With another content type, the edited text need not be JSON.
  const stored = (edited: string) =>
    mistakeIn(edited) === undefined ? join(edited, space) : edited;
  return { shown, stored };
}

/** Valid JSON with a line for each element. */
function indented(json: string): string | undefined {
  let [text, depth, before] = ["", 0, ""];
  for (const token of tokensOf(json)) {
    const isFirst = before === "{" || before === "[";
    const isEnd = token === "}" || token === "]";
    if (isEnd) depth -= 1;
    // An empty list or object stays on its line.
    if (isFirst !== isEnd || before === ",") text += `\n${"  ".repeat(depth)}`;
    text += token === ":" ? ": " : token;
    if (token === "{" || token === "[") depth += 1;
    if (depth > INDENTED_MAX) return undefined;
    before = token;
  }
  return text;
}

/** A text whose lines may end with `\r\n` or `\r`. */
export function withOtherEnds(text: string): Editable {
  const shown = text.replace(/\r\n?/g, "\n");
  const lineEnd = text.match(/\r\n?|\n/)?.[0] ?? "\n";
  /** Where a place in `shown` is in `text`. */
  const placeOf = (place: number) => {
    let at = 0;
    for (let passed = 0; passed < place; passed++) at += text.startsWith("\r\n", at) ? 2 : 1;
    return at;
  };
  const stored = (edited: string) => {
    // Replace only the part between the first and the last difference.
    let [start, oldEnd, newEnd] = [0, shown.length, edited.length];
    while (start < Math.min(oldEnd, newEnd) && shown[start] === edited[start]) start++;
    while (Math.min(oldEnd, newEnd) > start && shown[oldEnd - 1] === edited[newEnd - 1])
      (oldEnd--, newEnd--);
    const changed = edited.slice(start, newEnd).replaceAll("\n", lineEnd);
    return text.slice(0, placeOf(start)) + changed + text.slice(placeOf(oldEnd));
  };
  return { shown, stored };
}

// The input of the value editor, and the content that results from it.

import { fromHex, hexError } from "../hex";
import type { Content } from "../store";
import { type Editable, encode, isJson, mistakeIn } from "../text";

/** The edited bytes of a value. */
export type Body =
  | { format: "text"; text: string }
  | { format: "hex"; text: string }
  | { format: "file"; name: string; type: string; data: Content["data"] };

export interface MetadataEntry {
  name: string;
  value: string;
}

/** Has only the parts that the user has touched. The others are stored as they were. */
export interface Draft {
  body?: Body;
  type?: string;
  metadata?: MetadataEntry[];
  ttl?: string;
}

export type DraftResult =
  { content: Content; error?: undefined } | { content?: undefined; error: string };

export function metadataEntries(content: Content | undefined): MetadataEntry[] {
  return Object.entries(content?.meta ?? {}).map(([name, value]) => ({ name, value }));
}

/** Returns the content type to store. That of a new value follows its body until it is set. */
export function contentType({ type, body }: Draft, original: Content | undefined): string {
  if (type !== undefined) return type.trim();
  if (original) return original.type;
  if (body?.format === "file") return body.type || "application/octet-stream";
  const text = body?.text ?? "";
  const isDocument = /^\s*[[{]/.test(text) && mistakeIn(text) === undefined;
  return isDocument ? "application/json" : "text/plain";
}

/** Applies a draft to `original`. `editable` is the original as text, if it is text. */
export function applyDraft(
  draft: Draft,
  original: Content | undefined,
  editable: Editable | undefined,
): DraftResult {
  const type = contentType(draft, original);
  const entries = (draft.metadata ?? []).filter((entry) => entry.name || entry.value);
  const error = bodyError(draft, type, editable) ?? metadataError(entries);
  if (error) return { error };
  const data = draft.body ? bodyBytes(draft.body, editable) : (original?.data ?? encode(""));
  const meta = draft.metadata
    ? Object.fromEntries(entries.map((entry) => [entry.name, entry.value]))
    : (original?.meta ?? {});
  return { content: { type, data, meta } };
}

function bodyBytes(body: Body, editable: Editable | undefined): Content["data"] {
  if (body.format === "file") return body.data;
  if (body.format === "hex") return fromHex(body.text);
  return encode(editable?.stored(body.text) ?? body.text);
}

function bodyError(draft: Draft, type: string, editable: Editable | undefined) {
  const { body } = draft;
  if (body?.format === "hex") return hexError(body.text);
  if (body?.format === "file" || !isJson(type)) return undefined;
  // Invalid JSON that is already stored does not prevent a change of the TTL or the metadata.
  if (!body && draft.type === undefined) return undefined;
  const mistake = mistakeIn(body?.text ?? editable?.shown ?? "");
  return mistake === undefined ? undefined : `Invalid JSON: ${mistake}`;
}

function metadataError(entries: MetadataEntry[]): string | undefined {
  const names = new Set<string>();
  for (const { name, value } of entries) {
    if (!name) return `Metadata name missing for “${value}”.`;
    if (names.has(name)) return `Duplicate metadata name “${name}”.`;
    names.add(name);
  }
  return undefined;
}

export function isSameContent(one: Content, other: Content): boolean {
  return (
    one.type === other.type &&
    JSON.stringify(one.meta) === JSON.stringify(other.meta) &&
    one.data.length === other.data.length &&
    (one.data === other.data || one.data.every((byte, at) => byte === other.data[at]))
  );
}

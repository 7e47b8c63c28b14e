// The bytes of a value in the editor: as text, as hex digits, or from a file.

import { useState } from "preact/hooks";
import { toHex } from "../hex";
import type { Content } from "../store";
import { bytes } from "../words";
import type { Body } from "./draft";
import { Preview } from "./preview";

/** A larger binary value can only be replaced with a file. */
const HEX_BYTES_MAX = 64 * 1024;
/** The default of `value_bytes_max`. The API does not report a node's own setting. */
const FILE_BYTES_MAX = 8 * 1024 * 1024;

interface BodyInputProps {
  name: string;
  original: Content | undefined;
  /** The original text. `undefined` if the value is binary, or too large to edit. */
  text: string | undefined;
  /** `undefined` until the user changes the bytes. */
  body: Body | undefined;
  onChange: (body: Body) => void;
}

export function BodyInput({ name, original, text, body, onChange }: BodyInputProps) {
  const [fileError, setFileError] = useState<string>();
  const loadFile = async (input: HTMLInputElement) => {
    const [file] = input.files ?? [];
    // Otherwise, choosing the same file again would have no effect.
    input.value = "";
    if (!file) return;
    if (file.size > FILE_BYTES_MAX) {
      setFileError(`File too large: ${bytes(file.size)}; the limit is ${bytes(FILE_BYTES_MAX)}.`);
      return;
    }
    try {
      const data = new Uint8Array(await file.arrayBuffer());
      setFileError(undefined);
      onChange({ format: "file", name: file.name, type: file.type, data });
    } catch {
      setFileError(`Failed to read ${file.name}.`);
    }
  };

  const textArea = (format: "text" | "hex", label: string, value: string) => (
    <>
      <label for="value">{label}</label>
      <textarea
        id="value"
        rows={Math.max(3, value.split("\n", 20).length)}
        spellcheck={false}
        value={value}
        onInput={(event) => {
          setFileError(undefined);
          onChange({ format, text: event.currentTarget.value });
        }}
      />
    </>
  );
  let input;
  if (body?.format === "file") {
    input = (
      <>
        <p>New value from {body.name}:</p>
        <Preview name={body.name} content={body} />
      </>
    );
  } else if (body?.format === "hex") {
    input = textArea("hex", "Value in hex", body.text);
  } else if (text !== undefined) {
    const label = original ? `Value (${original.type || "no content type"})` : "New value";
    input = textArea("text", label, body?.text ?? text);
  } else if (original) {
    input = <Preview name={name} content={original} />;
  }

  const offersHex =
    !body && text === undefined && original && original.data.length <= HEX_BYTES_MAX;
  return (
    <>
      {input}
      <div class="row">
        {offersHex && (
          <button
            type="button"
            onClick={() => onChange({ format: "hex", text: toHex(original.data) })}
          >
            Edit as hex
          </button>
        )}
        <label class="file">
          {original ? "Replace with a file" : "Upload a file"}
          <input type="file" onChange={(event) => void loadFile(event.currentTarget)} />
        </label>
      </div>
      {fileError && (
        <p class="error" role="alert">
          {fileError}
        </p>
      )}
    </>
  );
}

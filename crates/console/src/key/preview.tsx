// A read-only view of a value's bytes: text, an image, or a hex dump.

import { useEffect, useMemo } from "preact/hooks";
import { hexDump } from "../hex";
import { type Content, toBase64 } from "../store";
import { type Bytes, decodeAnySize, editable, mediaType } from "../text";
import { bytes } from "../words";

const DUMP_BYTES = 512;
/** How much is shown of a text that is too large to edit. */
const EXCERPT_CHARACTERS = 20_000;

export function Preview({ name, content }: { name: string; content: Bytes }) {
  const view = useMemo(() => render(content), [content.type, content.data]);
  return (
    <>
      {view}
      <Download name={name} data={content.data} />
    </>
  );
}

function render(content: Bytes) {
  const type = mediaType(content.type);
  if (type.startsWith("image/")) {
    // A data URL has no origin, so an image that is opened in a new tab has no rights.
    const url = `data:${type};base64,${toBase64(content.data)}`;
    return <img class="value" src={url} alt="Image preview" />;
  }
  const text = editable(content)?.shown;
  if (text !== undefined) return <pre tabIndex={0}>{text}</pre>;
  const largeText = decodeAnySize(content);
  if (largeText === undefined) {
    return <pre tabIndex={0}>{hexDump(content.data.subarray(0, DUMP_BYTES))}</pre>;
  }
  return (
    <>
      <pre tabIndex={0}>{largeText.slice(0, EXCERPT_CHARACTERS)}…</pre>
      <p class="muted">Showing only the beginning of this large text.</p>
    </>
  );
}

function Download({ name, data }: { name: string; data: Content["data"] }) {
  // This URL has the origin of the console, so the browser must never render it as a page.
  const type = "application/octet-stream";
  const url = useMemo(() => URL.createObjectURL(new Blob([data], { type })), [data]);
  useEffect(() => () => URL.revokeObjectURL(url), [url]);
  return (
    <p class="muted">
      {bytes(data.length)}{" "}
      <a href={url} download={name}>
        Download
      </a>
    </p>
  );
}

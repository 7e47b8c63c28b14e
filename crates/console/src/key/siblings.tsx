// Concurrent values side by side, and the ways to replace them with one.

import { useMemo, useState } from "preact/hooks";
import { latestExpiry } from "../expiry";
import { useScrollIntoView } from "../hooks";
import { compare, merge } from "../siblings";
import type { Content, Value } from "../store";
import { editable } from "../text";
import { Editor } from "./editor";
import type { ValueProps } from "./plain";
import { Preview } from "./preview";
import { Properties } from "./properties";

/** The index of a sibling, or the union of all. */
type Choice = number | "merged";

export function Siblings({ name, found, openKey, canWrite }: ValueProps) {
  const { values } = found;
  const texts = useMemo(() => values.map((value) => editable(value)?.shown), [values]);
  const { value: merged, reason } = useMemo(() => merge(values), [values]);
  const [edited, setEdited] = useState<Choice>();
  const editor = useScrollIntoView<HTMLDivElement>(edited);
  const contentOf = (choice: Choice): Content | undefined =>
    choice === "merged" ? merged : values[choice];
  const sourcesOf = (choice: Choice): Value[] =>
    choice === "merged" ? values : values.slice(choice, choice + 1);
  const isDisabled = openKey.action.isBusy || edited !== undefined;
  const buttons = (choice: Choice, content: Content, saveLabel: string) => (
    <div class="row">
      <button
        type="button"
        disabled={isDisabled}
        onClick={() => void openKey.put({ content, sources: sourcesOf(choice) })}
      >
        {saveLabel}
      </button>
      <button type="button" disabled={isDisabled} onClick={() => setEdited(choice)}>
        Edit
      </button>
    </div>
  );
  const keyExpires = latestExpiry(values);
  return (
    <>
      <p>
        <strong>Concurrent writes created {values.length} siblings.</strong>{" "}
        {canWrite && <Advice reason={reason} />}
      </p>
      <div class="siblings">
        {values.map((value, at) => (
          <article key={value.dot} aria-label={`Sibling ${at + 1}`}>
            {texts[at] === undefined ? (
              <Preview name={name} content={value} />
            ) : (
              <Difference from={texts[at === 0 ? 1 : 0]} to={texts[at]} />
            )}
            <Properties content={value} expires={value.expires} />
            {canWrite && expiresEarlier(value.expires, keyExpires) && (
              <p class="notice">Keeping this sibling makes the key expire earlier.</p>
            )}
            {canWrite && buttons(at, value, "Keep this sibling")}
          </article>
        ))}
        {canWrite && merged && (
          <article class="merged" aria-label="Merged">
            <Preview name={name} content={merged} />
            <Properties content={merged} expires={keyExpires} />
            {buttons("merged", merged, "Save merged value")}
          </article>
        )}
      </div>
      {edited !== undefined && (
        <div ref={editor} class="resolution">
          <h3>Replace all {values.length} siblings</h3>
          <Editor
            name={name}
            original={contentOf(edited)}
            sources={sourcesOf(edited)}
            openKey={openKey}
            resolvesSiblings
          />
        </div>
      )}
    </>
  );
}

/** Siblings with the same TTL expire moments apart, which needs no warning. */
const EXPIRY_TOLERANCE_MS = 5000;

function expiresEarlier(expires: string | undefined, keyExpires: string | undefined): boolean {
  if (expires === undefined) return false;
  if (keyExpires === undefined) return true;
  return Date.parse(keyExpires) - Date.parse(expires) > EXPIRY_TOLERANCE_MS;
}

/** `reason` says why the siblings cannot be merged. */
function Advice({ reason }: { reason: string | undefined }) {
  const merging =
    reason === undefined
      ? "Merging stores the union, so removed items may reappear."
      : `Cannot merge automatically: ${reason}. Edit a sibling to combine them yourself.`;
  return <>Keeping one discards the others. {merging}</>;
}

/** Shows the text `to`, and highlights the parts that `from` does not contain. */
function Difference({ from, to }: { from: string | undefined; to: string }) {
  const parts = useMemo(() => compare(from ?? to, to), [from, to]);
  return (
    <pre tabIndex={0}>
      {parts.map((part, at) => (part.added ? <mark key={at}>{part.value}</mark> : part.value))}
    </pre>
  );
}

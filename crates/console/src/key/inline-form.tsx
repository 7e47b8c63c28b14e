// A form with one text field. It keeps its input until the write has succeeded.

import type { ComponentChildren } from "preact";
import { useState } from "preact/hooks";
import { reasonOf } from "../api";
import { useUnsavedGuard } from "../unsaved";

interface InlineFormProps {
  label: string;
  placeholder: string;
  submitLabel: string;
  /** The stored text, if the form edits one. The form may then also submit an empty text. */
  stored?: string;
  /** Returns whether the write succeeded. Throws if the input is invalid. */
  onSubmit: (text: string) => Promise<boolean>;
  /** Further fields, after the text field. */
  children?: ComponentChildren;
}

export function InlineForm(props: InlineFormProps) {
  const { label, placeholder, submitLabel, stored, onSubmit, children } = props;
  const [draft, setDraft] = useState<string>();
  const [isBusy, setBusy] = useState(false);
  const [error, setError] = useState<unknown>();
  const original = stored ?? "";
  const text = draft ?? original;
  const isChanged = text !== original;
  useUnsavedGuard(isChanged);

  const submit = async (event: Event) => {
    event.preventDefault();
    setBusy(true);
    setError(undefined);
    try {
      const succeeded = await onSubmit(text);
      // The user may already be typing the next input.
      if (succeeded) setDraft((current) => (current === text ? undefined : current));
    } catch (error) {
      setError(error);
    } finally {
      setBusy(false);
    }
  };
  const onInput = (event: { currentTarget: { value: string } }) => {
    const { value } = event.currentTarget;
    setDraft(value === original ? undefined : value);
    setError(undefined);
  };
  const attributes = { "aria-label": label, placeholder, value: text, onInput };
  return (
    <form onSubmit={submit}>
      <div class="row">
        {/* An `input` would drop the line breaks of a stored text. */}
        {original.includes("\n") ? (
          <textarea rows={3} {...attributes} />
        ) : (
          <input {...attributes} />
        )}
        {children}
        <button type="submit" disabled={isBusy || !isChanged}>
          {submitLabel}
        </button>
      </div>
      {error !== undefined && (
        <p class="error" role="alert">
          {reasonOf(error)}
        </p>
      )}
    </form>
  );
}

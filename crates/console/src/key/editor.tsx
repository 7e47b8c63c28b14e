// The form for a plain value with its content type, TTL and metadata.

import { useLayoutEffect, useMemo, useState } from "preact/hooks";
import { latestExpiry } from "../expiry";
import { type Content, type Value, canSetTtl } from "../store";
import { editable } from "../text";
import { useUnsavedGuard } from "../unsaved";
import { BodyInput } from "./body-input";
import { type Draft, applyDraft, contentType, isSameContent, metadataEntries } from "./draft";
import { MetadataInput } from "./metadata-input";
import { Expiry } from "./properties";
import type { OpenKey } from "./state";

interface EditorProps {
  name: string;
  /** The content to start from. `undefined` for a new key. */
  original: Content | undefined;
  /** The stored values that `original` comes from. The result keeps their expiry time. */
  sources: Value[];
  openKey: OpenKey;
  /** Whether the result replaces siblings. It is then worth saving even without a change. */
  resolvesSiblings?: boolean;
}

export function Editor({ name, original, sources, openKey, resolvesSiblings }: EditorProps) {
  const [draft, setDraft] = useState<Draft>({});
  const [hasFocus, setHasFocus] = useState(false);
  const text = useMemo(() => original && editable(original), [original]);
  const { content, error } = useMemo(() => applyDraft(draft, original, text), [draft, text]);
  const ttl = draft.ttl?.trim() ?? "";
  const isContentChanged = original
    ? !content || !isSameContent(content, original)
    : !content || content.data.length > 0 || Object.keys(content.meta).length > 0;
  const isChanged = isContentChanged || ttl !== "";
  useUnsavedGuard(isChanged);
  // The value must not change under the cursor either.
  const isEditing =
    isChanged || hasFocus || draft.body?.format === "hex" || resolvesSiblings === true;
  useLayoutEffect(() => openKey.setEditing(isEditing), [isEditing]);

  const update = (change: Draft) => {
    setDraft((draft) => ({ ...draft, ...change }));
    openKey.action.clearError();
  };
  const mustPut = !original || isContentChanged || resolvesSiblings === true;
  const save = (event: Event) => {
    event.preventDefault();
    if (!content) return;
    if (mustPut || !canSetTtl(name)) {
      void openKey.put({ content, sources, ttl });
    } else {
      void openKey.setTtl(ttl);
    }
  };
  return (
    <form
      onSubmit={save}
      onFocusIn={() => setHasFocus(true)}
      onFocusOut={(event) =>
        setHasFocus(event.currentTarget.contains(event.relatedTarget as Node | null))
      }
    >
      <fieldset disabled={openKey.action.isBusy}>
        <BodyInput
          name={name}
          original={original}
          text={original ? text?.shown : ""}
          body={draft.body}
          onChange={(body) => update({ body })}
        />
        <div class="columns">
          <label>
            Content type
            <input
              spellcheck={false}
              value={draft.type ?? contentType(draft, original)}
              onInput={(event) => update({ type: event.currentTarget.value })}
            />
          </label>
          <label>
            TTL
            <input
              placeholder={original ? "Unchanged" : "Bucket default"}
              aria-describedby="ttl-help"
              value={draft.ttl ?? ""}
              onInput={(event) => update({ ttl: event.currentTarget.value })}
            />
          </label>
        </div>
        <p id="ttl-help" class="muted">
          {original && <Expiry expires={latestExpiry(sources)} />} A TTL is a duration such as 30m
          or 7d, or “none”.
        </p>
        <MetadataInput
          entries={draft.metadata ?? metadataEntries(original)}
          onChange={(metadata) => update({ metadata })}
        />
        {error && <p class="error">{error}</p>}
        <div class="row">
          <button type="submit" disabled={!content || !(mustPut || isChanged)}>
            Save
          </button>
          {(isChanged || resolvesSiblings) && (
            <button type="button" onClick={openKey.endEdit}>
              Cancel
            </button>
          )}
          {isChanged && <span class="muted">Unsaved changes</span>}
        </div>
      </fieldset>
    </form>
  );
}

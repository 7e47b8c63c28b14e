// A Redis string, and its editor.

import { useMemo, useState } from "preact/hooks";
import type { Content } from "../store";
import { editable } from "../text";
import { useUnsavedGuard } from "../unsaved";
import { BodyInput } from "./body-input";
import { type Draft, applyDraft, isSameContent } from "./draft";
import { Preview } from "./preview";
import { type Run, fromBytes, toBytes } from "./redis-value";

interface RedisStringProps {
  name: string;
  text: string;
  run: Run | undefined;
  isBusy: boolean;
}

export function RedisString({ name, text, run, isBusy }: RedisStringProps) {
  const [isEditing, setEditing] = useState(false);
  const current = useMemo(() => ({ type: "", data: toBytes(text), meta: {} }), [text]);
  if (run && isEditing) {
    const close = () => setEditing(false);
    return <StringEditor name={name} current={current} run={run} isBusy={isBusy} close={close} />;
  }
  return (
    <>
      <Preview name={name} content={current} />
      {run && (
        <div class="row">
          <button type="button" onClick={() => setEditing(true)}>
            Edit
          </button>
        </div>
      )}
    </>
  );
}

interface StringEditorProps {
  name: string;
  /** The stored value, which may change during the edit. */
  current: Content;
  run: Run;
  isBusy: boolean;
  close: () => void;
}

function StringEditor({ name, current, run, isBusy, close }: StringEditorProps) {
  const [original] = useState(current);
  const [draft, setDraft] = useState<Draft>({});
  const text = useMemo(() => editable(original), [original]);
  const { content, error } = useMemo(() => applyDraft(draft, original, text), [draft]);
  const isChanged = !content || !isSameContent(content, original);
  useUnsavedGuard(isChanged);

  const save = async (event: Event) => {
    event.preventDefault();
    // With `GET`, the command fails if the key now has another type, instead of replacing it.
    if (content && (await run(["SET", fromBytes(content.data), "KEEPTTL", "GET"]))) close();
  };
  return (
    <form onSubmit={save}>
      {current !== original && !isBusy && (
        <p class="notice" role="status">
          The key was modified while you were editing. Saving overwrites that change.
        </p>
      )}
      <fieldset disabled={isBusy}>
        <BodyInput
          name={name}
          original={original}
          text={text?.shown}
          body={draft.body}
          onChange={(body) => setDraft({ body })}
        />
        {error && <p class="error">{error}</p>}
        <div class="row">
          <button type="submit" disabled={!content || !isChanged}>
            Save
          </button>
          <button type="button" onClick={close}>
            Cancel
          </button>
        </div>
      </fieldset>
    </form>
  );
}

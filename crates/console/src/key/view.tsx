// The open key: its value in the form that fits its kind, and its replicas.

import type { ComponentChildren } from "preact";
import { ActionError, LoadError, loadErrorText } from "../errors";
import { useScrollIntoView } from "../hooks";
import { isTyped } from "../store";
import { PlainValues } from "./plain";
import { Replicas } from "./replicas";
import { useOpenKey } from "./state";
import { TypedValue } from "./typed";

interface KeyViewProps {
  bucket: string;
  name: string;
  canWrite: boolean;
  /** Called after the key was changed or deleted. */
  onWrite: () => void;
  /** Draws a partition. */
  children: (partition: number) => ComponentChildren;
}

export function KeyView({ bucket, name, canWrite, onWrite, children }: KeyViewProps) {
  const key = useOpenKey(bucket, name, onWrite);
  const { found, action } = key;
  // On a narrow screen, the key is below the lists.
  const header = useScrollIntoView<HTMLElement>(found === undefined);
  if (!found) {
    if (key.readError === undefined) return null;
    return (
      <div class="card">
        <LoadError error={key.readError} />
      </div>
    );
  }

  const exists = found.values.length > 0 || found.typed !== undefined;
  const confirmDelete = () => {
    if (confirm(`Delete ${name} from ${bucket}?`)) void key.remove();
  };
  return (
    <section class="card key" aria-labelledby="key" aria-busy={action.isBusy}>
      <header ref={header}>
        <h2 id="key">{name}</h2>
        {exists && canWrite && (
          <button
            type="button"
            class="is-dangerous"
            disabled={action.isBusy}
            onClick={confirmDelete}
          >
            Delete
          </button>
        )}
      </header>
      <ActionError action={action} />
      {key.watchError !== undefined && (
        <p class="error">
          Live updates interrupted; the value may be stale. {loadErrorText(key.watchError)}
        </p>
      )}
      {key.isOutdated && !action.isBusy && (
        <div class="notice">
          <p role="status">
            The key was modified while you were editing.
            {found.kind === "lww" && " Saving overwrites that change."}
          </p>
          <button type="button" onClick={key.endEdit}>
            Discard changes
          </button>
        </div>
      )}
      {!exists && <p class="muted">Key not found.</p>}
      {isTyped(found.kind) ? (
        <TypedValue name={name} found={found} openKey={key} canWrite={canWrite} />
      ) : (
        <PlainValues key={key.editId} name={name} found={found} openKey={key} canWrite={canWrite} />
      )}
      {!canWrite && <p class="muted">Read-only: this token cannot write to {bucket}.</p>}
      {exists && (
        <Replicas bucket={bucket} name={name} writes={key.writes}>
          {children}
        </Replicas>
      )}
    </section>
  );
}

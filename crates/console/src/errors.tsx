// Error messages. Loads are retried, and their errors disappear on success. Actions are never
// retried, so their errors stay until the user has seen them or the cause is gone.

import { Unreachable, isTransient, reasonOf } from "./api";
import { type Action, useScrollIntoView } from "./hooks";

/** Describes the failure of a load that repeats by itself. */
export function loadErrorText(error: unknown): string {
  return isTransient(error) ? `${reasonOf(error)} Retrying automatically.` : reasonOf(error);
}

export function LoadError({ error }: { error: unknown }) {
  if (error === undefined) return null;
  return <p class="error">{loadErrorText(error)}</p>;
}

export function ActionError({ action }: { action: Action }) {
  const notice = useScrollIntoView<HTMLDivElement>(action.error);
  if (action.error === undefined) return null;
  const isOutcomeUnknown = action.error instanceof Unreachable;
  return (
    <div ref={notice} class="notice is-bad">
      <p role="alert">
        {reasonOf(action.error)}
        {isOutcomeUnknown && " Check whether the change was applied before you try again."}
      </p>
      <button type="button" onClick={action.clearError}>
        Dismiss
      </button>
    </div>
  );
}

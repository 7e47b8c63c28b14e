// Tracks input that has not been saved, so that the console asks before it discards any.

import { useLayoutEffect } from "preact/hooks";

/** The number of forms with unsaved input. */
let unsavedForms = 0;

export const hasUnsavedInput = () => unsavedForms > 0;

/** Returns whether the user may leave the current view. Asks if that would discard input. */
export function confirmLeaving(): boolean {
  return !hasUnsavedInput() || confirm("Discard unsaved changes?");
}

/** Protects a form's input while `isUnsaved` is true. */
export function useUnsavedGuard(isUnsaved: boolean) {
  useLayoutEffect(() => {
    if (!isUnsaved) return;
    unsavedForms += 1;
    addEventListener("beforeunload", preventUnload);
    return () => {
      unsavedForms -= 1;
      if (unsavedForms === 0) removeEventListener("beforeunload", preventUnload);
    };
  }, [isUnsaved]);
}

/** Runs `reload` if the user agrees. The browser does not ask a second time. */
export function confirmReload(reload: () => void) {
  if (!confirmLeaving()) return;
  removeEventListener("beforeunload", preventUnload);
  reload();
}

function preventUnload(event: Event) {
  event.preventDefault();
}

import { useLayoutEffect, useRef, useState } from "preact/hooks";
import { confirmLeaving } from "./unsaved";

/** Whether the reader can see this tab. */
export function useIsVisible(): boolean {
  const [isVisible, setVisible] = useState(!document.hidden);
  // `useEffect` would subscribe after the next frame, and miss an earlier event.
  useLayoutEffect(() => {
    const onChange = () => setVisible(!document.hidden);
    document.addEventListener("visibilitychange", onChange);
    return () => document.removeEventListener("visibilitychange", onChange);
  }, []);
  return isVisible;
}

/** Returns a ref whose element is scrolled into view at first, and when `trigger` changes. */
export function useScrollIntoView<T extends HTMLElement>(trigger: unknown) {
  const element = useRef<T>(null);
  useLayoutEffect(() => {
    element.current?.scrollIntoView({ block: "nearest" });
  }, [trigger]);
  return element;
}

/** Decodes a part of an address. If somebody wrote a plain `%` into it, the part stays as it is. */
function decode(part: string): string {
  try {
    return decodeURIComponent(part);
  } catch {
    return part;
  }
}

/** The parts of the address after `#/`, decoded. */
export function useRoute(): string[] {
  const read = () => location.hash.replace(/^#\/?/, "").split("/").map(decode);
  const [route, setRoute] = useState(read);
  // `useEffect` would subscribe after the next frame, and miss an earlier event.
  useLayoutEffect(() => {
    let accepted = location.href;
    const onChange = () => {
      if (location.href === accepted) return;
      if (confirmLeaving()) {
        accepted = location.href;
        setRoute(read());
      } else {
        // This event cannot be cancelled, so restore the address.
        history.pushState(null, "", accepted);
      }
    };
    addEventListener("hashchange", onChange);
    return () => removeEventListener("hashchange", onChange);
  }, []);
  return route;
}

export const linkTo = (...parts: string[]) => `#/${parts.map(encodeURIComponent).join("/")}`;

/** The state of the operations that the user starts in one part of a page. */
export interface Action {
  /** Runs `work` once, and returns whether it succeeded. */
  run: (work: () => Promise<void>) => Promise<boolean>;
  isBusy: boolean;
  /** Why the last operation failed. */
  error: unknown;
  clearError: () => void;
}

export function useAction(): Action {
  const [running, setRunning] = useState(0);
  const [error, setError] = useState<unknown>();
  const run = async (work: () => Promise<void>) => {
    setRunning((count) => count + 1);
    setError(undefined);
    try {
      await work();
      return true;
    } catch (error) {
      setError(error);
      return false;
    } finally {
      setRunning((count) => count - 1);
    }
  };
  return { run, isBusy: running > 0, error, clearError: () => setError(undefined) };
}

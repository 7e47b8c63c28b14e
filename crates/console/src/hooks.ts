import { useCallback, useEffect, useLayoutEffect, useRef, useState } from "preact/hooks";
import { get } from "./api";

/** The pause after a failure, in milliseconds. */
export const AFTER_FAILURE = 1000;

export interface Polled<T> {
  data?: T;
  error?: unknown;
}

/**
 * Asks for `path` again and again while the page is visible, and at once when the path changes.
 * Without a path, it waits for one. `pause` gives the milliseconds between a response and the next request.
 */
export function usePolled<T>(path: string | undefined, pause: (data?: T) => number): Polled<T> {
  const [state, setState] = useState<Polled<T>>({});
  const pauseOf = useRef(pause);
  pauseOf.current = pause;
  useEffect(() => {
    if (path === undefined) return;
    const stop = new AbortController();
    let timer = 0;
    let last: T | undefined;
    const ask = async () => {
      clearTimeout(timer);
      if (document.hidden) return;
      try {
        last = await get<T>(path, stop.signal);
        if (stop.signal.aborted) return;
        setState({ data: last });
        timer = window.setTimeout(ask, pauseOf.current(last));
      } catch (error) {
        if (stop.signal.aborted) return;
        setState({ ...(last && { data: last }), error });
        timer = window.setTimeout(ask, AFTER_FAILURE);
      }
    };
    const onVisible = () => void ask();
    document.addEventListener("visibilitychange", onVisible);
    void ask();
    return () => {
      stop.abort();
      clearTimeout(timer);
      document.removeEventListener("visibilitychange", onVisible);
    };
  }, [path]);
  return state;
}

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
    const onChange = () => setRoute(read());
    addEventListener("hashchange", onChange);
    return () => removeEventListener("hashchange", onChange);
  }, []);
  return route;
}

export const linkTo = (...parts: string[]) => `#/${parts.map(encodeURIComponent).join("/")}`;

/** Runs something that the reader asked for. Returns whether it is running, and why it failed. */
export function useAction(): [(work: () => Promise<void>) => void, boolean, unknown] {
  const [isBusy, setBusy] = useState(false);
  const [error, setError] = useState<unknown>();
  const run = useCallback((work: () => Promise<void>) => {
    setBusy(true);
    setError(undefined);
    work()
      .catch(setError)
      .finally(() => setBusy(false));
  }, []);
  return [run, isBusy, error];
}

// Loads data, and keeps it current while the tab is visible.

import { useEffect, useRef, useState } from "preact/hooks";
import { get, isDenied, isTransient } from "./api";

/** The pause after a transient failure, in milliseconds. */
export const RETRY_PAUSE_MS = 1000;
/** The pause after a rejection whose cause may go away, such as a missing bucket. */
const REJECTION_PAUSE_MS = 5000;

export interface Polled<T> {
  /** The last result, even if a later attempt has failed. */
  data?: T | undefined;
  error?: unknown;
}

/** Returns the milliseconds between a result and the next load, or `undefined` to stop. */
type Pause<T> = (data: T) => number | undefined;

/**
 * Calls `load` repeatedly, and at once when one of `inputs` changes. Without `pause`, it stops
 * after the first success. It retries failures, unless the token does not allow the request.
 */
export function useLoaded<T>(
  load: ((signal: AbortSignal) => Promise<T>) | undefined,
  inputs: unknown[],
  pause?: Pause<T>,
): Polled<T> {
  const [state, setState] = useState<Polled<T>>({});
  const latest = useRef({ load, pause });
  latest.current = { load, pause };
  useEffect(() => {
    const stop = new AbortController();
    let timer = 0;
    // False while a load is in flight, and after the last one.
    let isWaiting = true;
    const attempt = async () => {
      const { load, pause } = latest.current;
      if (!load || !isWaiting || document.hidden) return;
      clearTimeout(timer);
      isWaiting = false;
      let pauseMs;
      try {
        const data = await load(stop.signal);
        if (stop.signal.aborted) return;
        setState({ data });
        pauseMs = pause?.(data);
      } catch (error) {
        if (stop.signal.aborted) return;
        setState(({ data }) => ({ data, error }));
        pauseMs = pauseAfter(error);
      }
      if (pauseMs === undefined) return;
      isWaiting = true;
      timer = window.setTimeout(attempt, pauseMs);
    };
    document.addEventListener("visibilitychange", attempt, { signal: stop.signal });
    void attempt();
    return () => {
      stop.abort();
      clearTimeout(timer);
    };
  }, inputs);
  return state;
}

function pauseAfter(error: unknown): number | undefined {
  if (isDenied(error)) return undefined;
  return isTransient(error) ? RETRY_PAUSE_MS : REJECTION_PAUSE_MS;
}

/** Polls a JSON document. Without a path, it waits for one. */
export function usePolled<T>(path: string | undefined, pause?: Pause<T>): Polled<T> {
  const load = path === undefined ? undefined : (signal: AbortSignal) => get<T>(path, signal);
  return useLoaded(load, [path], pause);
}

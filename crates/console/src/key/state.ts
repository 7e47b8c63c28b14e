// The state of the open key. It follows the key's changes, except during an edit.

import { useEffect, useRef, useState } from "preact/hooks";
import { isTransient } from "../api";
import { type Action, useAction, useIsVisible } from "../hooks";
import { useLoaded } from "../polling";
import {
  type Edit,
  type Found,
  change,
  follow,
  put,
  read,
  remove,
  runRedis,
  setTtl,
} from "../store";

/** The methods that write return whether they succeeded. `action` has the error otherwise. */
export interface OpenKey {
  /** What the user sees. A write replaces only this. `undefined` until the first read succeeds. */
  found: Found | undefined;
  /** Whether the key has changed since the current edit began. */
  isOutdated: boolean;
  /** Changes whenever an editor must start again from `found`. */
  editId: string;
  /** The number of successful writes from this page. */
  writes: number;
  readError: unknown;
  watchError: unknown;
  action: Action;
  /** While this is true, `found` keeps its values. */
  setEditing: (isEditing: boolean) => void;
  /** Discards the current edit. */
  endEdit: () => void;
  put: (edit: Edit) => Promise<boolean>;
  change: (operation: object) => Promise<boolean>;
  runRedis: (command: string[]) => Promise<boolean>;
  setTtl: (ttl: string) => Promise<boolean>;
  remove: () => Promise<boolean>;
}

/** Identifies the plain values of a key, regardless of their expiry times. */
const versionOf = (found: Found | undefined) => found?.values.map((value) => value.dot).join();

export function useOpenKey(bucket: string, name: string, onWrite: () => void): OpenKey {
  const [latest, setLatest] = useState<Found>();
  const [pinned, setPinned] = useState<Found>();
  const [watchError, setWatchError] = useState<unknown>();
  const [writes, setWrites] = useState(0);
  const [endedEdits, setEndedEdits] = useState(0);
  const action = useAction();
  const { error: readError } = useLoaded(async () => setLatest(await read(bucket, name)), []);

  const onUpdate = (found: Found) => {
    setLatest(found);
    setPinned((pinned) => (pinned && versionOf(pinned) === versionOf(found) ? found : pinned));
    setWatchError(undefined);
  };
  // A hidden tab has no watch, because all tabs share 6 connections.
  const watchedKind = useIsVisible() ? latest?.kind : undefined;
  // The read after a write may replace a newer event, so the watch begins again.
  useEffect(
    () => watchedKind && follow(bucket, name, watchedKind, onUpdate, setWatchError),
    [watchedKind, writes],
  );
  useClearOnReconnect(action, watchError === undefined);

  const found = pinned ?? latest;
  const endEdit = () => {
    setPinned(undefined);
    setEndedEdits((count) => count + 1);
    action.clearError();
  };
  const write = (request: (seen: Found) => Promise<void>) =>
    action.run(async () => {
      if (!found) return;
      await request(found);
      // The write has succeeded even if this read fails. The watch then provides the new state.
      await read(bucket, name).then(setLatest, setWatchError);
      endEdit();
      setWrites((count) => count + 1);
      onWrite();
    });
  return {
    found,
    isOutdated: versionOf(found) !== versionOf(latest),
    editId: `${endedEdits} ${versionOf(found)}`,
    writes,
    readError,
    watchError,
    action,
    setEditing: (isEditing) => setPinned((pinned) => (isEditing ? (pinned ?? found) : undefined)),
    endEdit,
    put: (edit) => write((seen) => put(bucket, name, seen, edit)),
    change: (operation) => write(() => change(bucket, name, operation)),
    runRedis: (command) => write(() => runRedis(bucket, name, command)),
    setTtl: (ttl) => write(() => setTtl(bucket, name, ttl)),
    remove: () => write((seen) => remove(bucket, name, seen)),
  };
}

/** Clears an error of an outage once the watch works again, and the page shows the outcome. */
function useClearOnReconnect(action: Action, isConnected: boolean) {
  const wasConnected = useRef(isConnected);
  useEffect(() => {
    if (isConnected && !wasConnected.current && isTransient(action.error)) action.clearError();
    wasConnected.current = isConnected;
  }, [isConnected]);
}

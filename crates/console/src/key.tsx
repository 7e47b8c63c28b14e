// One key: its value or its siblings, and where its copies are.

import type { ComponentChildren } from "preact";
import { useEffect, useMemo, useState } from "preact/hooks";
import { type Explanation, type TypedKind, now, reasonOf } from "./api";
import { useAction, useIsVisible } from "./hooks";
import { ITEMS_SHOWN, Redis, type RedisValue } from "./redis";
import { compare, merge } from "./siblings";
import type { Content, Found, Value } from "./store";
import { askAll, change, follow, isTyped, put, read, remove, toBase64 } from "./store";
import { editable, encode, isJson, mistakeIn } from "./text";
import { bytes, count, millis, span } from "./words";

interface KeyProps {
  bucket: string;
  name: string;
  /** Called after the key was stored or deleted. */
  onChange: () => void;
  /** Draws a partition. */
  children: (partition: number) => ComponentChildren;
}

export function KeyView({ bucket, name, onChange, children }: KeyProps) {
  const [latest, setLatest] = useState<Found>();
  // The page keeps this state during an edit, so a put replaces only what the reader has seen.
  const [edited, setEdited] = useState<Found>();
  const [lost, setLost] = useState<unknown>();
  const [writes, setWrites] = useState(0);
  const { run, isBusy, error } = useAction();
  useEffect(() => void run(async () => setLatest(await read(bucket, name))), []);
  // A hidden tab has no watch, because all tabs share 6 connections.
  const followed = useIsVisible() ? latest?.kind : undefined;
  const show = (found: Found) => (setLatest(found), setLost(undefined));
  // The read after a write may replace a newer event, so the watch begins again.
  useEffect(() => followed && follow(bucket, name, followed, show, setLost), [followed, writes]);
  const found = edited ?? latest;
  if (!found) return error === undefined ? null : <p class="card error">{reasonOf(error)}</p>;

  const { kind, values, typed, expires, context } = found;
  const isEmpty = values.length === 0 && typed === undefined;
  const isOutdated = latest?.context !== context && !(isEmpty && latest?.values.length === 0);
  const act = (work: () => Promise<void>) =>
    run(async () => {
      await work();
      setLatest(await read(bucket, name));
      setEdited(undefined);
      setWrites((number) => number + 1);
      onChange();
    });
  const store = (content: Content, sources = values) =>
    act(() => put(bucket, name, found, { content, sources }));
  return (
    <section class="card key" aria-labelledby="key" aria-busy={isBusy}>
      <header>
        <h2 id="key">{name}</h2>
        {!isEmpty && (
          <button
            type="button"
            class="is-dangerous"
            disabled={isBusy}
            onClick={() =>
              confirm(`Delete ${name} from ${bucket}?`) && act(() => remove(bucket, name, found))
            }
          >
            Delete
          </button>
        )}
      </header>
      {error !== undefined && (
        <p class="error" role="alert">
          {reasonOf(error)}
        </p>
      )}
      {lost !== undefined && (
        <p class="error">Live updates interrupted; the value may be stale. {reasonOf(lost)}</p>
      )}
      {isEmpty && <p class="muted">Key not found.</p>}
      {expires && (
        <p class="muted">
          Expires in {span(Math.max(0, Date.parse(expires) - now()) / 1000)}, at {expires}.
        </p>
      )}
      {kind === "redis" ? (
        !isEmpty && (
          <>
            <Redis value={typed as RedisValue}>
              {(value) => <Bytes name={name} value={value} />}
            </Redis>
            <p class="muted">Read-only: use a Redis client to modify this value.</p>
          </>
        )
      ) : isTyped(kind) ? (
        <Typed
          kind={kind}
          value={typed}
          change={(operation) => act(() => change(bucket, name, operation))}
          context={context}
        />
      ) : values.length < 2 ? (
        <Single
          key={context}
          name={name}
          value={values[0]}
          store={store}
          isBusy={isBusy}
          onEditing={(isEditing) => setEdited(isEditing ? found : undefined)}
        />
      ) : (
        <Siblings name={name} values={values} store={store} isBusy={isBusy} />
      )}
      {isOutdated && !isBusy && (
        <p role="status">
          The key was modified while you were editing.{" "}
          <button type="button" onClick={() => setEdited(undefined)}>
            Discard changes
          </button>
        </p>
      )}
      {!isEmpty && (
        <Where bucket={bucket} name={name} writes={writes}>
          {children}
        </Where>
      )}
    </section>
  );
}

interface StoreProps {
  /** The key. */
  name: string;
  store: (content: Content, sources?: Value[]) => void;
  isBusy: boolean;
}

interface SingleProps extends StoreProps {
  value: Value | undefined;
  /** The reader edits while the editor has the focus, or has another text than the value. */
  onEditing: (isEditing: boolean) => void;
}

function Single({ name, value, store, isBusy, onEditing }: SingleProps) {
  const editor = useMemo(() => value && editable(value), [value]);
  const [text, setText] = useState(editor?.shown ?? "");
  if (value && !editor) return <Bytes name={name} value={value} />;
  // curl sends this type by default. Treat such a value as plain text.
  const type = value && !value.type.includes("form-urlencoded") ? value.type : "text/plain";
  const mistake = isJson(type) ? mistakeIn(text) : undefined;
  return (
    <form
      onSubmit={(event) => {
        event.preventDefault();
        store({ meta: {}, ...value, type, data: encode(editor?.stored(text) ?? text) });
      }}
    >
      <label for="value">
        {value ? `Value (${value.type || "no content type"})` : "New value"}
      </label>
      <textarea
        id="value"
        rows={Math.min(20, Math.max(3, text.split("\n").length))}
        spellcheck={false}
        value={text}
        onInput={(event) => setText(event.currentTarget.value)}
        onFocus={() => onEditing(true)}
        onBlur={() => onEditing(text !== (editor?.shown ?? ""))}
      />
      {mistake && <p class="error">Invalid JSON: {mistake}</p>}
      <button type="submit" disabled={isBusy || mistake !== undefined || text === editor?.shown}>
        Save
      </button>
    </form>
  );
}

/** An image, or the first bytes of anything else. */
function Bytes({ name, value }: { name: string; value: Content }) {
  // Unlike other addresses, this one has no origin. So an image that is opened in a new tab has no
  // rights.
  const image = useMemo(() => {
    const [type = ""] = value.type.split(";");
    return type.startsWith("image/") ? `data:${type};base64,${toBase64(value.data)}` : undefined;
  }, [value]);
  // This address has the origin of the console, so the browser must never take it for a page.
  const type = "application/octet-stream";
  const url = useMemo(() => URL.createObjectURL(new Blob([value.data], { type })), [value]);
  useEffect(() => () => URL.revokeObjectURL(url), [url]);
  const rows = [];
  for (let at = 0; at < Math.min(value.data.length, 512); at += 16) {
    const row = [...value.data.subarray(at, at + 16)];
    const digits = row.map((byte) => byte.toString(16).padStart(2, "0")).join(" ");
    const letters = row
      .map((byte) => (byte > 31 && byte < 127 ? String.fromCharCode(byte) : "·"))
      .join("");
    rows.push(`${at.toString(16).padStart(4, "0")}  ${digits.padEnd(48)} ${letters}`);
  }
  return (
    <>
      <p class="muted">
        {value.type || "no content type"}, {bytes(value.data.length)}{" "}
        <a href={url} download={name}>
          Download
        </a>
      </p>
      {image ? (
        <img class="value" src={image} alt="Image preview" />
      ) : (
        <pre tabIndex={0}>{rows.join("\n")}</pre>
      )}
    </>
  );
}

function Siblings({ name, values, store, isBusy }: StoreProps & { values: Value[] }) {
  const texts = useMemo(() => values.map((value) => editable(value)?.shown), [values]);
  const { value: merged, reason } = useMemo(() => merge(values), [values]);
  return (
    <>
      <p>
        <strong>Concurrent writes created {values.length} siblings.</strong> Keeping one discards
        the others.{" "}
        {merged
          ? "Merging stores the union, so removed items may reappear."
          : `Cannot merge automatically: ${reason}.`}
      </p>
      <div class="siblings">
        {values.map((value, at) => (
          <article key={at} aria-label={`Sibling ${at + 1}`}>
            {texts[at] === undefined ? (
              <Bytes name={name} value={value} />
            ) : (
              <Difference from={texts[at ? 0 : 1]} to={texts[at]} />
            )}
            <button type="button" disabled={isBusy} onClick={() => store(value, [value])}>
              Keep this sibling
            </button>
          </article>
        ))}
        {merged !== undefined && (
          <article class="merged" aria-label="Merged">
            <pre tabIndex={0}>{editable(merged)?.shown}</pre>
            <button type="button" disabled={isBusy} onClick={() => store(merged)}>
              Save merged value
            </button>
          </article>
        )}
      </div>
    </>
  );
}

/** Shows the text `to`, and highlights the parts that `from` does not contain. */
function Difference({ from, to }: { from: string | undefined; to: string }) {
  const parts = useMemo(() => compare(from ?? to, to), [from, to]);
  return (
    <pre tabIndex={0}>
      {parts.map((part, at) => (part.added ? <mark key={at}>{part.value}</mark> : part.value))}
    </pre>
  );
}

interface TypedProps {
  kind: TypedKind;
  value: unknown;
  context: string;
  change: (operation: object) => void;
}

function Typed({ kind, value, context, change }: TypedProps) {
  const [element, setElement] = useState("");
  if (kind === "counter") {
    return (
      <p class="counter">
        <button type="button" aria-label="Decrement" onClick={() => change({ increment: -1 })}>
          −
        </button>
        <output>{JSON.stringify(value ?? 0)}</output>
        <button type="button" aria-label="Increment" onClick={() => change({ increment: 1 })}>
          +
        </button>
      </p>
    );
  }
  if (kind === "map")
    return value === undefined ? null : <pre tabIndex={0}>{JSON.stringify(value, null, 2)}</pre>;
  const members = (value ?? []) as string[];
  return (
    <form
      onSubmit={(event) => {
        event.preventDefault();
        if (element) change({ add: [element] });
        setElement("");
      }}
    >
      <ul class="chips">
        {members.slice(0, ITEMS_SHOWN).map((member) => (
          <li key={member}>
            {member}
            <button
              type="button"
              aria-label={`Remove ${member}`}
              onClick={() => change({ remove: [member], context })}
            >
              ×
            </button>
          </li>
        ))}
      </ul>
      {members.length > ITEMS_SHOWN && (
        <p class="muted">{count(members.length - ITEMS_SHOWN, "more element")} not shown.</p>
      )}
      <label for="element">New element</label>
      <input
        id="element"
        value={element}
        onInput={(event) => setElement(event.currentTarget.value)}
      />
      <button type="submit">Add</button>
    </form>
  );
}

/**
 * Asks all replicas for the key, and shows what each of them has. It asks again after the reader's
 * own `writes`, but not after those of other clients, which may be many.
 */
function Where({
  bucket,
  name,
  writes,
  children,
}: Omit<KeyProps, "onChange"> & { writes: number }) {
  const [explained, setExplained] = useState<Explanation>();
  const { run, isBusy, error } = useAction();
  const ask = async () => setExplained(await askAll(bucket, name));
  useEffect(() => void run(ask), [writes]);
  if (!explained) return error === undefined ? null : <p class="error">{reasonOf(error)}</p>;
  const responses = explained.replicas.map((replica) =>
    replica.steps.findLast((step) => step.kind !== "read_sent"),
  );
  const versionOf = (response: (typeof responses)[number]) =>
    response?.kind === "record" ? response.dots.join() : undefined;
  const first = responses.map(versionOf).find((dots) => dots);
  const holds = (at: number) => {
    const [replica, response] = [explained.replicas[at], responses[at]];
    if (response?.kind === "read_repair") return "stale; fixed by read repair";
    if (versionOf(response) === "") return "not found";
    if (versionOf(response) && versionOf(response) !== first) return "different version";
    if (response?.kind === "record" || response?.kind === "digest") return "in sync";
    return replica?.up ? (response?.description ?? "not queried") : "down";
  };
  return (
    <section class="where" aria-labelledby="where">
      <header>
        <h3 id="where">Replicas</h3>
        <button type="button" disabled={isBusy} onClick={() => run(ask)}>
          Refresh
        </button>
      </header>
      {children(explained.partition)}
      <table>
        <caption>
          {explained.coordinator} queried the replicas in {millis(explained.elapsed_us / 1000)}.
        </caption>
        <thead>
          <tr>
            <th scope="col">Node</th>
            <th scope="col">Region</th>
            <th scope="col">Status</th>
            <th scope="col">Latency</th>
          </tr>
        </thead>
        <tbody>
          {explained.replicas.map((replica, at) => (
            <tr key={replica.node} class={replica.up ? "" : "is-missing"}>
              <th scope="row">{replica.node}</th>
              <td>{replica.region}</td>
              <td>{holds(at)}</td>
              <td>
                {replica.steps.length > 1 ? millis((replica.steps.at(-1)?.at_us ?? 0) / 1000) : ""}
              </td>
            </tr>
          ))}
        </tbody>
      </table>
    </section>
  );
}

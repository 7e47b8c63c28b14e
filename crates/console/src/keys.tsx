// Buckets and their keys.

import { useEffect, useRef, useState } from "preact/hooks";
import { type Bucket, type Layout, type Overview, get, paths, reasonOf } from "./api";
import { linkTo, useAction } from "./hooks";
import { KeyView } from "./key";
import { Ring } from "./ring";
import { recentBuckets, rememberBucket } from "./session";

/** Lists longer than this are cut, and the reader searches instead. */
const SHOWN_MAX = 200;
/** The number of keys on a page. */
const PAGE_KEYS = 100;

interface KeysProps {
  bucket: string;
  name: string;
  overview: Overview | undefined;
  layout: Layout | undefined;
}

export function Keys({ bucket, name, overview, layout }: KeysProps) {
  const [changes, setChanges] = useState(0);
  return (
    <div class="keys">
      <Buckets current={bucket} changes={changes} />
      {bucket && <KeyList key={bucket} bucket={bucket} current={name} changes={changes} />}
      {bucket && name && (
        <KeyView
          key={`${bucket}/${name}`}
          bucket={bucket}
          name={name}
          onChange={() => setChanges((number) => number + 1)}
        >
          {(partition) =>
            layout &&
            overview && <Ring layout={layout} nodes={overview.nodes} partition={partition} />
          }
        </KeyView>
      )}
    </div>
  );
}

function Buckets({ current, changes }: { current: string; changes: number }) {
  const [buckets, setBuckets] = useState<Bucket[]>();
  const [search, setSearch] = useState("");
  const { run: load, error } = useAction();
  useEffect(
    () =>
      void load(async () => setBuckets((await get<{ buckets: Bucket[] }>("/v1/buckets")).buckets)),
    [changes],
  );
  if (current) rememberBucket(current);
  const opened = recentBuckets().map((name) => ({ name, kind: "multi-value" }));
  const listed = buckets ?? opened;
  // A bucket is listed once it has been written to, so the current one may be missing.
  const isNew = current && !listed.some((bucket) => bucket.name === current);
  const found = [...(isNew ? [{ name: current, kind: "multi-value" }] : []), ...listed].filter(
    (bucket) => bucket.name.includes(search),
  );
  const isLinearizable = (name: string) =>
    buckets?.some((bucket) => bucket.name === name && bucket.consistency === "linearizable");
  const properties = buckets?.find((bucket) => bucket.name === current);
  return (
    <section class="card" aria-labelledby="buckets">
      <h1 id="buckets">Buckets</h1>
      <input
        type="search"
        aria-label="Search or open a bucket"
        placeholder="Bucket name"
        value={search}
        onInput={(event) => setSearch(event.currentTarget.value)}
        onKeyDown={(event) => {
          if (event.key === "Enter" && search) location.hash = linkTo("keys", search);
        }}
      />
      {error !== undefined && <p class="error">{reasonOf(error)}</p>}
      <ul class="links">
        {search && !found.some((bucket) => bucket.name === search) && (
          <li>
            <a href={linkTo("keys", search)}>Open “{search}”</a>
          </li>
        )}
        {found.slice(0, SHOWN_MAX).map((bucket) => (
          <li key={bucket.name}>
            <a
              href={linkTo("keys", bucket.name)}
              aria-current={bucket.name === current ? "true" : undefined}
            >
              {bucket.name}{" "}
              <span class="muted">{bucket.kind === "multi-value" ? "" : bucket.kind}</span>
              {isLinearizable(bucket.name) && <span class="muted"> linearizable</span>}
            </a>
            {bucket.name === properties?.name && (
              <p class="muted">
                Keyspace {properties.keyspace}
                {properties.home && `, home region ${properties.home}`}
              </p>
            )}
          </li>
        ))}
      </ul>
      {found.length > SHOWN_MAX && (
        <p class="muted">{found.length - SHOWN_MAX} more; refine the search.</p>
      )}
      <p class="muted">Enter a bucket name. New buckets appear after the first write.</p>
    </section>
  );
}

interface KeyListProps {
  bucket: string;
  current: string;
  /** How often this page has stored or deleted keys. */
  changes: number;
}

function KeyList({ bucket, current, changes }: KeyListProps) {
  const [prefix, setPrefix] = useState("");
  const [keys, setKeys] = useState<string[]>([]);
  const [next, setNext] = useState<string | null>(null);
  const { run: load, isBusy, error } = useAction();
  const latest = useRef(0);
  const page = async (after: string | null) => {
    const own = ++latest.current;
    const shown = after ? keys : [];
    const found: string[] = [];
    do {
      const query = new URLSearchParams({
        limit: String(PAGE_KEYS - found.length),
        ...(prefix && { prefix }),
        ...(after && { after }),
      });
      const part = await get<{ keys: string[]; next: string | null }>(
        `${paths.keys(bucket)}?${query}`,
      );
      // The reader may have typed more since, or have left.
      if (latest.current !== own) return;
      found.push(...part.keys);
      after = part.next;
      setKeys([...shown, ...found]);
      setNext(after);
      // Among many deleted keys, a response has only a few keys, or none.
    } while (after && found.length < PAGE_KEYS);
  };
  useEffect(() => {
    // Do not ask for each letter of a word.
    const timer = setTimeout(() => load(() => page(null)), prefix ? 200 : 0);
    return () => clearTimeout(timer);
  }, [prefix, changes]);
  useEffect(() => () => void latest.current++, []);
  return (
    <section class="card" aria-labelledby="keys">
      <h2 id="keys">{bucket}</h2>
      <input
        type="search"
        aria-label="Key or prefix"
        placeholder="Key or prefix"
        value={prefix}
        onInput={(event) => setPrefix(event.currentTarget.value)}
        onKeyDown={(event) => {
          if (event.key === "Enter" && prefix) location.hash = linkTo("keys", bucket, prefix);
        }}
      />
      {error !== undefined && <p class="error">{reasonOf(error)}</p>}
      <ul class="links">
        {prefix && !keys.includes(prefix) && (
          <li>
            <a href={linkTo("keys", bucket, prefix)}>New key “{prefix}”</a>
          </li>
        )}
        {keys.map((key) => (
          <li key={key}>
            <a
              href={linkTo("keys", bucket, key)}
              aria-current={key === current ? "true" : undefined}
            >
              {key}
            </a>
          </li>
        ))}
      </ul>
      {!isBusy && error === undefined && keys.length === 0 && !prefix && (
        <p class="muted">No keys yet. Enter a key name above to create one.</p>
      )}
      {next && (
        <button type="button" disabled={isBusy} onClick={() => load(() => page(next))}>
          Load more
        </button>
      )}
    </section>
  );
}

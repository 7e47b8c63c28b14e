// The keys of a bucket, with a prefix search and pagination.

import { useEffect, useState } from "preact/hooks";
import { get, paths } from "./api";
import { LoadError } from "./errors";
import { linkTo } from "./hooks";
import { useLoaded } from "./polling";
import { rememberBucket } from "./session";

const PAGE_KEYS = 100;
/** The largest `limit` that a node accepts. */
const REQUEST_KEYS_MAX = 10_000;
/** The pause in typing after which the search starts. */
const DEBOUNCE_MS = 200;
/** A listing queries all partitions, so a slow one is repeated less often than this. */
const REFRESH_PAUSE_MS_MIN = 5000;
const REFRESH_PAUSE_MS_MAX = 60_000;
/** The pause after a listing, as a multiple of its duration. */
const REFRESH_PAUSE_FACTOR = 20;

/** The first `limit` keys with a prefix. */
interface Query {
  prefix: string;
  limit: number;
}

interface Listing {
  query: Query;
  keys: string[];
  hasMore: boolean;
}

/** Yields a growing listing. Among many deleted keys, a response has only a few keys, or none. */
async function* listKeys(bucket: string, query: Query, signal: AbortSignal) {
  const keys: string[] = [];
  let after: string | null = null;
  do {
    const parameters: URLSearchParams = new URLSearchParams({
      limit: String(Math.min(query.limit - keys.length, REQUEST_KEYS_MAX)),
      ...(query.prefix && { prefix: query.prefix }),
      ...(after && { after }),
    });
    const path = `${paths.keys(bucket)}?${parameters}`;
    const page = await get<{ keys: string[]; next: string | null }>(path, signal);
    signal.throwIfAborted();
    keys.push(...page.keys);
    after = page.next;
    yield { query, keys: [...keys], hasMore: after !== null };
  } while (after && keys.length < query.limit);
}

const isComplete = ({ query, keys, hasMore }: Listing) => !hasMore || keys.length >= query.limit;

/** Loads all pages of a query, and refreshes them periodically and after each write. */
function useListing(bucket: string, query: Query, writes: number) {
  const [listing, setListing] = useState<Listing>();
  const load = async (signal: AbortSignal) => {
    const started = performance.now();
    for await (const next of listKeys(bucket, query, signal)) {
      setListing((visible) => {
        // The list must not shrink while a refresh is in flight.
        const isShorter =
          visible?.query.prefix === query.prefix && next.keys.length < visible.keys.length;
        return isShorter && !isComplete(next) ? visible : next;
      });
    }
    rememberBucket(bucket);
    return performance.now() - started;
  };
  const pause = (elapsedMs: number) =>
    Math.min(
      Math.max(REFRESH_PAUSE_MS_MIN, REFRESH_PAUSE_FACTOR * elapsedMs),
      REFRESH_PAUSE_MS_MAX,
    );
  const { error } = useLoaded(load, [query, writes], pause);
  return { listing, error };
}

interface KeyListProps {
  bucket: string;
  current: string;
  /** The number of writes from this page. */
  writes: number;
  canCreate: boolean;
}

export function KeyList({ bucket, current, writes, canCreate }: KeyListProps) {
  const [prefix, setPrefix] = useState("");
  const [query, setQuery] = useState<Query>({ prefix, limit: PAGE_KEYS });
  useEffect(() => {
    if (prefix === query.prefix) return;
    const timer = setTimeout(() => setQuery({ prefix, limit: PAGE_KEYS }), DEBOUNCE_MS);
    return () => clearTimeout(timer);
  }, [prefix, query.prefix]);
  const { listing, error } = useListing(bucket, query, writes);
  const keys = listing?.keys ?? [];
  const isLoaded = listing?.query === query && isComplete(listing);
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
      <LoadError error={error} />
      <ul class="links">
        {canCreate && error === undefined && prefix && !keys.includes(prefix) && (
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
      {isLoaded && keys.length === 0 && (
        <p class="muted">
          {query.prefix ? "No keys with this prefix." : "No keys yet."}
          {canCreate && !prefix && " Enter a key name above to create one."}
        </p>
      )}
      {listing?.hasMore && (
        <button
          type="button"
          disabled={!isLoaded}
          onClick={() => setQuery({ ...query, limit: query.limit + PAGE_KEYS })}
        >
          Load more
        </button>
      )}
    </section>
  );
}

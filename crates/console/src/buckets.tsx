// The bucket list. A user who may not list buckets sees those that the token names.

import { useState } from "preact/hooks";
import { type Bucket, get } from "./api";
import { LoadError } from "./errors";
import { linkTo } from "./hooks";
import { type Credential, isPrefixPattern, mayListBuckets } from "./permissions";
import { useLoaded } from "./polling";
import { recentBuckets } from "./session";

/** A longer list is truncated, and the user searches instead. */
const VISIBLE_MAX = 200;
const REFRESH_PAUSE_MS = 10_000;

interface BucketsProps {
  credential: Credential;
  current: string;
  writes: number;
}

export function Buckets({ credential, current, writes }: BucketsProps) {
  const [search, setSearch] = useState("");
  const mayList = mayListBuckets(credential);
  const load = async (signal: AbortSignal) =>
    (await get<{ buckets: Bucket[] }>("/v1/buckets", signal)).buckets;
  const pause = () => REFRESH_PAUSE_MS;
  const { data: buckets, error } = useLoaded(mayList ? load : undefined, [writes], pause);
  const byName = new Map(buckets?.map((bucket) => [bucket.name, bucket]));
  const granted = credential.buckets.filter((pattern) => !isPrefixPattern(pattern));
  const known = mayList ? [...byName.keys()] : [...new Set([...granted, ...recentBuckets()])];
  // The current bucket may not exist yet.
  const names = current && !known.includes(current) ? [current, ...known] : known;
  const matches = names.filter((name) => name.includes(search));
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
      <LoadError error={error} />
      <ul class="links">
        {search && !matches.includes(search) && (
          <li>
            <a href={linkTo("keys", search)}>Open “{search}”</a>
          </li>
        )}
        {matches.slice(0, VISIBLE_MAX).map((name) => (
          <BucketLink key={name} name={name} bucket={byName.get(name)} isOpen={name === current} />
        ))}
      </ul>
      {matches.length > VISIBLE_MAX && (
        <p class="muted">{matches.length - VISIBLE_MAX} more; refine the search.</p>
      )}
      {!mayList && <p class="muted">{scopeText(credential)}</p>}
      {mayList && buckets?.length === 0 && (
        <p class="muted">
          No buckets yet. Create one with <code>quorate bucket create</code>.
        </p>
      )}
    </section>
  );
}

/** Describes the buckets of a token that cannot list them. */
function scopeText({ name, buckets }: Credential): string {
  const hint = "Enter a bucket name to open it.";
  if (buckets.length === 0) return `Token “${name}” cannot list buckets. ${hint}`;
  const scope = `Token “${name}” is limited to ${buckets.join(", ")}.`;
  return buckets.some(isPrefixPattern) ? `${scope} ${hint}` : scope;
}

interface BucketLinkProps {
  name: string;
  /** The properties, if the bucket was listed. */
  bucket: Bucket | undefined;
  isOpen: boolean;
}

function BucketLink({ name, bucket, isOpen }: BucketLinkProps) {
  return (
    <li>
      <a href={linkTo("keys", name)} aria-current={isOpen ? "true" : undefined}>
        {name}
        {bucket && bucket.kind !== "multi-value" && <span class="muted"> {bucket.kind}</span>}
        {bucket?.consistency === "linearizable" && <span class="muted"> linearizable</span>}
      </a>
      {bucket && isOpen && (
        <p class="muted">
          Keyspace {bucket.keyspace}
          {bucket.home && `, home region ${bucket.home}`}
        </p>
      )}
    </li>
  );
}

// What the user may do with buckets and keys. This mirrors `crates/access`, only to decide what the
// console offers. The node still checks each request.

type Role = "read" | "write" | "buckets" | "metrics" | "operator";

/** The response of `GET /v1/credential`. */
export interface Credential {
  /** Absent if the node needs no token. */
  name?: string;
  roles: Role[];
  /** Bucket names, or prefixes followed by `*`. Empty means all buckets. */
  buckets: string[];
}

/** The cluster stores its own data in buckets with this prefix. */
const RESERVED_PREFIX = "quorate.";

const hasAnyRole = (credential: Credential, roles: Role[]) =>
  roles.some((role) => credential.roles.includes(role));

export const isPrefixPattern = (pattern: string) => pattern.endsWith("*");

function allows(credential: Credential, roles: Role[], bucket: string): boolean {
  if (bucket.startsWith(RESERVED_PREFIX)) return hasAnyRole(credential, ["operator"]);
  const matches = (pattern: string) =>
    isPrefixPattern(pattern) ? bucket.startsWith(pattern.slice(0, -1)) : bucket === pattern;
  const isInScope = credential.buckets.length === 0 || credential.buckets.some(matches);
  return isInScope && hasAnyRole(credential, roles);
}

export const mayRead = (credential: Credential, bucket: string) =>
  allows(credential, ["read", "write"], bucket);

export const mayWrite = (credential: Credential, bucket: string) =>
  allows(credential, ["write"], bucket);

export const mayListBuckets = (credential: Credential) =>
  credential.buckets.length === 0 && hasAnyRole(credential, ["buckets", "operator"]);

export const mayUseKeysPage = (credential: Credential) =>
  mayListBuckets(credential) || hasAnyRole(credential, ["read", "write"]);

// What the browser stores about the user: the token and the recently opened buckets. Both end with
// the tab, or when the user signs out.

const TOKEN = "quorate-token";
const RECENT_BUCKETS = "quorate-buckets";
const RECENT_BUCKETS_MAX = 20;

export const accessToken = () => sessionStorage.getItem(TOKEN);

/** Stores the token and reloads the page, which discards all data of the previous user. */
export function signIn(token: string) {
  sessionStorage.removeItem(RECENT_BUCKETS);
  sessionStorage.setItem(TOKEN, token);
  location.reload();
}

export function signOut() {
  sessionStorage.removeItem(RECENT_BUCKETS);
  sessionStorage.removeItem(TOKEN);
  // The fragment names the open bucket and key.
  history.replaceState(null, "", location.pathname);
  location.reload();
}

/** Returns the buckets that were opened in this tab, for users who may not list buckets. */
export function recentBuckets(): string[] {
  return JSON.parse(sessionStorage.getItem(RECENT_BUCKETS) ?? "[]") as string[];
}

export function rememberBucket(name: string) {
  const recent = recentBuckets();
  if (recent.includes(name)) return;
  const updated = [name, ...recent].slice(0, RECENT_BUCKETS_MAX);
  sessionStorage.setItem(RECENT_BUCKETS, JSON.stringify(updated));
}

/** Removes the bucket names that earlier versions stored permanently. */
export function removeLegacyStorage() {
  localStorage.removeItem(RECENT_BUCKETS);
}

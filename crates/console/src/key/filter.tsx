// Limits how many items of a large set or map are drawn, and lets the user search for the others.

import { useState } from "preact/hooks";
import { count } from "../words";

/** Returns the names to draw, and the search field if there are more than `limit`. */
export function useFilter(names: string[], limit: number, label: string) {
  const [search, setSearch] = useState("");
  if (names.length <= limit) return { visible: names, searchField: null };
  const matches = names.filter((name) => name.includes(search));
  const searchField = (
    <>
      <input
        type="search"
        aria-label={label}
        placeholder="Search"
        value={search}
        onInput={(event) => setSearch(event.currentTarget.value)}
      />
      {matches.length > limit && (
        <p class="muted">
          {count(matches.length - limit, "more item")} not shown; refine the search.
        </p>
      )}
    </>
  );
  return { visible: matches.slice(0, limit), searchField };
}

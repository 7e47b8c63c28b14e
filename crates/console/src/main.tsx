// The frame of all pages: the navigation, the cluster's state, and the way to sign in.

import { render } from "preact";
import { useEffect, useState } from "preact/hooks";
import { type Layout, type Overview, Problem, SIGN_IN, reasonOf } from "./api";
import { Changes } from "./changes";
import { Cluster } from "./cluster";
import { linkTo, usePolled, useRoute } from "./hooks";
import { Keys } from "./keys";
import { byMachine } from "./machines";
import { Regions } from "./regions";
import { accessToken, removeLegacyStorage, signIn, signOut } from "./session";
import { Traffic, useHistory } from "./traffic";
import { Try, useHasExperiments } from "./try";

const PAGES = {
  cluster: "Cluster",
  keys: "Keys",
  traffic: "Traffic",
  regions: "Regions",
  changes: "Changes",
  try: "Try it",
};

/** A larger cluster is asked less often, because each response costs its nodes more. */
function pauseOf(overview?: Overview): number {
  return Math.max(1000, 50 * (overview?.nodes.length ?? 0));
}

function App() {
  const [page = "", bucket = "", key = ""] = useRoute();
  const { data: overview, error } = usePolled<Overview>("/v1/cluster", pauseOf);
  const { data: layout } = usePolled<Layout>(
    // The layout is large, so it is requested again only if its version has changed.
    overview && `/v1/cluster/layout#${overview.layout_version}`,
    () => 3_600_000,
  );
  const history = useHistory(overview);
  const hasExperiments = useHasExperiments();
  const [rejected, setRejected] = useState<Problem>();
  useEffect(() => {
    const onRejected = (event: Event) => setRejected((event as CustomEvent<Problem>).detail);
    addEventListener(SIGN_IN, onRejected);
    return () => removeEventListener(SIGN_IN, onRejected);
  }, []);
  if (rejected) return <SignIn why={rejected} />;
  // The address for clients serves only keys. The cluster's state is at the one for administrators.
  const isClientAddress = !overview && error instanceof Problem && error.body.status === 403;
  const current = page in PAGES ? page : isClientAddress ? "keys" : "cluster";
  // Old data must not look like the current state.
  const now = error === undefined ? overview : undefined;
  return (
    <>
      <header class="top">
        <a class="logo" href={linkTo("cluster")}>
          <Logo /> Quorate
        </a>
        <nav aria-label="Pages">
          {Object.entries(PAGES)
            .filter(([name]) => name !== "try" || hasExperiments)
            .map(([name, title]) => (
              <a
                key={name}
                href={linkTo(name)}
                aria-current={name === current ? "page" : undefined}
              >
                {title}
              </a>
            ))}
        </nav>
        {accessToken() && (
          <button type="button" onClick={signOut}>
            Sign out
          </button>
        )}
      </header>
      <main>
        {error !== undefined && (
          <section class="card headline is-bad" role="alert">
            <h2>Cluster status unavailable</h2>
            <p>{reasonOf(error)}</p>
            {!(error instanceof Problem) && overview && <OtherConsoles overview={overview} />}
          </section>
        )}
        {current === "keys" && (
          <Keys bucket={bucket} name={key} overview={overview} layout={layout} />
        )}
        {current === "cluster" && now && <Cluster overview={now} layout={layout} />}
        {current === "traffic" && now && <Traffic overview={now} history={history} />}
        {current === "regions" && now && <Regions overview={now} />}
        {current === "changes" && <Changes />}
        {current === "try" && now && <Try overview={now} />}
      </main>
      {now && (
        <footer>
          Served by {now.served_by}. All data is also available through the{" "}
          <a href="/openapi.json">HTTP API</a>.
        </footer>
      )}
    </>
  );
}

/** Every node has this page, so another one can take over. */
function OtherConsoles({ overview }: { overview: Overview }) {
  const up = overview.nodes.filter(
    (node) => node.name !== overview.served_by && node.state === "up",
  );
  const others = byMachine(up).map((machine) => machine.nodes[0]);
  if (others.length === 0) return null;
  return (
    <p>
      Open the console on another node:{" "}
      {others.slice(0, 5).map((node) => (
        <>
          <a href={`${location.protocol}//${node.http}/${location.hash}`}>{node.name}</a>{" "}
        </>
      ))}
    </p>
  );
}

function SignIn({ why }: { why: unknown }) {
  const [token, setToken] = useState("");
  return (
    <main class="sign-in">
      <form
        class="card"
        onSubmit={(event) => {
          event.preventDefault();
          signIn(token.trim());
        }}
      >
        <h1>
          <Logo /> Sign in
        </h1>
        {accessToken() && (
          <p class="error" role="alert">
            {reasonOf(why)}
          </p>
        )}
        <label for="token">Access token</label>
        <input
          id="token"
          type="password"
          autocomplete="off"
          required
          value={token}
          onInput={(event) => setToken(event.currentTarget.value)}
        />
        <button type="submit">Sign in</button>
        <p class="muted">
          Create a token with <code>quorate access create</code>. The token is stored until you
          close this tab.
        </p>
      </form>
    </main>
  );
}

function Logo() {
  return (
    <svg class="mark" viewBox="0 0 32 32" aria-hidden="true">
      <circle cx="16" cy="16" r="11" />
      <circle cx="16" cy="5" r="4" />
      <circle cx="25.5" cy="21.5" r="4" />
      <circle cx="6.5" cy="21.5" r="4" />
    </svg>
  );
}

removeLegacyStorage();
render(<App />, document.body);

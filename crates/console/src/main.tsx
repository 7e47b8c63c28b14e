// The frame of all pages: the navigation, the cluster's state, and signing out.

import { render } from "preact";
import { type Layout, type Overview, Problem } from "./api";
import { Changes } from "./changes";
import { Cluster } from "./cluster";
import { loadErrorText } from "./errors";
import { linkTo, useRoute } from "./hooks";
import { Keys } from "./keys";
import { Logo } from "./logo";
import { byMachine } from "./machines";
import { usePolled } from "./polling";
import { Regions } from "./regions";
import { accessToken, removeLegacyStorage, signOut } from "./session";
import { SignIn, useAuthenticationFailure } from "./sign-in";
import { Traffic, useHistory } from "./traffic";
import { Try, useHasExperiments } from "./try";
import { confirmReload } from "./unsaved";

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
  );
  const history = useHistory(overview);
  const hasExperiments = useHasExperiments();
  const authenticationFailure = useAuthenticationFailure();
  if (authenticationFailure) return <SignIn failure={authenticationFailure} />;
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
          <button type="button" onClick={() => confirmReload(signOut)}>
            Sign out
          </button>
        )}
      </header>
      <main>
        {error !== undefined && (
          <section class="card headline is-bad" role="alert">
            <h2>Cluster status unavailable</h2>
            <p>{loadErrorText(error)}</p>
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
        {current === "try" && <Try overview={now} />}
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

removeLegacyStorage();
render(<App />, document.body);

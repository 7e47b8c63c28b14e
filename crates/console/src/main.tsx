// The frame of all pages: the navigation, the cluster's state, and signing out.

import { render } from "preact";
import { type Layout, type Overview, Problem, isDenied } from "./api";
import { Changes } from "./changes";
import { Cluster } from "./cluster";
import { LoadError, loadErrorText } from "./errors";
import { linkTo, useRoute } from "./hooks";
import { Keys } from "./keys";
import { Logo } from "./logo";
import { byMachine } from "./machines";
import { type Credential, mayUseKeysPage } from "./permissions";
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

type Page = keyof typeof PAGES;

/** Returns the pages that work with this token at this address. */
function availablePages(access: { cluster: boolean; keys: boolean; experiments: boolean }): Page[] {
  return (Object.keys(PAGES) as Page[]).filter((page) => {
    if (page === "keys") return access.keys;
    if (page === "try") return access.cluster && access.experiments;
    return access.cluster;
  });
}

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
  const hasExperiments = useHasExperiments(overview !== undefined);
  // The address for administrators serves neither this route nor keys.
  const { data: credential, error: credentialError } = usePolled<Credential>("/v1/credential");
  const authenticationFailure = useAuthenticationFailure();
  if (authenticationFailure) return <SignIn failure={authenticationFailure} />;
  const pages = availablePages({
    // Until the first response, it is unknown whether the user may see the cluster.
    cluster: (overview !== undefined || error !== undefined) && !isDenied(error),
    keys: credential ? mayUseKeysPage(credential) : !isDenied(credentialError),
    experiments: hasExperiments ?? page === "try",
  });
  const isPending = page !== "keys" && overview === undefined && error === undefined;
  const current = isPending ? undefined : (pages.find((name) => name === page) ?? pages[0]);
  // Old data must not look like the current state.
  const now = error === undefined ? overview : undefined;
  return (
    <>
      <header class="top">
        <a class="logo" href={linkTo("cluster")}>
          <Logo /> Quorate
        </a>
        <nav aria-label="Pages">
          {pages.map((name) => (
            <a key={name} href={linkTo(name)} aria-current={name === current ? "page" : undefined}>
              {PAGES[name]}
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
        {pages.length === 0 && (
          <section class="card">
            <h1>No pages available</h1>
            <p>
              {credential
                ? "This token cannot read keys, and the cluster pages are not available."
                : "This address is for administrators. For keys, use the address for clients."}
            </p>
          </section>
        )}
        {error !== undefined && !isDenied(error) && (
          <section class="card headline is-bad" role="alert">
            <h2>Cluster status unavailable</h2>
            <p>{loadErrorText(error)}</p>
            {!(error instanceof Problem) && overview && <OtherConsoles overview={overview} />}
          </section>
        )}
        {current === "keys" && <LoadError error={credentialError} />}
        {current === "keys" && credential && (
          <Keys
            credential={credential}
            bucket={bucket}
            name={key}
            overview={overview}
            layout={layout}
          />
        )}
        {current === "cluster" && now && <Cluster overview={now} layout={layout} />}
        {current === "traffic" && now && <Traffic overview={now} history={history} />}
        {current === "regions" && now && <Regions overview={now} />}
        {current === "changes" && <Changes />}
        {current === "try" && <Try overview={now} />}
      </main>
      {isDenied(error) && <footer>Cluster pages are hidden: {error.message}</footer>}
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

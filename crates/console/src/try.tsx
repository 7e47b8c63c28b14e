// In a cluster of `quorate dev`: break things on purpose, and see what happens.

import { useEffect, useState } from "preact/hooks";
import { type Overview, Problem, get, paths, reasonOf, send } from "./api";
import { linkTo, useAction } from "./hooks";

const PATH = "/v1/cluster/experiment";

interface Experiment {
  stopped: string[];
  partitioned: string[];
}

/** Whether this is a cluster of `quorate dev`, which has experiments. */
export function useHasExperiments(): boolean {
  const [hasExperiments, setHasExperiments] = useState(false);
  useEffect(() => {
    const onResponse = () => setHasExperiments(true);
    // Other clusters reject the request.
    get(PATH).then(onResponse, () => undefined);
  }, []);
  return hasExperiments;
}

export function Try({ overview }: { overview: Overview }) {
  const [experiment, setExperiment] = useState<Experiment>();
  const [run, isBusy, error] = useAction();
  useEffect(() => run(async () => setExperiment(await get(PATH))), []);
  if (!experiment) return null;
  const toggle = (what: keyof Experiment, name: string) =>
    run(async () => {
      // Another page may have changed something else.
      const now = await get<Experiment>(PATH);
      const others = now[what].filter((other) => other !== name);
      const wanted = {
        ...now,
        [what]: experiment[what].includes(name) ? others : [...others, name],
      };
      const headers = { "content-type": "application/json" };
      const response = await send(PATH, { method: "PUT", headers, body: JSON.stringify(wanted) });
      setExperiment((await response.json()) as Experiment);
    });
  return (
    <>
      {error !== undefined && (
        <p class="error" role="alert">
          {reasonOf(error)}
        </p>
      )}
      <section class="card" aria-labelledby="stop">
        <h1 id="stop">Stop a node</h1>
        <p>
          Then <a href={linkTo("keys", "try", "hello")}>write a key</a>. Reads and writes succeed
          while a majority of replicas is reachable, so stop one of three nodes. After a restart,
          the node catches up, as the key's “Replicas” table shows.
        </p>
        <div class="switches">
          {overview.nodes.map((node) => (
            <Switch
              key={node.id}
              name={node.name}
              isOn={!experiment.stopped.includes(node.name)}
              words={["is running", "is stopped"]}
              // A node cannot stop itself, because its shutdown waits for this request.
              isDisabled={isBusy || node.name === overview.served_by}
              toggle={() => toggle("stopped", node.name)}
            />
          ))}
        </div>
        <p class="muted">{overview.served_by} serves this console and cannot be stopped.</p>
      </section>
      {overview.regions.length > 1 && (
        <section class="card" aria-labelledby="cut">
          <h2 id="cut">Isolate a region</h2>
          <p>
            Both sides keep serving requests. <a href={linkTo("regions")}>Regions</a> shows the
            replication lag.
          </p>
          <div class="switches">
            {overview.regions.map((region) => (
              <Switch
                key={region.name}
                name={region.name}
                isOn={!experiment.partitioned.includes(region.name)}
                words={["is connected", "is isolated"]}
                isDisabled={isBusy}
                toggle={() => toggle("partitioned", region.name)}
              />
            ))}
          </div>
        </section>
      )}
      <Concurrent />
    </>
  );
}

interface SwitchProps {
  name: string;
  isOn: boolean;
  /** The state in words: on and off. */
  words: [string, string];
  isDisabled: boolean;
  toggle: () => void;
}

function Switch({ name, isOn, words, isDisabled, toggle }: SwitchProps) {
  return (
    <button type="button" role="switch" aria-checked={isOn} disabled={isDisabled} onClick={toggle}>
      {name} {words[isOn ? 0 : 1]}
    </button>
  );
}

/** Two clients read the same value, and both replace it. */
function Concurrent() {
  const [texts, setTexts] = useState(["tea", "coffee"]);
  const [run, isBusy, error] = useAction();
  const key = paths.key("try", "drink");
  const write = async () => {
    // Both clients have seen the same, so neither write replaces the other.
    const context = await send(key).then(
      (response) => response.headers.get("quorate-context") ?? "none",
      (problem: unknown) => {
        if (problem instanceof Problem && problem.body.status === 404) return "none";
        throw problem;
      },
    );
    const headers = { "content-type": "text/plain", "quorate-context": context };
    await Promise.all(texts.map((body) => send(key, { method: "PUT", headers, body })));
    location.hash = linkTo("keys", "try", "drink");
  };
  return (
    <section class="card" aria-labelledby="concurrent">
      <h2 id="concurrent">Create a write conflict</h2>
      <p>
        Two clients read the same value and overwrite it concurrently. Quorate keeps both writes as
        siblings.
      </p>
      <form
        class="clients"
        onSubmit={(event) => {
          event.preventDefault();
          run(write);
        }}
      >
        {["Ada", "Bob"].map((client, at) => (
          <label key={client}>
            {client} writes
            <input
              required
              value={texts[at]}
              onInput={(event) => setTexts(texts.with(at, event.currentTarget.value))}
            />
          </label>
        ))}
        <button type="submit" disabled={isBusy}>
          Write both
        </button>
      </form>
      {error !== undefined && (
        <p class="error" role="alert">
          {reasonOf(error)}
        </p>
      )}
    </section>
  );
}

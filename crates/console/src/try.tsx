// In a cluster of `quorate dev`: break things on purpose, and see what happens.

import { useState } from "preact/hooks";
import { type Overview, Problem, get, isTransient, paths, send } from "./api";
import { ActionError, LoadError } from "./errors";
import { linkTo, useAction } from "./hooks";
import { useLoaded } from "./polling";

const PATH = "/v1/cluster/experiment";

interface Experiment {
  stopped: string[];
  partitioned: string[];
}

/** Whether this is a cluster of `quorate dev`, which has experiments. */
export function useHasExperiments(canSeeCluster: boolean): boolean | undefined {
  // Other clusters reject the request.
  const check = (signal: AbortSignal) => get(PATH, signal).then(() => true, rejectedAsFalse);
  return useLoaded(canSeeCluster ? check : undefined, [canSeeCluster]).data;
}

function rejectedAsFalse(error: unknown): boolean {
  if (isTransient(error)) throw error;
  return false;
}

/** `overview` is missing while the node is unreachable. The form then keeps its input. */
export function Try({ overview }: { overview: Overview | undefined }) {
  return (
    <>
      {overview && <Failures overview={overview} />}
      <Concurrent />
    </>
  );
}

function Failures({ overview }: { overview: Overview }) {
  // Other tabs can change the experiment, too.
  const [toggles, setToggles] = useState(0);
  const load = (signal: AbortSignal) => get<Experiment>(PATH, signal);
  const { data: experiment, error } = useLoaded(load, [toggles], () => 1000);
  const action = useAction();
  const { isBusy } = action;
  if (!experiment) return <LoadError error={error} />;
  const toggle = (list: keyof Experiment, name: string) =>
    action.run(async () => {
      const current = await get<Experiment>(PATH);
      const others = current[list].filter((other) => other !== name);
      const names = experiment[list].includes(name) ? others : [...others, name];
      const body = JSON.stringify({ ...current, [list]: names });
      await send(PATH, { method: "PUT", headers: { "content-type": "application/json" }, body });
      setToggles((count) => count + 1);
    });
  return (
    <>
      <LoadError error={error} />
      <ActionError action={action} />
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
  const action = useAction();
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
          void action.run(write);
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
        <button type="submit" disabled={action.isBusy}>
          Write both
        </button>
      </form>
      <ActionError action={action} />
    </section>
  );
}

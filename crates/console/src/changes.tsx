// The layout: the change under way, and how to make one.

import { useState } from "preact/hooks";
import { type NodeProgress, type Plan, Problem, type Progress, isDenied, reasonOf } from "./api";
import { byMachine, sum } from "./machines";
import { usePolled } from "./polling";
import { bytes, count, span } from "./words";

const STAGES = {
  bootstrapping: "Bootstrapping: nodes are streaming their new partitions.",
  retiring: "Streaming complete. Nodes are switching to the new layout.",
  dropping: "The new layout is active. Cleaning up transferred partitions.",
  done: "No layout change in progress.",
};

export function Changes() {
  const { data: progress } = usePolled<Progress>("/v1/cluster/progress", (last) =>
    last?.stage === "done" ? 5_000 : 1_000,
  );
  if (!progress) return null;
  const total = progress.bootstrap_partitions;
  return (
    <>
      <section class="card" aria-labelledby="changes">
        <h1 id="changes">Layout version {progress.version}</h1>
        <p>
          {STAGES[progress.stage]}
          {progress.paused && " Rebalancing is paused."}
          {progress.remaining_seconds != null &&
            ` About ${span(progress.remaining_seconds)} remaining.`}
        </p>
        <Stalls nodes={progress.nodes} />
        {progress.stage === "bootstrapping" && total > 0 && (
          <Bar name="All nodes" done={progress.bootstrap_partitions_done} total={total} />
        )}
        {progress.stage !== "done" && (
          <ul class="progress">
            {joined(progress.nodes, (node) => node.role).map(({ name, nodes }) => (
              <li key={name}>
                <ProgressRow name={`${name} ${nodes[0].role}`} nodes={nodes} />
              </li>
            ))}
          </ul>
        )}
      </section>
      <Staged />
      <section class="card" aria-labelledby="commands">
        <h2 id="commands">Cluster operations</h2>
        <p>Layout changes require the CLI. No data moves until the staged changes are applied.</p>
        <Command
          what="Add a node (generates the configuration and setup commands)"
          text="quorate enroll DIR --host HOST"
        />
        <Command what="Decommission a node" text="quorate cluster leave node-3" />
        <Command
          what="Preview the staged changes and print the apply command"
          text="quorate cluster plan"
        />
        <Command what="Pause rebalancing" text="quorate cluster pause" />
        <Command what="Resume rebalancing" text="quorate cluster resume" />
      </section>
    </>
  );
}

/** One entry for each machine whose nodes all have the same key, and one for each other node. */
function joined<Node extends { name: string; machine: string }>(
  all: Node[],
  key: (node: Node) => unknown,
) {
  return byMachine(all).flatMap((machine) =>
    new Set(machine.nodes.map(key)).size === 1
      ? machine
      : machine.nodes.flatMap((node) => byMachine([node])),
  );
}

/** The changes that wait for `quorate cluster apply`, and what they would move. */
function Staged() {
  const { data: plan, error } = usePolled<Plan>("/v1/cluster/plan", () => 5_000);
  if (isDenied(error)) {
    return <p class="card muted">Staged changes are hidden: {error.message}</p>;
  }
  if (error instanceof Problem) {
    return (
      <p class="card error" role="alert">
        Failed to load the staged changes. {reasonOf(error)}
      </p>
    );
  }
  if (!plan || Object.keys(plan.changes).length === 0) return null;
  const changeOf = (node: { name: string }) => plan.changes[node.name];
  const ofNodes = joined(plan.nodes, changeOf)
    .map(({ name, nodes }) =>
      nodes.length > 1
        ? [`${name} (${nodes.length} nodes)`, changeOf(nodes[0])]
        : [name, plan.changes[name]],
    )
    .filter(([, change]) => change);
  const others = Object.entries(plan.changes).filter(
    ([name]) => !plan.nodes.some((node) => node.name === name),
  );
  const machines = byMachine(plan.nodes);
  return (
    <section class="card" aria-labelledby="staged">
      <h2 id="staged">Staged for layout version {plan.version}</h2>
      <ul>
        {[...ofNodes, ...others].map(([name, change]) => (
          <li key={name}>
            <strong>{name}</strong> {change}
          </li>
        ))}
      </ul>
      <p>
        {count(plan.partitions_moved, "partition replica")} to move, about {bytes(plan.bytes_moved)}
        . Estimated duration: at least {span(plan.seconds)}.
      </p>
      <table>
        <thead>
          <tr>
            <th scope="col">{machines.length < plan.nodes.length ? "Machine" : "Node"}</th>
            <th scope="col">Partitions</th>
            <th scope="col">Partitions after</th>
            <th scope="col">Data to transfer</th>
          </tr>
        </thead>
        <tbody>
          {machines.map(({ name, nodes }) => (
            <tr key={name}>
              <th scope="row">{name}</th>
              <td>{sum(nodes, (node) => node.partitions)}</td>
              <td>{sum(nodes, (node) => node.partitions_after)}</td>
              <td>
                {nodes.some((node) => node.bytes_gained > 0) &&
                  bytes(sum(nodes, (node) => node.bytes_gained))}
              </td>
            </tr>
          ))}
        </tbody>
      </table>
    </section>
  );
}

/** The first reasons why the change waits. Nodes that do not respond come first. */
function Stalls({ nodes }: { nodes: NodeProgress[] }) {
  const responds = ([node]: NodeProgress[]) => Number(node?.bootstrap_partitions != null);
  const stalled = joined(nodes, (node) => node.stall?.code).filter((group) => group.nodes[0].stall);
  stalled.sort((one, other) => responds(one.nodes) - responds(other.nodes));
  return (
    <>
      {stalled.slice(0, 3).map(({ name, nodes: [node] }) => (
        <p key={name}>
          <mark>{`Waiting for ${name}: ${node.stall?.message}`}</mark>
        </p>
      ))}
    </>
  );
}

function ProgressRow({ name, nodes }: { name: string; nodes: NodeProgress[] }) {
  const total = sum(nodes, (node) => node.bootstrap_partitions);
  const hints = sum(nodes, (node) => node.hints);
  if (total === 0) {
    return (
      <>
        {name}. {hints ? `${count(hints, "hint")} pending.` : ""}
      </>
    );
  }
  return (
    <Bar name={name} done={sum(nodes, (node) => node.bootstrap_partitions_done)} total={total} />
  );
}

function Bar({ name, done, total }: { name: string; done: number; total: number }) {
  return (
    <label>
      {name}: {done} of {count(total, "partition")}
      <progress max={total} value={done} />
    </label>
  );
}

function Command({ what, text }: { what: string; text: string }) {
  const [isCopied, setCopied] = useState(false);
  const copy = async () => {
    await navigator.clipboard.writeText(text);
    setCopied(true);
    setTimeout(() => setCopied(false), 2000);
  };
  return (
    <p class="command">
      <span>{what}</span>
      <code>{text}</code>
      <button type="button" aria-label={`Copy ${text}`} onClick={() => void copy()}>
        {isCopied ? "Copied" : "Copy"}
      </button>
    </p>
  );
}

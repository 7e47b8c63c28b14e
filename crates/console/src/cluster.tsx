// The start page: what the nodes do, and what that means.

import type { ComponentChildren } from "preact";
import { useState } from "preact/hooks";
import { type Layout, type NodeOverview, type Overview, isUnreachable, stateText } from "./api";
import { impactOf } from "./impact";
import { type Machine, byMachine, sum } from "./machines";
import { Ring } from "./ring";
import { bytes, count, list, span } from "./words";

export function Cluster({ overview, layout }: { overview: Overview; layout: Layout | undefined }) {
  const [focus, setFocus] = useState<string>();
  const impact = impactOf(overview, layout);
  const machines = byMachine(overview.nodes);
  const isGrouped = machines.length < overview.nodes.length;
  const [unit, heading] = isGrouped ? ["machine", "Machines"] : ["node", "Nodes"];
  const named = new Set(overview.warnings.flatMap((warning) => warning.nodes));
  const severity = ({ nodes }: Machine<NodeOverview>) =>
    nodes.some((node) => node.state !== "up") ? 2 : Number(nodes.some((node) => named.has(node.name)));
  if (isGrouped) machines.sort((one, other) => severity(other) - severity(one));
  return (
    <>
      <section class={`card headline is-${impact.level}`} aria-live="polite">
        <h1>{impact.headline}</h1>
        {impact.detail && <p>{impact.detail}</p>}
      </section>
      <Warnings overview={overview} />
      <div class="cluster">
        {layout && (
          <section class="card" aria-labelledby="ring">
            <h2 id="ring">Ring</h2>
            <Ring layout={layout} nodes={overview.nodes} focus={focus} onFocus={setFocus} />
            <p class="muted">
              Keys are hashed to partitions. Each partition is coloured by the {unit} with its first replica.
              {overview.regions.length > 1 &&
                ` One band per region: ${Object.keys(layout.replica_lists).join(", ")}, outermost first.`}{" "}
              Hover over a {unit} to highlight its partitions.
            </p>
          </section>
        )}
        <div class="regions">
          {overview.regions.map((region) => (
            <section class="card" key={region.name} aria-labelledby={`region-${region.name}`}>
              <h2 id={`region-${region.name}`}>{overview.regions.length > 1 ? `Region ${region.name}` : heading}</h2>
              {isUnreachable(overview, region.name) ? (
                <p>
                  Unreachable
                  {region.unreachable_s ? ` for ${span(region.unreachable_s)}` : ""}. Its {count(region.nodes, "node")}{" "}
                  may still be running.
                </p>
              ) : (
                <ul class="nodes">
                  {machines
                    .filter((machine) => machine.nodes[0].region === region.name)
                    .map((machine) => (
                      <MachineCard
                        key={machine.name}
                        machine={machine}
                        hints={hintsFor(overview, machine)}
                        isFocused={focus === machine.name}
                        onFocus={setFocus}
                      />
                    ))}
                </ul>
              )}
            </section>
          ))}
        </div>
      </div>
    </>
  );
}

/** The writes that other nodes keep for those of this machine. */
function hintsFor(overview: Overview, machine: Machine<NodeOverview>): number {
  const names = new Set(machine.nodes.map((node) => node.name));
  const hints = overview.nodes.flatMap((node) => node.hints ?? []);
  return sum(hints, (hint) => (names.has(hint.node) ? hint.count : 0));
}

function Warnings({ overview }: { overview: Overview }) {
  const all = [...overview.warnings, ...overview.notes];
  if (all.length === 0) return null;
  return (
    <section class="card" aria-labelledby="warnings">
      <h2 id="warnings">{overview.warnings.length ? "Warnings" : "Notes"}</h2>
      <ul class="warnings">
        {all.map(({ code, severity, message }) => (
          <li key={message}>
            <strong class={`is-${severity}`}>{severity}</strong> <code>{code}</code> <Sentence text={message} />
          </li>
        ))}
      </ul>
    </section>
  );
}

/** A text of the node. Its commands are in backquotes. */
function Sentence({ text }: { text: string }) {
  return <>{text.split("`").map((part, at) => (at % 2 ? <code key={at}>{part}</code> : part))}</>;
}

interface MachineCardProps {
  machine: Machine<NodeOverview>;
  hints: number;
  isFocused: boolean;
  onFocus: (name: string | undefined) => void;
}

function MachineCard({ machine: { name, hue, nodes }, hints, isFocused, onFocus }: MachineCardProps) {
  const [first] = nodes;
  const notUp = nodes.filter((node) => node.state !== "up");
  const isMixed = nodes.some((node) => node.state !== first.state);
  const reason = notUp.find((node) => node.reason)?.reason;
  // The nodes may share a disk, so their free space does not add up.
  const free = nodes.flatMap((node) => node.disk_free_bytes || []);
  const repairs = nodes.flatMap((node) => node.maintenance?.oldest ?? []);
  const oldest = repairs.find((repair) => repair.never) ?? repairs.sort((a, b) => b.seconds - a.seconds)[0];
  return (
    <li
      class={`node ${notUp.length ? "is-missing" : ""} ${isFocused ? "is-focused" : ""}`}
      style={{ "--hue": hue }}
      onMouseEnter={() => onFocus(name)}
      onMouseLeave={() => onFocus(undefined)}
    >
      <h3>{name}</h3>
      <span class="state">{isMixed ? `${nodes.length - notUp.length} of ${nodes.length} up` : stateText(first)}</span>
      {isMixed && <p>{list(notUp.map((node) => `${node.name} is ${stateText(node)}`))}</p>}
      {reason && <p>{reason}</p>}
      <dl>
        {first.machine !== name && <Fact name="machine">{first.machine}</Fact>}
        {first.zone !== first.machine && <Fact name="zone">{first.zone}</Fact>}
        <Fact name="ownership">{Math.round(sum(nodes, (node) => node.ownership) * 100)} %</Fact>
        {nodes.some((node) => node.keys !== undefined) && (
          <>
            <Fact name="keys">{sum(nodes, (node) => node.keys).toLocaleString("en")}</Fact>
            <Fact name="disk">
              {bytes(sum(nodes, (node) => node.disk_bytes))}
              {free.length > 0 && `, ${bytes(Math.min(...free))} free`}
            </Fact>
            <Fact name="in-flight requests">{sum(nodes, (node) => node.in_flight)}</Fact>
          </>
        )}
        {hints > 0 && <Fact name="pending hints">{hints.toLocaleString("en")}</Fact>}
        {oldest && (
          <Fact name="last anti-entropy">{oldest.never ? "none since startup" : `${span(oldest.seconds)} ago`}</Fact>
        )}
      </dl>
      {nodes.length > 1 && (
        <details>
          <summary>{count(nodes.length, "node")}</summary>
          <dl>
            {nodes.map((node) => (
              <Fact key={node.id} name={node.name}>
                {node.state === "up" ? count(node.keys ?? 0, "key") : stateText(node)}
              </Fact>
            ))}
          </dl>
        </details>
      )}
    </li>
  );
}

function Fact({ name, children }: { name: string; children: ComponentChildren }) {
  return (
    <div>
      <dt>{name}</dt>
      <dd>{children}</dd>
    </div>
  );
}

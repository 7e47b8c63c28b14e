// What the state of the nodes means for requests with the default settings.

import { type Layout, type NodeOverview, type Overview, stateText } from "./api";
import { byMachine } from "./machines";
import { count, list } from "./words";

export interface Impact {
  level: "ok" | "warn" | "bad";
  headline: string;
  detail: string;
}

/** The reported availability takes precedence, because a node that is up may be unable to serve or vote. */
export function impactOf(overview: Overview, layout: Layout | undefined): Impact {
  const impact = impactOfNodes(overview, layout);
  if (!overview.availability) return impact;
  const { outages, partitions, can_change_layout } = overview.availability;
  const areAllUp = impact.level === "ok";
  if (outages.length === 0) {
    if (can_change_layout || !areAllUp) return impact;
    return { level: "warn", headline: "Layout changes unavailable", detail: "Reads and writes are unaffected." };
  }
  const reads = Math.max(...outages.map((outage) => outage.failing_reads));
  const writes = Math.max(...outages.map((outage) => outage.failing_writes));
  const what = reads && writes ? "Reads and writes" : reads ? "Reads" : "Writes";
  const detail = `${what} fail in up to ${Math.max(reads, writes)} of ${partitions} partitions of the buckets listed below.`;
  return { level: "bad", headline: areAllUp ? "Partial outage" : impact.headline, detail };
}

function impactOfNodes(overview: Overview, layout: Layout | undefined): Impact {
  const cutOff = overview.regions.filter((region) => region.state === "unreachable").map((region) => region.name);
  if (cutOff.length > 0) {
    const regions = cutOff.length === 1 ? "Region" : "Regions";
    return {
      level: "bad",
      headline: `${regions} ${list(cutOff)} unreachable`,
      detail: "Unreachable regions may still be serving local clients. Replication resumes on reconnection.",
    };
  }
  const notUp = overview.nodes.filter((node) => node.state !== "up");
  const down = notUp.filter(isDown);
  // A node that cannot reach a majority is not ready. Report only the nodes that are down, because
  // they are the cause.
  const missing = down.length > 0 ? down : notUp;
  if (missing.length === 0) {
    return {
      level: "ok",
      headline: `${overview.nodes.length === 1 ? "The node is" : `All ${overview.nodes.length} nodes are`} up`,
      detail: layout ? copiesText(layout) : "",
    };
  }
  const names = machinesOf(missing, overview.nodes);
  const state = [...new Set(missing.map(stateText))].sort().join(" or ");
  const headline = `${list(names)} ${names.length === 1 ? "is" : "are"} ${state}`;
  if (!layout) return { level: "warn", headline, detail: "" };
  const lines = Object.keys(layout.replica_lists).flatMap((region) =>
    copiesIn(layout, region).map((copies) => regionImpact(overview, layout, region, copies)),
  );
  const worst = lines.find((line) => line.level === "bad") ?? lines.find((line) => line.detail);
  return { level: worst?.level ?? "warn", headline, detail: worst?.detail ?? "" };
}

const isDown = (node: NodeOverview) => node.state === "down" || node.state === "partitioned";

/** The names of these nodes. If all nodes of a machine are among them, it is named instead. */
function machinesOf(nodes: NodeOverview[], all: NodeOverview[]): string[] {
  return byMachine(all).flatMap((machine) => {
    const among = machine.nodes.filter((node) => nodes.includes(node));
    return among.length === machine.nodes.length ? machine.name : among.map((node) => node.name);
  });
}

const alteredKeyspaces = (layout: Layout) => Object.values(layout.altered_keyspaces ?? {});

/** The numbers of copies in a region: the cluster's initial number, and that of each altered keyspace there. */
function copiesIn(layout: Layout, region: string): number[] {
  const sets = alteredKeyspaces(layout).filter((set) => set.regions?.includes(region) ?? true);
  const length = layout.replica_lists[region]?.[0]?.length ?? 0;
  return [...new Set([...sets.map((set) => set.n), layout.replicas].map((n) => Math.min(n, length)))];
}

function copiesText(layout: Layout): string {
  const regions = Object.keys(layout.replica_lists);
  const [copies, ...others] = new Set(regions.flatMap((region) => copiesIn(layout, region)));
  if (!copies || others.length > 0 || alteredKeyspaces(layout).length > 0) {
    return "The replication factor varies by keyspace and region.";
  }
  return `Default replication factor: ${copies}${regions.length > 1 ? " per region" : ""}.`;
}

function regionImpact(overview: Overview, layout: Layout, region: string, copies: number): Omit<Impact, "headline"> {
  const here = overview.nodes.filter((node) => node.region === region);
  const up = new Set(here.filter((node) => !isDown(node)).map((node) => node.id));
  if (up.size === here.length) return { level: "warn", detail: "" };
  const where = overview.regions.length > 1 ? ` in ${region}` : "";
  // The layout does not say which of the altered sets is `default`, so name the buckets by their number of copies.
  const scope = alteredKeyspaces(layout).length > 0 ? `Buckets with ${count(copies, "replica")}${where}: ` : "";
  const partitions = (layout.replica_lists[region] ?? []).map((ids) => ids.slice(0, copies));
  const majority = Math.floor(copies / 2) + 1;
  // A quorum needs different machines.
  const machines = byMachine(here);
  const running = machines.filter(({ nodes }) => !nodes.every(isDown)).length;
  if (!overview.availability && running < majority) {
    const needed = count(majority, machines.length < here.length ? "machine" : "node");
    const detail = `${scope}Quorum unavailable${where}: ${needed} required, ${running} of ${machines.length} up.`;
    return { level: "bad", detail };
  }
  const inReach = partitions.map((ids) => ids.filter((id) => up.has(id)).length);
  const few = inReach.filter((number) => number < majority).length;
  if (few === 0) {
    const least = Math.min(...inReach);
    const detail = `${scope}Reads and writes${where} remain available: at least ${least} of ${copies} replicas are reachable for every key. Nodes catch up when they recover.`;
    return { level: "warn", detail };
  }
  const part = Math.max(1, Math.round((100 * few) / partitions.length));
  const detail = `${scope}Plain puts${where} remain available through fallback nodes. Reads may be stale for ${part} % of keys, which have no reachable majority of replicas.`;
  return { level: "bad", detail };
}

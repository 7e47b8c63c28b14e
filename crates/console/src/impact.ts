// What the state of the nodes means for requests with the default settings.

import type { Layout, NodeOverview, Overview } from "./api";
import { byMachine } from "./machines";
import { count, list } from "./words";

export interface Impact {
  level: "ok" | "warn" | "bad";
  headline: string;
  detail: string;
}

export function impactOf(overview: Overview, layout: Layout | undefined): Impact {
  const cutOff = overview.regions.filter((region) => region.state === "unreachable").map((region) => region.name);
  if (cutOff.length > 0) {
    const [regions, it] = cutOff.length === 1 ? ["Region", "It"] : ["Regions", "They"];
    return {
      level: "bad",
      headline: `${regions} ${list(cutOff)} cannot be reached`,
      detail: `${it} may still answer clients there. Both sides get each other's writes when the link is back.`,
    };
  }
  const notUp = overview.nodes.filter((node) => node.state !== "up");
  const down = notUp.filter(isDown);
  // A node that cannot reach a majority is not ready. Report only the nodes that are down, because
  // they are the cause.
  const missing = down.length > 0 ? down : notUp;
  const regions = overview.regions.length > 1;
  if (missing.length === 0) {
    const copies = layout ? copiesOf(layout) : 0;
    const each = regions ? " in each region" : "";
    return {
      level: "ok",
      headline: `${overview.nodes.length === 1 ? "The node is" : `All ${overview.nodes.length} nodes are`} up`,
      detail: copies ? `Each key has ${count(copies, "copy", "copies")}${each}.` : "",
    };
  }
  const names = machinesOf(missing, overview.nodes);
  const state = down.length > 0 ? "down" : "not ready";
  const headline = `${list(names)} ${names.length === 1 ? "is" : "are"} ${state}`;
  if (!layout) return { level: "warn", headline, detail: "" };
  const lines = Object.keys(layout.replica_lists).map((region) => regionImpact(overview, layout, region));
  const worst = lines.find((line) => line.level === "bad") ?? lines.find((line) => line.detail);
  return { level: worst?.level ?? "warn", headline, detail: worst?.detail ?? "" };
}

const isDown = (node: NodeOverview) => node.state === "down" || node.state === "cut_off";

/** The names of these nodes. If all nodes of a machine are among them, it is named instead. */
function machinesOf(nodes: NodeOverview[], all: NodeOverview[]): string[] {
  return byMachine(all).flatMap((machine) => {
    const among = machine.nodes.filter((node) => nodes.includes(node));
    return among.length === machine.nodes.length ? machine.name : among.map((node) => node.name);
  });
}

function copiesOf(layout: Layout): number {
  const first = Object.values(layout.replica_lists)[0]?.[0];
  return first?.length ?? layout.replicas;
}

function regionImpact(overview: Overview, layout: Layout, region: string): Omit<Impact, "headline"> {
  const here = overview.nodes.filter((node) => node.region === region);
  const up = new Set(here.filter((node) => !isDown(node)).map((node) => node.id));
  if (up.size === here.length) return { level: "warn", detail: "" };
  const where = overview.regions.length > 1 ? ` in ${region}` : "";
  const partitions = layout.replica_lists[region] ?? [];
  const copies = partitions[0]?.length ?? 0;
  const majority = Math.floor(copies / 2) + 1;
  // A quorum needs different machines.
  const machines = byMachine(here);
  const running = machines.filter(({ nodes }) => !nodes.every(isDown)).length;
  if (running < majority) {
    const needed = count(majority, machines.length < here.length ? "machine" : "node");
    const detail = `Requests${where} are refused: they need ${needed}, and ${running} of ${machines.length} ${running === 1 ? "is" : "are"} up.`;
    return { level: "bad", detail };
  }
  const inReach = partitions.map((ids) => ids.filter((id) => up.has(id)).length);
  const few = inReach.filter((number) => number < majority).length;
  if (few === 0) {
    const least = Math.min(...inReach);
    const detail = `Reads and writes${where} go on: each key still has at least ${least} of its ${copies} copies within reach. A node that comes back gets what it missed.`;
    return { level: "warn", detail };
  }
  const part = Math.max(1, Math.round((100 * few) / partitions.length));
  const detail = `Writes${where} go on, because other nodes accept them. But most copies of ${part} % of the keys are unreachable, so reads of these keys may miss earlier writes.`;
  return { level: "bad", detail };
}

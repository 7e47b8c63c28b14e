// The ring: all partitions clockwise, in the colours of the machines that have their first copies.

import { useMemo } from "preact/hooks";
import type { Layout, NodeOverview } from "./api";
import { byMachine } from "./machines";
import { count } from "./words";

const SIZE = 400;
const OUTER = 196;
const INNER = 92;

/** A segment of a track, with angles in turns. */
function segment(inner: number, outer: number, from: number, to: number): string {
  const point = (radius: number, turn: number) => {
    const angle = (turn - 0.25) * 2 * Math.PI;
    const at = (coordinate: number) => (SIZE / 2 + radius * coordinate).toFixed(2);
    return `${at(Math.cos(angle))} ${at(Math.sin(angle))}`;
  };
  // A full circle needs two arcs, because an arc must not end where it begins.
  if (to - from > 0.999) {
    return `${segment(inner, outer, from, from + 0.5)}${segment(inner, outer, from + 0.5, from + 0.998)}`;
  }
  const large = to - from > 0.5 ? 1 : 0;
  return (
    `M${point(outer, from)}A${outer} ${outer} 0 ${large} 1 ${point(outer, to)}` +
    `L${point(inner, to)}A${inner} ${inner} 0 ${large} 0 ${point(inner, from)}Z`
  );
}

/**
 * Where the partitions of each node are, as paths. Each region is a band, the first one outside.
 * `first` shows the partitions where the node is the first replica, and `all` the partitions where it is any
 * replica.
 */
function pathsOf(layout: Layout): Map<string, { first: string; all: string }> {
  const paths = new Map<string, { first: string; all: string }>();
  const regions = Object.values(layout.replica_lists);
  const width = (OUTER - INNER) / regions.length;
  regions.forEach((partitions, region) => {
    const outer = OUTER - region * width;
    const inner = outer - width + (region < regions.length - 1 ? 5 : 0);
    const at = (partition: number) => partition / partitions.length;
    for (const id of new Set(partitions.flat())) {
      const segments = (holds: (ids: string[]) => boolean) => {
        let path = "";
        for (let from = 0; from < partitions.length; from++) {
          let to = from;
          while (to < partitions.length && holds(partitions[to] ?? [])) to++;
          if (to > from) path += segment(inner, outer, at(from), at(to));
          from = to;
        }
        return path;
      };
      paths.set(id, {
        first: segments((ids) => ids[0] === id),
        all: segments((ids) => ids.includes(id)),
      });
    }
  });
  return paths;
}

interface RingProps {
  layout: Layout;
  nodes: NodeOverview[];
  /** The machine whose partitions stand out. */
  focus?: string | undefined;
  onFocus?: (name: string | undefined) => void;
  /** The partition to point at. */
  partition?: number | undefined;
}

export function Ring({ layout, nodes, focus, onFocus, partition }: RingProps) {
  const paths = useMemo(() => pathsOf(layout), [layout]);
  const label = `Hash ring: ${count(layout.partitions, "partition")}.`;
  const turn = ((partition ?? 0) + 0.5) / layout.partitions;
  return (
    <svg class="ring" viewBox={`0 0 ${SIZE} ${SIZE}`} role="img" aria-label={label}>
      {byMachine(nodes).flatMap(({ name, hue, nodes }) =>
        nodes.map((node) => (
          <path
            key={node.id}
            d={paths.get(node.id)?.[focus === name ? "all" : "first"] ?? ""}
            class={`${node.state === "up" ? "" : "is-missing"} ${focus && focus !== name ? "is-faint" : ""}`}
            style={{ "--hue": hue }}
            onMouseEnter={() => onFocus?.(name)}
            onMouseLeave={() => onFocus?.(undefined)}
          >
            <title>{node.name}</title>
          </path>
        )),
      )}
      {partition !== undefined && (
        <path class="pointer" d={segment(INNER - 14, OUTER + 3, turn - 0.004, turn + 0.004)} />
      )}
      <text x={SIZE / 2} y={SIZE / 2 - 4} class="ring-number">
        {partition ?? layout.partitions}
      </text>
      <text x={SIZE / 2} y={SIZE / 2 + 20} class="ring-word">
        {partition === undefined ? "partitions" : "partition"}
      </text>
    </svg>
  );
}

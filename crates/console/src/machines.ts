// Groups nodes by machine, so that pages stay short in a large cluster.

export interface Machine<Node> {
  /** A machine with only one node is shown as this node. */
  name: string;
  hue: number;
  nodes: [Node, ...Node[]];
}

/** A machine's colour, as an angle on the colour wheel. Red is left out, because it means trouble. */
function hueOf(index: number): number {
  return 45 + ((index * 0.618034) % 1) * 285;
}

/** The machines of these nodes, in the order of their first nodes. */
export function byMachine<Node extends { name: string; machine: string }>(nodes: Node[]): Machine<Node>[] {
  const machines = new Map<string, Machine<Node>>();
  for (const node of nodes) {
    const known = machines.get(node.machine);
    if (known) {
      known.name = node.machine;
      known.nodes.push(node);
    } else {
      machines.set(node.machine, { name: node.name, hue: hueOf(machines.size), nodes: [node] });
    }
  }
  return [...machines.values()];
}

export function sum<Item>(items: Item[], of: (item: Item) => number | null | undefined): number {
  return items.reduce((total, item) => total + (of(item) ?? 0), 0);
}

// What the nodes do for their clients, and which requests were slow.

import { useRef } from "preact/hooks";
import { type NodeOverview, type Overview, type Traffic as Reported, isUnreachable, now, stateText } from "./api";
import { byMachine, sum } from "./machines";
import { list, millis, span } from "./words";

const HOUR = 3_600_000;
const MINUTE = 60_000;
/** The time between two points, in milliseconds. Each one is the mean of this time. */
const STEP = 10_000;

interface Point {
  /** In milliseconds since 1970. */
  at: number;
  perSecond: number;
  p99: number;
}

/** The traffic of each machine in the last hour. */
export type History = Map<string, Point[]>;

/** The traffic of several nodes. Percentiles cannot be added, so the latency is that of the slowest node. */
function combine(nodes: NodeOverview[]): Reported | undefined {
  const all = nodes.flatMap((node) => node.traffic ?? []);
  if (all.length < 2) return all[0];
  const most = (of: (traffic: Reported) => number | undefined) => Math.max(...all.map((one) => of(one) ?? 0));
  const perSecond = (name: "reads" | "writes" | "failed") => sum(all, (one) => one[name] / Math.max(1, one.seconds));
  const length = most((one) => one.requests_by_minute.length);
  const fromEnd = Array.from({ length }, (_, index) => index - length);
  return {
    seconds: 1,
    reads: perSecond("reads"),
    writes: perSecond("writes"),
    failed: perSecond("failed"),
    p50_us: most((one) => one.p50_us),
    p99_us: most((one) => one.p99_us),
    requests_by_minute: fromEnd.map((minute) => sum(all, (one) => one.requests_by_minute.at(minute))),
    p99_us_by_minute: fromEnd.map((minute) => most((one) => one.p99_us_by_minute.at(minute))),
    slow: all.flatMap((one) => one.slow),
  };
}

const unitOf = ({ nodes }: Overview) => (byMachine(nodes).length < nodes.length ? "Machine" : "Node");

/** Adds what a machine reports. It remembers the last hour by minute, which fills what the page has not seen. */
function add(points: Point[], { seconds, reads, writes, p99_us, ...traffic }: Reported, uptime: number) {
  const time = now();
  const minutes = traffic.requests_by_minute.map((requests, index, all) => ({
    at: time - (uptime % 60) * 1000 - (all.length - index - 0.5) * MINUTE,
    perSecond: requests / 60,
    p99: (traffic.p99_us_by_minute[index] ?? 0) / 1000,
  }));
  const last = points.at(-1)?.at ?? 0;
  points.push(...minutes.filter((point) => point.at > last + MINUTE));
  // Between two steps, only the last point changes.
  if (points.length > 1 && time - points.at(-2)!.at < STEP) points.pop();
  points.push({ at: time, perSecond: (reads + writes) / Math.max(1, seconds), p99: p99_us / 1000 });
  while (time - (points[0]?.at ?? time) > HOUR) points.shift();
}

export function useHistory(overview: Overview | undefined): History {
  const history = useRef<History>(new Map());
  const seen = useRef<Overview>(undefined);
  // Add each response once, before the page is drawn.
  if (overview && seen.current !== overview) {
    for (const { name, nodes } of byMachine(overview.nodes)) {
      const traffic = combine(nodes);
      const points = history.current.get(name) ?? [];
      if (traffic) add(points, traffic, nodes[0].uptime_s ?? 0);
      history.current.set(name, points);
    }
    seen.current = overview;
  }
  return history.current;
}

const rate = (number: number) =>
  number > 0 && number < 10 ? number.toFixed(1) : Math.round(number).toLocaleString("en");

export function Traffic({ overview, history }: { overview: Overview; history: History }) {
  const machines = byMachine(overview.nodes).map((machine) => ({ ...machine, traffic: combine(machine.nodes) }));
  const perSecond = (of: (traffic: Reported) => number, { traffic }: { traffic?: Reported | undefined }) =>
    traffic ? of(traffic) / Math.max(1, traffic.seconds) : 0;
  const requests = (traffic: Reported) => traffic.reads + traffic.writes;
  const failed = (traffic: Reported) => traffic.failed;
  const total = (of: (traffic: Reported) => number) => sum(machines, (machine) => perSecond(of, machine));
  const slow = overview.nodes
    .flatMap((node) => (node.traffic?.slow ?? []).map((request) => ({ ...request, node: node.name })))
    .sort((one, other) => other.ended_s - one.ended_s);
  const lines = (of: (point: Point) => number) =>
    machines.map(({ name, hue }) => ({
      name,
      hue,
      points: (history.get(name) ?? []).map((point) => ({ at: point.at, value: of(point) })),
    }));
  return (
    <>
      <section class="card" aria-labelledby="traffic">
        <h1 id="traffic">
          {rate(total(requests))} requests per second, {rate(total(failed))} failed
        </h1>
        <div class="charts">
          <Chart title="Requests per second" lines={lines((point) => point.perSecond)} unit={rate} />
          <Chart title="p99 latency" lines={lines((point) => point.p99)} unit={millis} />
        </div>
        <div class="scroll" tabIndex={0} role="region" aria-label="Traffic per node">
          <table>
            <thead>
              <tr>
                <th scope="col">{unitOf(overview)}</th>
                <th scope="col">Requests / s</th>
                <th scope="col">Failed / s</th>
                <th scope="col">Median</th>
                <th scope="col">p99</th>
              </tr>
            </thead>
            <tbody>
              {machines.map(({ name, nodes, hue, traffic }) => (
                <tr key={name} class={nodes.every((node) => node.state === "up") ? "" : "is-missing"}>
                  <th scope="row">
                    <span class="swatch" style={{ "--hue": hue }} /> {name}
                  </th>
                  <td>{traffic ? rate(perSecond(requests, { traffic })) : stateOf(overview, nodes[0])}</td>
                  <td>{traffic && rate(perSecond(failed, { traffic }))}</td>
                  <td>{traffic && requests(traffic) > 0 ? millis(traffic.p50_us / 1000) : ""}</td>
                  <td>{traffic && requests(traffic) > 0 ? millis(traffic.p99_us / 1000) : ""}</td>
                </tr>
              ))}
            </tbody>
          </table>
        </div>
      </section>
      <RedisClients overview={overview} />
      <section class="card" aria-labelledby="slow">
        <h2 id="slow">Slow requests</h2>
        {slow.length === 0 ? (
          <p class="muted">
            No request exceeded <code>slow_request_threshold</code> (500 ms by default).
          </p>
        ) : (
          <ul class="warnings">
            {slow.map((request, at) => (
              <li key={at}>
                <strong>{millis(request.took_us / 1000)}</strong> for a {request.operation} in {request.bucket} on{" "}
                {request.node}, {span(Math.max(0, now() / 1000 - request.ended_s))} ago: {request.reason}.
              </li>
            ))}
          </ul>
        )}
      </section>
    </>
  );
}

/** What the outcomes of rejected commands mean. */
const REASONS: Record<string, string> = {
  unsupported: "unsupported command",
  denied: "permission denied",
  over_limit: "size, memory or disk limit exceeded",
  unavailable: "quorum unavailable",
};

/** The ports for Redis clients, and the commands that they have rejected. */
function RedisClients({ overview }: { overview: Overview }) {
  const machines = byMachine(overview.nodes)
    .map((machine) => ({
      ...machine,
      ports: machine.nodes.flatMap(({ name, traffic }) =>
        traffic?.redis ? [{ ...traffic.redis, name, seconds: Math.max(1, traffic.seconds) }] : [],
      ),
    }))
    .filter(({ ports }) => ports.length > 0);
  if (machines.length === 0) return null;
  const rejections = machines
    .flatMap(({ ports }) => ports)
    .flatMap((port) => port.rejections.map((rejection) => ({ ...rejection, node: port.name })))
    .sort((one, other) => other.count - one.count);
  return (
    <section class="card" aria-labelledby="redis">
      <h2 id="redis">Redis clients</h2>
      <div class="scroll" tabIndex={0} role="region" aria-label="Redis clients per node">
        <table>
          <thead>
            <tr>
              <th scope="col">{unitOf(overview)}</th>
              <th scope="col">Connections</th>
              <th scope="col">Commands / s</th>
              <th scope="col">Rejected / s</th>
            </tr>
          </thead>
          <tbody>
            {machines.map(({ name, hue, ports }) => (
              <tr key={name}>
                <th scope="row">
                  <span class="swatch" style={{ "--hue": hue }} /> {name}
                </th>
                <td>{sum(ports, (port) => port.connections).toLocaleString("en")}</td>
                <td>{rate(sum(ports, (port) => port.commands / port.seconds))}</td>
                <td>{rate(sum(ports, (port) => port.rejected / port.seconds))}</td>
              </tr>
            ))}
          </tbody>
        </table>
      </div>
      {rejections.length === 0 ? (
        <p class="muted">No commands rejected in the last hour.</p>
      ) : (
        <ul class="warnings">
          {rejections.map(({ node, command, outcome, count, ago_s }) => (
            <li key={`${node} ${command} ${outcome}`}>
              {node} rejected {count.toLocaleString("en")} <strong>{command.toUpperCase()}</strong>, most recently{" "}
              {span(ago_s)} ago: {REASONS[outcome] ?? outcome}.
            </li>
          ))}
        </ul>
      )}
    </section>
  );
}

const stateOf = (overview: Overview, node: NodeOverview) =>
  isUnreachable(overview, node.region) ? "unreachable" : stateText(node);

interface Line {
  name: string;
  hue: number;
  points: { at: number; value: number }[];
}

const WIDTH = 600;
const HEIGHT = 160;

/** The least number of the form 1, 2 or 5 times a power of ten that is not below `most`. */
function endOfScale(most: number): number {
  const power = 10 ** Math.floor(Math.log10(Math.max(most, 0.1)));
  return [1, 2, 5, 10].map((step) => step * power).find((end) => end >= most) ?? most;
}

function Chart({ title, lines, unit }: { title: string; lines: Line[]; unit: (number: number) => string }) {
  const points = lines.flatMap((line) => line.points);
  const most = Math.max(0, ...points.map((point) => point.value));
  const end = endOfScale(most);
  const time = now();
  const length = Math.max(MINUTE, time - Math.min(time, ...points.map((point) => point.at)));
  const path = (line: Line) =>
    line.points
      .map(({ at, value }, index) => {
        // A node that did not respond for a while has a gap in its line.
        const isNext = index > 0 && at - (line.points[index - 1]?.at ?? 0) < 1.5 * MINUTE;
        const [x, y] = [WIDTH * (1 - (time - at) / length), HEIGHT * (1 - value / end)];
        return `${isNext ? "L" : "M"}${x.toFixed(1)} ${y.toFixed(1)}`;
      })
      .join("");
  const busiest = lines.filter((line) => most > 0 && line.points.some((point) => point.value === most));
  const by = busiest.length ? `, on ${list(busiest.map((line) => line.name))}` : "";
  return (
    <figure>
      <figcaption>{title}</figcaption>
      <div class="scale" aria-hidden="true">
        {[end, end / 2, 0].map((number) => (
          <span key={number}>{number && unit(number)}</span>
        ))}
      </div>
      <svg
        viewBox={`0 0 ${WIDTH} ${HEIGHT}`}
        preserveAspectRatio="none"
        role="img"
        aria-label={`${title} in the last ${span(length / 1000)}: up to ${unit(most)}${by}.`}
      >
        <path class="grid" d={`M0 0H${WIDTH}M0 ${HEIGHT / 2}H${WIDTH}`} />
        {lines.map((line) => (
          <path key={line.name} d={path(line)} style={{ "--hue": line.hue }} />
        ))}
      </svg>
      <div class="time" aria-hidden="true">
        <span>{span(length / 1000)} ago</span>
        <span>now</span>
      </div>
    </figure>
  );
}

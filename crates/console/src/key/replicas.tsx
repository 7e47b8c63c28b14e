// What each replica has of the open key.

import type { ComponentChildren } from "preact";
import { useState } from "preact/hooks";
import { LoadError } from "../errors";
import { useLoaded } from "../polling";
import { askAll } from "../store";
import { millis } from "../words";

interface ReplicasProps {
  bucket: string;
  name: string;
  /** The number of writes from this page. */
  writes: number;
  /** Draws a partition. */
  children: (partition: number) => ComponentChildren;
}

/** Queries all replicas after the user's own writes, but not after the many of other clients. */
export function Replicas({ bucket, name, writes, children }: ReplicasProps) {
  const [refreshes, setRefreshes] = useState(0);
  const { data: explained, error } = useLoaded(() => askAll(bucket, name), [writes, refreshes]);
  if (!explained) return <LoadError error={error} />;
  const responses = explained.replicas.map((replica) =>
    replica.steps.findLast((step) => step.kind !== "read_sent"),
  );
  const versionOf = (response: (typeof responses)[number]) =>
    response?.kind === "record" ? response.dots.join() : undefined;
  const first = responses.map(versionOf).find((dots) => dots);
  const holds = (at: number) => {
    const [replica, response] = [explained.replicas[at], responses[at]];
    if (response?.kind === "read_repair") return "stale; fixed by read repair";
    if (versionOf(response) === "") return "not found";
    if (versionOf(response) && versionOf(response) !== first) return "different version";
    if (response?.kind === "record" || response?.kind === "digest") return "in sync";
    return replica?.up ? (response?.description ?? "not queried") : "down";
  };
  return (
    <section class="where" aria-labelledby="where">
      <header>
        <h3 id="where">Replicas</h3>
        <button type="button" onClick={() => setRefreshes(refreshes + 1)}>
          Refresh
        </button>
      </header>
      <LoadError error={error} />
      {children(explained.partition)}
      <table>
        <caption>
          {explained.coordinator} queried the replicas in {millis(explained.elapsed_us / 1000)}.
        </caption>
        <thead>
          <tr>
            <th scope="col">Node</th>
            <th scope="col">Region</th>
            <th scope="col">Status</th>
            <th scope="col">Latency</th>
          </tr>
        </thead>
        <tbody>
          {explained.replicas.map((replica, at) => (
            <tr key={replica.node} class={replica.up ? "" : "is-missing"}>
              <th scope="row">{replica.node}</th>
              <td>{replica.region}</td>
              <td>{holds(at)}</td>
              <td>
                {replica.steps.length > 1 ? millis((replica.steps.at(-1)?.at_us ?? 0) / 1000) : ""}
              </td>
            </tr>
          ))}
        </tbody>
      </table>
    </section>
  );
}

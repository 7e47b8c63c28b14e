// How far the regions lag behind each other.

import { type Overview, type RegionLink, isUnreachable } from "./api";
import { millis, span } from "./words";

export function Regions({ overview }: { overview: Overview }) {
  const names = overview.regions.map((region) => region.name);
  const links = new Map(overview.links.map((link) => [`${link.from} ${link.to}`, link]));
  return (
    <section class="card" aria-labelledby="regions">
      <h1 id="regions">Regions</h1>
      {names.length < 2 ? (
        <p>
          This cluster has one region. In a multi-region cluster, each region has its own replicas and serves requests
          during a network partition. Try it: <code>quorate dev --nodes 9 --regions eu,us,ap --latency</code>
        </p>
      ) : (
        <div class="scroll" tabIndex={0} role="region" aria-label="Replication lag by region">
          <table class="matrix">
            <caption>Replication lag and round-trip time between regions.</caption>
            <thead>
              <tr>
                <th scope="col">From</th>
                {names.map((name) => (
                  <th scope="col" key={name}>
                    to {name}
                  </th>
                ))}
              </tr>
            </thead>
            <tbody>
              {names.map((from) => (
                <tr key={from}>
                  <th scope="row">{from}</th>
                  {names.map((to) => (
                    <Cell
                      key={to}
                      link={links.get(`${from} ${to}`)}
                      isSame={from === to}
                      // An unreachable region reports no lag.
                      isCut={isUnreachable(overview, from) || isUnreachable(overview, to)}
                    />
                  ))}
                </tr>
              ))}
            </tbody>
          </table>
        </div>
      )}
    </section>
  );
}

function Cell({ link, isSame, isCut }: { link: RegionLink | undefined; isSame: boolean; isCut: boolean }) {
  if (isSame) return <td class="muted">–</td>;
  if (isCut || link?.unreachable_s != null) {
    return (
      <td class="is-bad">
        <strong>unreachable</strong>
        <small>{link?.unreachable_s != null && `for ${span(link.unreachable_s)}; `}replication paused</small>
      </td>
    );
  }
  if (!link) return <td class="muted">unknown</td>;
  // Without an interruption, writes arrive within seconds.
  if (link.lag_ms > 10_000) {
    return (
      <td class="is-warn">
        <strong>catching up</strong>
        <small>up to {millis(link.lag_ms)} behind</small>
      </td>
    );
  }
  return (
    <td class="is-ok">
      <strong>{millis(link.lag_ms)}</strong>
      {link.round_trip_us > 0 && <small>round trip {millis(link.round_trip_us / 1000)}</small>}
    </td>
  );
}

//! Simulated latency between the regions of a cluster in one process.

use std::collections::BTreeSet;
use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use quorate_ring::Layout;
use quorate_shaper::{Link, Network, Node, typical_delay};
use quorate_transport::BindError;

use crate::dev::DevError;

/// The maximum one-way delay. Node timeouts allow round trips of up to 400 ms.
const DELAY_MAX: Duration = Duration::from_millis(200);

/// The one-way delay between two regions.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RegionLatency {
    /// The names of the two regions.
    pub between: [String; 2],
    /// The delay.
    pub delay: Duration,
}

/// Returns the latency of every pair of regions: the one in `given`, or else a typical one.
pub(crate) fn latencies_for_all_pairs(
    regions: &[String],
    given: &[RegionLatency],
) -> Result<Vec<RegionLatency>, DevError> {
    let regions: BTreeSet<&String> = regions.iter().collect();
    let reject = |reason: String| Err(DevError::Options(reason));
    if regions.len() < 2 {
        return reject(
            "latency simulation requires multiple regions; try --regions eu,us,ap".into(),
        );
    }
    for RegionLatency { between, delay } in given {
        let [one, other] = between;
        if let Some(unknown) = between.iter().find(|name| !regions.contains(name)) {
            let names: Vec<&str> = regions.iter().map(|name| name.as_str()).collect();
            return reject(format!(
                "invalid latency: unknown region \"{unknown}\" (regions: {})",
                names.join(", ")
            ));
        }
        if one == other {
            return reject(format!(
                "invalid latency: source and destination are both \"{one}\""
            ));
        }
        if *delay > DELAY_MAX {
            return reject(format!(
                "latency too high: {delay:?} between {one} and {other} (limit {DELAY_MAX:?} one \
                 way)"
            ));
        }
    }
    let mut all = Vec::new();
    for (index, one) in regions.iter().enumerate() {
        for other in regions.iter().skip(index + 1) {
            // If a pair is given twice, the last latency wins, as with other repeated options.
            let delay = given
                .iter()
                .rev()
                .find(|latency| latency.between.contains(one) && latency.between.contains(other))
                .map(|latency| latency.delay);
            all.push(RegionLatency {
                between: [(*one).clone(), (*other).clone()],
                delay: delay.unwrap_or_else(|| typical_delay(one, other)),
            });
        }
    }
    Ok(all)
}

/// Starts the simulated links of a cluster whose nodes will listen on these ports of 127.0.0.1.
pub(crate) fn simulate(
    distances: &[RegionLatency],
    layout: &Layout,
    ports: &[u16],
) -> Result<Network, DevError> {
    let mut nodes = Vec::new();
    for (spec, port) in layout.nodes().iter().zip(ports) {
        let public_address = spec.quic.parse().map_err(|error| {
            DevError::Options(format!(
                "{}: invalid address {}: {error}",
                spec.name, spec.quic
            ))
        })?;
        // Check the port here, because the shaper will listen on it and could not name the node in
        // its error.
        if let Err(error) = UdpSocket::bind(public_address)
            && error.kind() == io::ErrorKind::AddrInUse
        {
            return Err(DevError::Start {
                node: spec.name.clone(),
                source: BindError::InUse(public_address).into(),
            });
        }
        nodes.push(Node {
            region: spec.region.clone(),
            public_address,
            listen_address: SocketAddr::from(([127, 0, 0, 1], *port)),
        });
    }
    let network = Network::start(&nodes, 0).map_err(|error| {
        DevError::Options(format!("failed to start latency simulation: {error}"))
    })?;
    for RegionLatency { between, delay } in distances {
        let link = Link {
            delay: *delay,
            ..Link::default()
        };
        network.set_regions(&between[0], &between[1], link);
    }
    Ok(network)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn distance(one: &str, other: &str, ms: u64) -> RegionLatency {
        RegionLatency {
            between: [one.into(), other.into()],
            delay: Duration::from_millis(ms),
        }
    }

    #[test]
    fn unlisted_pairs_get_a_typical_latency() {
        let regions = ["eu", "us", "ap"].map(str::to_owned);
        let all = latencies_for_all_pairs(&regions, &[distance("us", "eu", 7)]).unwrap();
        let expected = [("ap", "eu", 110), ("ap", "us", 75), ("eu", "us", 7)];
        assert_eq!(
            all,
            expected.map(|(one, other, ms)| distance(one, other, ms))
        );
    }

    #[test]
    fn invalid_latencies_are_rejected_with_a_hint() {
        let regions = ["eu", "us"].map(str::to_owned);
        for (regions, given, words) in [
            (&regions[..1], None, "--regions"),
            (&regions, Some(distance("eu", "uk", 5)), "regions: eu, us"),
            (
                &regions,
                Some(distance("eu", "eu", 5)),
                "source and destination are both",
            ),
            (&regions, Some(distance("eu", "us", 900)), "200ms"),
        ] {
            let given: Vec<RegionLatency> = given.into_iter().collect();
            let error = latencies_for_all_pairs(regions, &given)
                .unwrap_err()
                .to_string();
            assert!(error.contains(words), "{error}");
        }
    }
}

//! The local region of a client whose configuration names none.

use quorate_ring::{Layout, NodeId};

use crate::config::{ClientConfig, ConfigError};

/// How a client finds its local region if none is configured.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum DefaultLocalRegion {
    /// The region with the shortest round trip.
    Nearest,
    /// The region of the first listed endpoint, even if another endpoint responds first.
    /// Consecutive commands then use the same region, and see each other's writes.
    FirstEndpoint,
}

impl DefaultLocalRegion {
    /// The local region, or `None` for the nearest one. `reached` is the node that has responded.
    ///
    /// # Errors
    /// If the configured region does not exist, because a misspelt name would go unnoticed. If
    /// failover is off and the endpoints leave a choice, because two clients could choose
    /// different regions.
    pub(crate) fn resolve(
        self,
        config: &ClientConfig,
        layout: &Layout,
        reached: NodeId,
    ) -> Result<Option<String>, ConfigError> {
        let regions = Vec::from_iter(layout.regions().map(str::to_owned));
        if let Some(region) = config.region.clone() {
            if regions.contains(&region) {
                return Ok(Some(region));
            }
            return Err(ConfigError::UnknownRegion { region, regions });
        }
        let region_of = |endpoint: &String| {
            let node = layout.nodes().iter().find(|node| node.quic == *endpoint);
            node.map(|node| &node.region)
        };
        let first = config.endpoints.first().and_then(region_of);
        if !config.region_failover {
            let is_in_first = |endpoint| first.is_some() && region_of(endpoint) == first;
            let has_choice = regions.len() > 1 && config.endpoints.len() > 1;
            if has_choice && !config.endpoints.iter().all(is_in_first) {
                return Err(ConfigError::NoRegion { regions });
            }
        } else if self == DefaultLocalRegion::Nearest {
            return Ok(None);
        }
        // The layout may have another address for the endpoint.
        let reached = layout.node(reached).map(|node| &node.region);
        Ok(first.or(reached).cloned())
    }
}

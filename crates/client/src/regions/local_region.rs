//! Selects a client's local region, including the default when none is configured.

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
    /// Returns the local region, or `None` to use the nearest. `reached` is the node that
    /// responded.
    ///
    /// # Errors
    /// Fails if the configured region does not exist, so that typos are noticed. Also fails if
    /// failover is disabled and the endpoints may span regions, because two clients could then
    /// choose different ones.
    pub(crate) fn resolve(
        self,
        config: &ClientConfig,
        layout: &Layout,
        reached: NodeId,
    ) -> Result<Option<String>, ConfigError> {
        let regions: Vec<_> = layout.regions().map(str::to_owned).collect();
        if let Some(region) = config.region.clone() {
            if regions.contains(&region) {
                return Ok(Some(region));
            }
            return Err(ConfigError::UnknownRegion { region, regions });
        }
        let region_of = |endpoint: &String| {
            layout
                .nodes()
                .iter()
                .find(|node| node.quic == *endpoint)
                .map(|node| &node.region)
        };
        let first = config.endpoints.first().and_then(region_of);
        if !config.region_failover {
            let is_single_region = first.is_some()
                && config
                    .endpoints
                    .iter()
                    .all(|endpoint| region_of(endpoint) == first);
            let has_choice = regions.len() > 1 && config.endpoints.len() > 1;
            if has_choice && !is_single_region {
                return Err(ConfigError::NoRegion { regions });
            }
        } else if self == DefaultLocalRegion::Nearest {
            return Ok(None);
        }
        // Fall back to the responding node's region if the layout does not list the first
        // endpoint's address.
        let reached = layout.node(reached).map(|node| &node.region);
        Ok(first.or(reached).cloned())
    }
}

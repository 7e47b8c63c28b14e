//! Cluster discovery for commands.

use std::path::PathBuf;

use quorate_client::internal::local;
use quorate_client::{Client, ClientConfig};

use crate::failure::Failure;
use crate::options::ClusterArgs;

impl ClusterArgs {
    /// Returns the path of client.toml from the arguments or the environment, falling back to that
    /// of a running `quorate dev`.
    pub(crate) fn file(&self) -> Result<PathBuf, Failure> {
        let file = self.config.clone().or_else(local::client_config);
        file.ok_or_else(|| Failure::Usage(self.no_cluster_message()))
    }

    /// Loads client.toml, and applies the arguments that override it.
    pub(crate) fn load(&self) -> Result<ClientConfig, Failure> {
        let config = ClientConfig::load(self.file()?).map_err(Failure::new)?;
        Ok(config.with(self.endpoints.clone(), self.client_region.clone()))
    }

    /// Finds the cluster and connects to it.
    pub(crate) async fn connect(&self) -> Result<Client, Failure> {
        let client = Client::connect_for_command(self.load()?).await;
        client.map_err(Failure::new)
    }

    fn no_cluster_message(&self) -> String {
        let problem = if self.endpoints.is_empty() {
            "no cluster configured and no `quorate dev` cluster running"
        } else {
            "no client certificates configured for the endpoint"
        };
        format!(
            "{problem}; set --config or QUORATE_CONFIG to the path of client.toml, or start \
             `quorate dev`"
        )
    }
}

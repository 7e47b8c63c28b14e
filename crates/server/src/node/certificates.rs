//! Starts the tasks that reload and renew certificates.

use quorate_trust::{CertificateHandle, CertificateManager, CertificatePaths};
use tokio::task::JoinSet;

use super::environment::Environment;
use super::peers::tasks::PeerChannels;

/// Spawns the manager of this node's certificate. A node with the CA also renews the others.
pub(super) fn spawn(
    env: &Environment<'_>,
    tasks: &mut JoinSet<()>,
    peers: &PeerChannels,
) -> CertificateHandle {
    let config = env.config;
    let own = &env.checked.own;
    let files = CertificatePaths {
        ca: config.ca.clone(),
        certificate: config.certificate.clone(),
        key: config.key.clone(),
    };
    let (manager, handle) = CertificateManager::new(
        own.name.clone(),
        own.id,
        files,
        &env.checked.credentials,
        env.endpoint.clone(),
        config.ca_dir.clone(),
    );
    tasks.spawn(manager.run());
    if let Some(ca_dir) = &config.ca_dir {
        let renewal = quorate_trust::renew_all(
            own.name.clone(),
            ca_dir.clone(),
            env.endpoint.clone(),
            peers.layout_members.subscribe(),
        );
        let dialback = peers.dialback.clone();
        tasks.spawn(async move {
            // A copy of a CA node must not replace the certificates of the original nodes.
            dialback.wait_for_confirmation().await;
            renewal.await;
        });
    }
    handle
}

//! Warnings about the expiry of node certificates and of their CA.

use quorate_protocol::CertificateValidity;

use crate::nodes::{NodeOverview, ReportedStatus};
use crate::warning::{Warning, WarningCode};

/// Warns if a node certificate is due for renewal. [`ca_expiry_warning`] covers certificates that
/// expire with their CA, because a renewal would not extend them.
pub(super) fn renewal_warning(name: &str, reported: &ReportedStatus) -> Option<Warning> {
    let certificate = &reported.certificate;
    if !certificate.is_due(reported.clock_s) || certificate.is_capped_by_ca() {
        return None;
    }
    Some(Warning::for_node(
        WarningCode::CertificateExpiring,
        name,
        format!(
            "Certificate expiring on {name}: connections will fail after {}. Run `quorate \
             certificates renew` on the machine with the CA key.",
            certificate.format_expiry()
        ),
    ))
}

/// Reports an expiring CA once for the cluster. During a rotation, the warning lists only the nodes
/// whose certificates are still from the old CA.
pub(super) fn ca_expiry_warning(nodes: &[NodeOverview]) -> Option<Warning> {
    let mut names = Vec::new();
    let mut certificates: Vec<&CertificateValidity> = Vec::new();
    for node in nodes {
        if let Some(reported) = &node.reported
            && reported.certificate.is_ca_expiring(reported.clock_s)
        {
            names.push(node.name.as_str());
            certificates.push(&reported.certificate);
        }
    }
    let earliest = certificates
        .into_iter()
        .min_by_key(|certificate| certificate.ca_until_s)?;
    let message = format!(
        "CA expiring: the certificates of {} of {} nodes become invalid after {}, even if they \
         are renewed. Rotate the CA: see docs/operating/certificates.md.",
        names.len(),
        nodes.len(),
        earliest.format_ca_expiry()
    );
    Some(Warning::new(WarningCode::CaExpiring, message).with_nodes(&names))
}

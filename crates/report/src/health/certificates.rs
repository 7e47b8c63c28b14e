//! Warnings about the expiry of node certificates and of their CA.

use quorate_protocol::CertificateValidity;

use crate::nodes::{NodeOverview, ReportedStatus};
use crate::warning::{Warning, WarningCode};

/// A certificate counts as expired this many seconds early, because a restart that begins now may
/// need new connections until then.
const RESTART_S_MAX: u64 = 600;

/// Warns if a node certificate has expired or is due for renewal.
pub(super) fn expiry_warning(name: &str, reported: &ReportedStatus) -> Option<Warning> {
    expired_warning(name, reported).or_else(|| renewal_warning(name, reported))
}

/// Warns if a node certificate or its CA has expired, or would expire during a restart.
fn expired_warning(name: &str, reported: &ReportedStatus) -> Option<Warning> {
    let certificate = &reported.certificate;
    let restart_end_s = reported.clock_s.saturating_add(RESTART_S_MAX);
    let state = |until_s| {
        if until_s < reported.clock_s {
            "expired"
        } else {
            "about to expire"
        }
    };
    let message = if certificate.ca_until_s > 0 && certificate.ca_until_s < restart_end_s {
        let state = state(certificate.ca_until_s);
        format!(
            "Certificate {state} on {name}: its CA is invalid after {}, so new connections fail, \
             and any restart can isolate the node. Rotate the CA: see \
             docs/operating/certificates.md.",
            certificate.format_ca_expiry()
        )
    } else if certificate.until_s < restart_end_s && certificate.is_due(reported.clock_s) {
        // Without `is_due`, a certificate that lasts only minutes would always count as expired.
        let state = state(certificate.until_s);
        format!(
            "Certificate {state} on {name}: it is invalid after {}, so new connections fail, and \
             any restart can isolate the node. Run `quorate certificates renew --offline DIR` on \
             the machine with the CA key, and copy the new files to the running node.",
            certificate.format_expiry()
        )
    } else {
        return None;
    };
    let code = WarningCode::CertificateExpired;
    Some(Warning::for_node(code, name, message))
}

/// Warns if a node certificate is due for renewal. [`ca_expiry_warning`] covers certificates that
/// expire with their CA, because a renewal would not extend them.
fn renewal_warning(name: &str, reported: &ReportedStatus) -> Option<Warning> {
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

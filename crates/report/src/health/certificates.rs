//! Warnings about the expiry of node certificates and of their CA.

use quorate_protocol::CertificateValidity;

use crate::nodes::{NodeOverview, ReportedStatus};
use crate::warning::{Warning, WarningCode};

/// A certificate counts as expired this many seconds early, because a restart that begins now may
/// need new connections until then.
const RESTART_S_MAX: u64 = 600;

/// Warns if a node certificate has expired or is due for renewal. `now_s` is the caller's clock,
/// or 0.
pub(super) fn expiry_warning(name: &str, reported: &ReportedStatus, now_s: u64) -> Option<Warning> {
    // Peers verify the certificate with their own clocks, so a node that is behind cannot tell.
    let now_s = now_s.max(reported.clock_s);
    expired_warning(name, &reported.certificate, now_s).or_else(|| renewal_warning(name, reported))
}

/// Warns if a node certificate or its CA has expired, or would expire during a restart.
fn expired_warning(name: &str, certificate: &CertificateValidity, now_s: u64) -> Option<Warning> {
    let restart_end_s = now_s.saturating_add(RESTART_S_MAX);
    let is_ca = certificate.ca_until_s > 0 && certificate.ca_until_s < restart_end_s;
    // Without `is_due`, a certificate that lasts only minutes would always count as expired.
    let is_own = certificate.until_s < restart_end_s && certificate.is_due(now_s);
    let (until_s, subject, expiry) = if is_ca {
        let expiry = certificate.format_ca_expiry();
        (certificate.ca_until_s, "its CA", expiry)
    } else if is_own {
        (certificate.until_s, "it", certificate.format_expiry())
    } else {
        return None;
    };
    let has_expired = until_s < now_s;
    let state = if has_expired {
        "expired"
    } else {
        "about to expire"
    };
    let remedy = if is_ca {
        "Rotate the CA: see docs/operating/certificates.md"
    } else if has_expired {
        "Run `quorate certificates renew --offline DIR` on the machine with the CA key, and copy \
         the new files to the running node"
    } else {
        "Run `quorate certificates renew` on the machine with the CA key now"
    };
    let message = format!(
        "Certificate {state} on {name}: {subject} is invalid after {expiry}. From then on, new \
         connections fail, and any restart can isolate the node. {remedy}."
    );
    Some(Warning::for_node(WarningCode::CertificateExpired, name, message).with_cause(remedy))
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

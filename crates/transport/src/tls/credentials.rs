//! The credentials of a process: the CA that it trusts, its certificate, and its private key.
//!
//! They are checked completely when they are loaded. An error at startup that names the file is
//! better than handshakes that fail later.

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use quorate_protocol::{format_timestamp_s, read_text};
use rustls::sign::CertifiedKey;
use rustls::{CertificateError, RootCertStore};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use webpki::{EndEntityCert, KeyUsage};

use super::{provider, verify};
use crate::identity::{Identity, IdentityError, PeerName};

/// Why credentials cannot be used. `file` and similar fields contain a path, or say that the text
/// was given directly.
#[derive(Debug, thiserror::Error)]
pub enum CredentialsError {
    /// The file cannot be read.
    #[error(
        "failed to read {what} {}: {source}; check the configured path, or generate the file \
         with `quorate init`",
        .path.display()
    )]
    Read {
        /// A description of the file, such as "the private key".
        what: &'static str,
        /// The path of the file.
        path: PathBuf,
        /// The error of the operating system.
        source: io::Error,
    },
    /// The file's contents are invalid.
    #[error("failed to load {file}: {reason}")]
    Unusable {
        /// The file.
        file: String,
        /// The cause.
        reason: String,
    },
    /// The private key does not belong to the certificate.
    #[error("private key {key} does not match certificate {certificate}")]
    KeyMismatch {
        /// The key's file.
        key: String,
        /// The certificate's file.
        certificate: String,
    },
    /// Another CA issued the certificate, or it is not valid for this purpose.
    #[error(
        "certificate {certificate} was not issued by the CA in {ca} ({reason}); use the issuing \
         cluster's CA certificate"
    )]
    NotIssued {
        /// The certificate's file.
        certificate: String,
        /// The CA's file.
        ca: String,
        /// The result of the check.
        reason: String,
    },
    /// The certificate has expired.
    #[error(
        "certificate {file} expired on {until}; run `quorate certificates renew --offline` on \
         the machine with the CA key, or check the system clock"
    )]
    Expired {
        /// The certificate's file.
        file: String,
        /// When it expired, in UTC.
        until: String,
    },
    /// The certificate is not valid yet.
    #[error("certificate {file} is not valid before {from}; check the system clock")]
    NotYetValid {
        /// The certificate's file.
        file: String,
        /// When it becomes valid, in UTC.
        from: String,
    },
    /// The certificate contains no Quorate name, or several.
    #[error("invalid certificate {file}: {source}")]
    Identity {
        /// The certificate's file.
        file: String,
        /// Why the name is invalid.
        source: IdentityError,
    },
}

/// How far certificates are backdated. Otherwise a node whose clock is behind would reject a new
/// certificate. The most common mistake is a clock with the time of another time zone, which is off
/// by less than a day.
pub(crate) const BACKDATE: Duration = Duration::from_secs(86_400);

/// The maximum time before expiry at which a certificate becomes due for renewal. It leaves a
/// margin of a few unattended weeks.
const RENEW_BEFORE_MAX: Duration = Duration::from_secs(30 * 86_400);

/// The validity period of a certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Validity {
    /// When the certificate was issued.
    pub since: SystemTime,
    /// When it expires.
    pub until: SystemTime,
}

impl Validity {
    /// When the certificate is due for renewal: once a third of its lifetime is left, or 30 days if
    /// that is less.
    #[must_use]
    pub fn renewal_due_time(&self) -> SystemTime {
        let whole = self.until.duration_since(self.since).unwrap_or_default();
        self.until - (whole / 3).min(RENEW_BEFORE_MAX)
    }

    /// Whether the certificate is due for renewal now, or has expired.
    #[must_use]
    pub fn is_due(&self) -> bool {
        self.renewal_due_time() <= SystemTime::now()
    }

    fn from_dates(from: SystemTime, until: SystemTime) -> Self {
        // This crate's CA backdates certificates, so undo that to get the issue time. If the result
        // is not before the expiry, the certificate was not backdated.
        let issued = from + BACKDATE;
        Validity {
            since: if issued < until { issued } else { from },
            until,
        }
    }
}

/// Formats a certificate's date as RFC 3339 in UTC. A time before 1970 is shown as the Unix epoch.
#[must_use]
pub fn format_system_time(time: SystemTime) -> String {
    let since_epoch = time.duration_since(UNIX_EPOCH);
    format_timestamp_s(since_epoch.unwrap_or_default().as_secs())
}

/// A certificate without its key. It is not verified, and may have expired.
#[derive(Debug)]
pub struct Certificate {
    /// The identity in the certificate.
    pub name: PeerName,
    /// The certificate's validity period.
    pub validity: Validity,
    chain: Vec<CertificateDer<'static>>,
}

impl Certificate {
    /// Reads a PEM file.
    ///
    /// # Errors
    ///
    /// If the file cannot be read, or contains no certificate with a Quorate name.
    pub fn read(path: &Path) -> Result<Self, CredentialsError> {
        let text = PemText::read(path, "the certificate")?;
        let chain = parse_certificates(&text)?;
        let (from, until) =
            validity_dates(&chain[0]).map_err(|error| unusable_pem_error(&text, error))?;
        Ok(Certificate {
            name: PeerName::from_certificate(&chain[0])
                .map_err(|error| unusable_pem_error(&text, error))?,
            validity: Validity::from_dates(from, until),
            chain,
        })
    }

    /// Returns whether one of the CAs in `ca` (PEM) issued this certificate, even if it has
    /// expired.
    #[must_use]
    pub fn is_issued_by(&self, ca: &str) -> bool {
        let mut roots = RootCertStore::empty();
        let authorities = parse_certificates(&PemText::new(ca, "the CA")).unwrap_or_default();
        roots.add_parsable_certificates(authorities);
        let at = self.validity.until.min(SystemTime::now());
        verify::is_trusted(&roots, &self.chain, at, KeyUsage::client_auth())
    }
}

/// A validated combination of a CA, a certificate issued by it, and the certificate's private key.
/// Cheap to clone.
#[derive(Clone)]
pub struct Credentials {
    roots: Arc<RootCertStore>,
    pair: Arc<CertifiedKey>,
    name: PeerName,
    validity: Validity,
    ca_expiry: Option<SystemTime>,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials")
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}

/// PEM text, and the name by which error messages refer to it.
#[derive(Clone, PartialEq, Eq)]
pub struct PemText {
    pem: Vec<u8>,
    name: String,
}

impl PemText {
    /// Wraps in-memory text. `description` names its contents in error messages.
    #[must_use]
    pub fn new(pem: impl AsRef<[u8]>, description: &str) -> Self {
        PemText {
            pem: pem.as_ref().to_vec(),
            name: format!("({description}, inline PEM)"),
        }
    }

    /// Reads a file. `what` names its contents in error messages, such as "the CA certificate".
    ///
    /// # Errors
    ///
    /// [`CredentialsError::Read`].
    pub fn read(path: &Path, what: &'static str) -> Result<Self, CredentialsError> {
        let pem = read_text(path).map_err(|source| CredentialsError::Read {
            what,
            path: path.to_owned(),
            source,
        })?;
        Ok(PemText {
            pem: pem.into_bytes(),
            name: path.display().to_string(),
        })
    }
}

impl fmt::Debug for PemText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Print only the name, because the text may be a private key.
        f.debug_tuple("PemText").field(&self.name).finish()
    }
}

impl Credentials {
    /// Loads the three PEM files, and checks them against each other and the clock. The key file
    /// may contain several keys, and the certificate's key is used. A renewal can therefore replace
    /// both files without a moment at which they do not match: first write a file with the old key
    /// and the new one, then the certificate.
    ///
    /// # Errors
    ///
    /// Any [`CredentialsError`]. It names the file, and says how to fix it.
    pub fn load(ca: &Path, certificate: &Path, key: &Path) -> Result<Self, CredentialsError> {
        Self::new(
            &PemText::read(ca, "the CA certificate")?,
            &PemText::read(certificate, "the certificate")?,
            &PemText::read(key, "the private key")?,
        )
    }

    /// Like [`Credentials::load`], for in-memory PEM text.
    ///
    /// # Errors
    ///
    /// As [`Credentials::load`].
    pub fn from_pem(
        ca: impl AsRef<[u8]>,
        certificate: impl AsRef<[u8]>,
        key: impl AsRef<[u8]>,
    ) -> Result<Self, CredentialsError> {
        Self::new(
            &PemText::new(ca, "the CA"),
            &PemText::new(certificate, "the certificate"),
            &PemText::new(key, "the private key"),
        )
    }

    /// Like [`Credentials::load`], for any combination of files and in-memory text.
    ///
    /// # Errors
    ///
    /// As [`Credentials::load`].
    pub fn new(
        ca: &PemText,
        certificate: &PemText,
        key: &PemText,
    ) -> Result<Self, CredentialsError> {
        let authorities = parse_certificates(ca)?;
        let mut roots = RootCertStore::empty();
        let mut expired = None;
        for authority in &authorities {
            // Skip an expired CA, but keep trusting the other CAs in the file.
            if let Err(CredentialsError::Expired { until, .. }) = check_dates(authority, &ca.name) {
                expired = Some(until);
                continue;
            }
            roots
                .add(authority.clone())
                .map_err(|error| unusable_pem_error(ca, error))?;
        }
        if let Some(until) = expired
            && roots.is_empty()
        {
            let reason = format!("CA expired on {until}; rotate it or check the system clock");
            return Err(unusable_pem_error(ca, reason));
        }
        let roots = Arc::new(roots);

        let chain = parse_certificates(certificate)?;
        let leaf = chain[0].clone();
        let validity = check_dates(&leaf, &certificate.name)?;
        let pair = Arc::new(find_matching_key(&chain, certificate, key)?);

        // Verify the certificate chain in the same way as every accepting peer will.
        verify::client_chain_verifier(roots.clone())
            .verify_client_cert(&leaf, &chain[1..], UnixTime::now())
            .map_err(|error| CredentialsError::NotIssued {
                certificate: certificate.name.clone(),
                ca: ca.name.clone(),
                reason: match error {
                    rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer) => {
                        "unknown issuer".into()
                    }
                    // A bad signature means that the issuer is a different CA with the same subject
                    // name.
                    rustls::Error::InvalidCertificate(CertificateError::BadSignature) => {
                        "bad signature".into()
                    }
                    other => other.to_string(),
                },
            })?;
        let name =
            PeerName::from_certificate(&leaf).map_err(|source| CredentialsError::Identity {
                file: certificate.name.clone(),
                source,
            })?;
        if matches!(name.identity, Identity::Node(_))
            && !verify::is_trusted(&roots, &chain, SystemTime::now(), KeyUsage::server_auth())
        {
            let reason =
                "node certificates require the extended key usages serverAuth and clientAuth";
            return Err(unusable_pem_error(certificate, reason));
        }
        Ok(Credentials {
            roots,
            pair,
            name,
            validity,
            ca_expiry: ca_expiry(&authorities, &chain),
        })
    }

    /// The identity in the certificate.
    #[must_use]
    pub fn name(&self) -> &PeerName {
        &self.name
    }

    /// The validity period of the certificate. After it, a running process keeps its connections,
    /// but cannot open new ones. Renew the certificate in time.
    #[must_use]
    pub fn validity(&self) -> Validity {
        self.validity
    }

    /// When the CA that issued the certificate expires, or an intermediate CA between the two if
    /// that is earlier. Other trusted CAs do not count. `None` if the dates are unreadable.
    #[must_use]
    pub fn ca_expiry(&self) -> Option<SystemTime> {
        self.ca_expiry
    }

    /// Returns whether both credentials have the same CAs and the same certificate.
    pub(crate) fn has_same_certificates(&self, other: &Credentials) -> bool {
        // Also compare `ca_expiry` to detect a renewed CA certificate, because trust anchors store
        // no dates.
        self.roots.roots == other.roots.roots
            && self.ca_expiry == other.ca_expiry
            && self.pair.cert == other.pair.cert
    }

    pub(crate) fn roots(&self) -> Arc<RootCertStore> {
        self.roots.clone()
    }

    pub(crate) fn certified_key(&self) -> Arc<CertifiedKey> {
        self.pair.clone()
    }
}

fn unusable_pem_error(source: &PemText, reason: impl fmt::Display) -> CredentialsError {
    CredentialsError::Unusable {
        file: source.name.clone(),
        reason: reason.to_string(),
    }
}

/// Returns when the last CA that validates the chain expires, ignoring the leaf certificate's
/// dates. Several CAs may validate the chain if a CA certificate was reissued for the same key.
fn ca_expiry(
    authorities: &[CertificateDer<'_>],
    chain: &[CertificateDer<'_>],
) -> Option<SystemTime> {
    authorities
        .iter()
        .filter_map(|authority| path_expiry(authority, chain))
        .max()
}

/// The earliest expiry of `authority` and the intermediate CAs on the path to it. `None` if the
/// chain does not lead to this CA.
fn path_expiry(authority: &CertificateDer<'_>, chain: &[CertificateDer<'_>]) -> Option<SystemTime> {
    let anchors = [webpki::anchor_from_trusted_cert(authority).ok()?];
    let leaf = EndEntityCert::try_from(&chain[0]).ok()?;
    let path = leaf
        .verify_for_usage(
            provider().signature_verification_algorithms.all,
            &anchors,
            &chain[1..],
            UnixTime::now(),
            KeyUsage::client_auth(),
            None,
            None,
        )
        .ok()?;
    let (_, mut expiry) = validity_dates(authority).ok()?;
    for intermediate in path.intermediate_certificates() {
        let (_, until) = validity_dates(&intermediate.der()).ok()?;
        expiry = expiry.min(until);
    }
    Some(expiry)
}

/// Combines the certificate with its key, which is one of those in the file.
fn find_matching_key(
    chain: &[CertificateDer<'static>],
    certificate: &PemText,
    key: &PemText,
) -> Result<CertifiedKey, CredentialsError> {
    let no_key_error = |error: &dyn fmt::Display| {
        unusable_pem_error(key, format!("no PEM private key found ({error})"))
    };
    let mut mismatch = None;
    for private in PrivateKeyDer::pem_slice_iter(&key.pem) {
        let private = private.map_err(|error| no_key_error(&error))?;
        match CertifiedKey::from_der(chain.to_vec(), private, &provider()) {
            Ok(pair) => return Ok(pair),
            Err(rustls::Error::InconsistentKeys(_)) => {
                let key = key.name.clone();
                let certificate = certificate.name.clone();
                mismatch = Some(CredentialsError::KeyMismatch { key, certificate });
            }
            Err(error) => return Err(unusable_pem_error(key, error)),
        }
    }
    Err(mismatch.unwrap_or_else(|| no_key_error(&"missing PRIVATE KEY section")))
}

/// Reads at least one certificate, or returns an error that names the file.
fn parse_certificates(source: &PemText) -> Result<Vec<CertificateDer<'static>>, CredentialsError> {
    let certificates: Vec<_> = CertificateDer::pem_slice_iter(&source.pem)
        .collect::<Result<_, _>>()
        .map_err(|error| unusable_pem_error(source, format!("malformed PEM ({error})")))?;
    if certificates.is_empty() {
        return Err(unusable_pem_error(source, "no PEM certificate found"));
    }
    Ok(certificates)
}

/// Returns the validity period of a certificate, or an error if the current time is outside it.
fn check_dates(certificate: &CertificateDer<'_>, file: &str) -> Result<Validity, CredentialsError> {
    let (from, until) =
        validity_dates(certificate).map_err(|error| CredentialsError::Unusable {
            file: file.to_owned(),
            reason: format!("malformed certificate ({error})"),
        })?;
    let now = SystemTime::now();
    if now > until {
        return Err(CredentialsError::Expired {
            file: file.to_owned(),
            until: format_system_time(until),
        });
    }
    if now < from {
        return Err(CredentialsError::NotYetValid {
            file: file.to_owned(),
            from: format_system_time(from),
        });
    }
    Ok(Validity::from_dates(from, until))
}

/// Returns a certificate's `notBefore` and `notAfter` times.
///
/// webpki only exposes them in verification errors. It checks the dates before anything else, so
/// this verifies the certificate once at a time before its validity period, and once after it.
fn validity_dates(
    certificate: &CertificateDer<'_>,
) -> Result<(SystemTime, SystemTime), webpki::Error> {
    let certificate = EndEntityCert::try_from(certificate)?;
    let error_at = |seconds| {
        let time = UnixTime::since_unix_epoch(Duration::from_secs(seconds));
        let usage = KeyUsage::client_auth();
        let checked = certificate.verify_for_usage(&[], &[], &[], time, usage, None, None);
        checked.err().unwrap_or(webpki::Error::BadDerTime)
    };
    let to_system_time = |time: UnixTime| UNIX_EPOCH + Duration::from_secs(time.as_secs());
    match (error_at(0), error_at(u64::MAX)) {
        (
            webpki::Error::CertNotValidYet { not_before, .. },
            webpki::Error::CertExpired { not_after, .. },
        ) => Ok((to_system_time(not_before), to_system_time(not_after))),
        (error, _) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_date_before_1970_is_shown_as_the_unix_epoch() {
        let date = UNIX_EPOCH - Duration::from_secs(1);
        assert_eq!(format_system_time(date), "1970-01-01T00:00:00Z");
    }
}

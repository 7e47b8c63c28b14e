//! The cluster's certificate authority (CA). The `quorate` tool creates it once, and later uses it
//! to enroll nodes and to renew certificates.
//!
//! The CA is a directory with three files:
//!
//! - `ca.pem` holds all trusted CA certificates: one, or two during a rotation.
//! - `ca.key` is the signing CA's private key. Anyone who can read it can impersonate any node, so
//!   it is written with mode 0600 and never overwritten. An *external* CA has no such file.
//! - `ca.conf` holds the cluster id and the certificate lifetime.
//!
//! The private keys of nodes and clients never leave the machine that generated them. The owner
//! creates a [`PendingKey`], the CA signs its request, and only the certificate is sent back.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use quorate_protocol::{parse_duration_with_units, read_text};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DistinguishedName,
    DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose, PublicKeyData,
};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use time::OffsetDateTime;
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::identity::{Identity, IdentityError, PeerName};
use crate::tls::{BACKDATE, Certificate, Credentials};

/// The file name of the CA certificate.
pub const CERTIFICATE_FILE: &str = "ca.pem";
/// The file name of the CA's private key.
pub const KEY_FILE: &str = "ca.key";
/// The file name of the CA's settings.
pub const SETTINGS_FILE: &str = "ca.conf";

/// The CA's lifetime, ten years. Replacing a CA affects every node, so it should outlive the
/// hardware.
const CA_VALIDITY: Duration = Duration::from_secs(10 * 365 * 86_400);

const PEM_END: &str = "-----END CERTIFICATE-----";

/// Why the CA could not be created, loaded or saved, or could not issue a certificate.
#[derive(Debug, thiserror::Error)]
pub enum CaError {
    /// The file exists, and is not overwritten. Nothing was written.
    #[error(
        "{} already exists; choose another directory or move the existing CA",
        .0.display()
    )]
    Exists(PathBuf),
    /// The file does not exist.
    #[error(
        "{} does not exist; specify the CA directory created by `quorate init`",
        .0.display()
    )]
    Missing(PathBuf),
    /// The operating system reported an error. Files written before this one remain.
    #[error("failed to {action} {}: {source}", .path.display())]
    Io {
        /// The attempted operation: "read", "write" or "make".
        action: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The error of the operating system.
        source: io::Error,
    },
    /// The file exists, but its content is not valid.
    #[error("failed to load {}: {reason}", .path.display())]
    Unusable {
        /// The file.
        path: PathBuf,
        /// The cause, and a hint.
        reason: String,
    },
    /// The CA is external, so there is no local key to sign with.
    #[error(
        "no CA key: this cluster uses an external CA; create a signing request with `quorate \
         certificates renew --offline`"
    )]
    External,
    /// The client name is invalid.
    #[error(transparent)]
    Name(#[from] IdentityError),
    /// The bytes are not a signing request, or do not prove that the sender has the private key.
    #[error("invalid certificate signing request: {0}")]
    Request(rcgen::Error),
    /// Key generation or signing failed. The cause is probably the random number source of this
    /// machine.
    #[error("failed to generate certificate: {0}")]
    Generate(#[from] rcgen::Error),
}

/// A certificate authority of one cluster.
pub struct CertificateAuthority {
    settings: CaSettings,
    /// All trusted CA certificates.
    certificate_pem: String,
    /// `None` for an external CA.
    signer: Option<Signer>,
}

/// The contents of `ca.conf`.
struct CaSettings {
    cluster: u128,
    lifetime: Duration,
    is_external: bool,
}

impl CaSettings {
    fn new(cluster: u128, is_external: bool) -> Self {
        CaSettings {
            cluster,
            lifetime: CA_VALIDITY,
            is_external,
        }
    }

    fn read(path: &Path) -> Result<Self, CaError> {
        let mut cluster = None;
        let mut lifetime = None;
        let mut is_external = None;
        let text = read(path)?;
        for line in text
            .lines()
            .map(str::trim)
            .filter(|line| !line.is_empty() && !line.starts_with('#'))
        {
            let (key, value) = line.split_once('=').unwrap_or_default();
            match (key.trim(), value.trim()) {
                ("cluster", id) => cluster = u128::from_str_radix(id, 16).ok(),
                ("lifetime", time) => lifetime = parse_duration_with_units(time).ok(),
                ("external", flag) => is_external = flag.parse::<bool>().ok(),
                _ => {
                    return Err(unusable_file_error(
                        path,
                        format!("unknown setting {line:?}"),
                    ));
                }
            }
        }
        let invalid =
            |key: &str| unusable_file_error(path, format!("`{key}` is missing or invalid"));
        Ok(CaSettings {
            cluster: cluster.ok_or_else(|| invalid("cluster"))?,
            lifetime: lifetime.ok_or_else(|| invalid("lifetime"))?,
            is_external: is_external.ok_or_else(|| invalid("external"))?,
        })
    }

    fn to_file_contents(&self) -> String {
        let lifetime = match self.lifetime.as_secs() {
            seconds if seconds.is_multiple_of(86_400) => format!("{}d", seconds / 86_400),
            seconds => format!("{seconds}s"),
        };
        format!(
            "cluster = {:032x}\n# Lifetime of new certificates, such as 90d, capped at the CA's \
             expiry.\nlifetime = {lifetime}\n# If true, commands write signing requests and \
             ca.key is not required.\nexternal = {}\n",
            self.cluster, self.is_external
        )
    }
}

/// The CA's key, and its certificate.
struct Signer {
    certificate_pem: String,
    expires: OffsetDateTime,
    issuer: Issuer<'static, KeyPair>,
}

impl Signer {
    /// Reads the key in `dir`, and finds its latest certificate in `bundle`.
    fn read(dir: &Path, bundle: &str) -> Result<Self, CaError> {
        let bundle_path = dir.join(CERTIFICATE_FILE);
        let key_path = dir.join(KEY_FILE);
        let key = KeyPair::from_pem(&read(&key_path)?).map_err(|_| {
            let reason = "no PEM private key found: expected unencrypted PKCS #8 (RSA, P-256, \
                P-384 or Ed25519); convert the key with `openssl pkey`";
            unusable_file_error(&key_path, reason)
        })?;
        let matching = bundle.split_inclusive(PEM_END).filter_map(|pem| {
            let der = CertificateDer::from_pem_slice(pem.as_bytes()).ok()?;
            let (_, parsed) = X509Certificate::from_der(&der).ok()?;
            let expires = parsed.validity().not_after.to_datetime();
            let matches = key.subject_public_key_info() == parsed.public_key().raw;
            matches.then_some((parsed.is_ca(), expires, pem.trim()))
        });
        let Some((is_ca, expires, pem)) = matching.max() else {
            let reason = format!(
                "key does not match any certificate in {}; add the matching certificate",
                bundle_path.display()
            );
            return Err(unusable_file_error(&key_path, reason));
        };
        if !is_ca {
            return Err(unusable_file_error(&bundle_path, "not a CA certificate"));
        }
        if expires < OffsetDateTime::now_utc() {
            let reason = format!("CA expired on {}; rotate the CA", expires.date());
            return Err(unusable_file_error(&bundle_path, reason));
        }
        let certificate_pem = format!("{pem}\n");
        Ok(Signer {
            issuer: Issuer::from_ca_cert_pem(&certificate_pem, key)?,
            certificate_pem,
            expires,
        })
    }
}

/// A certificate and its private key, both in PEM.
pub struct IssuedCertificate {
    /// The certificate, which is public.
    pub certificate_pem: String,
    /// The private key (PKCS #8). Secret.
    pub key_pem: String,
}

/// Generates a P-256 key. With rcgen's default, P-384, handshakes take much more CPU time.
fn generate_key() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
}

/// A private key that is awaiting its certificate. The key never leaves its owner.
pub struct PendingKey {
    pair: KeyPair,
    request: Vec<u8>,
}

impl PendingKey {
    /// Generates a new key pair and a signing request for it.
    ///
    /// # Errors
    ///
    /// [`CaError::Generate`].
    pub fn generate() -> Result<Self, CaError> {
        let pair = generate_key()?;
        // The signing request contains no subject name, because the CA knows who sent it.
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        let request = params.serialize_request(&pair)?.der().to_vec();
        Ok(PendingKey { pair, request })
    }

    /// The signing request for the CA (PKCS #10, DER). It contains the public key, and a
    /// proof that its sender has the private key.
    #[must_use]
    pub fn request(&self) -> &[u8] {
        &self.request
    }

    /// The private key (PKCS #8, PEM). Secret.
    #[must_use]
    pub fn pem(&self) -> String {
        self.pair.serialize_pem()
    }
}

impl std::fmt::Debug for PendingKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("NewKey").finish_non_exhaustive()
    }
}

impl CertificateAuthority {
    /// Creates a new CA for the cluster with this id, valid for ten years. Writes no files.
    ///
    /// # Errors
    ///
    /// [`CaError::Generate`] if no key could be generated.
    pub fn create(cluster: u128) -> Result<Self, CaError> {
        let now = OffsetDateTime::now_utc();
        let expires = now + CA_VALIDITY;
        let mut params = CertificateParams::default();
        params.not_before = now - BACKDATE;
        params.not_after = expires;
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(
            DnType::CommonName,
            format!("quorate cluster {cluster:032x}"),
        );
        // No intermediate CAs are allowed: this CA issues the certificates of nodes directly.
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];

        let key = generate_key()?;
        let certificate_pem = params.self_signed(&key)?.pem();
        Ok(CertificateAuthority {
            settings: CaSettings::new(cluster, false),
            certificate_pem: certificate_pem.clone(),
            signer: Some(Signer {
                certificate_pem,
                expires,
                issuer: Issuer::new(params, key),
            }),
        })
    }

    /// Uses the existing CA in `dir`, such as a company's intermediate CA, for a new cluster.
    /// If `dir` has no `ca.key`, the CA is external. Otherwise, only the certificate for that key
    /// is trusted, because trusting the root CA would let any other intermediate CA issue
    /// identities.
    ///
    /// # Errors
    ///
    /// As [`CertificateAuthority::load`].
    pub fn import(dir: &Path, cluster: u128) -> Result<Self, CaError> {
        let bundle = read(&dir.join(CERTIFICATE_FILE))?;
        let settings = CaSettings::new(cluster, !dir.join(KEY_FILE).exists());
        let mut authority = Self::open(dir, bundle, settings)?;
        if let Some(signer) = &authority.signer {
            authority.certificate_pem = signer.certificate_pem.clone();
        }
        Ok(authority)
    }

    /// Loads the CA that [`CertificateAuthority::save`] wrote into a directory.
    ///
    /// # Errors
    ///
    /// The error names the file: it is missing or unreadable, not a valid CA, or the key of another
    /// CA.
    pub fn load(dir: &Path) -> Result<Self, CaError> {
        let bundle = read(&dir.join(CERTIFICATE_FILE))?;
        Self::open(dir, bundle, CaSettings::read(&dir.join(SETTINGS_FILE))?)
    }

    fn open(dir: &Path, bundle: String, settings: CaSettings) -> Result<Self, CaError> {
        let path = dir.join(CERTIFICATE_FILE);
        if CertificateDer::from_pem_slice(bundle.as_bytes()).is_err() {
            return Err(unusable_file_error(&path, "no PEM certificate found"));
        }
        // Reject a private key in `ca.pem`, because all nodes and clients get a copy of this file.
        if bundle.contains("PRIVATE KEY-----") {
            let reason = "file contains a private key; move the key to ca.key";
            return Err(unusable_file_error(&path, reason));
        }
        let signer = (!settings.is_external).then(|| Signer::read(dir, &bundle));
        let authority = CertificateAuthority {
            settings,
            certificate_pem: bundle,
            signer: signer.transpose()?,
        };
        if let Some(signer) = &authority.signer {
            // Issue a test certificate, because an imported CA's name constraints may exclude our
            // names, and rcgen cannot reproduce every subject.
            let probe = authority.issue(&Identity::Node(0), CA_VALIDITY)?;
            let ca = &signer.certificate_pem;
            if let Err(error) = Credentials::from_pem(ca, probe.certificate_pem, probe.key_pem) {
                let reason = format!(
                    "test certificate failed validation ({error}); the CA must permit names \
                     under .quorate, and its subject must not repeat an attribute such as DC"
                );
                return Err(unusable_file_error(&path, reason));
            }
        }
        Ok(authority)
    }

    /// Writes the files into a directory, `ca.key` with mode 0600. Creates the directory if it does
    /// not exist (mode 0700).
    ///
    /// # Errors
    ///
    /// [`CaError::Exists`] if one of the files exists (nothing is written then), or
    /// [`CaError::Io`].
    pub fn save(&self, dir: &Path) -> Result<(), CaError> {
        let paths = [CERTIFICATE_FILE, KEY_FILE, SETTINGS_FILE].map(|name| dir.join(name));
        if let Some(path) = paths.iter().find(|path| path.exists()) {
            return Err(CaError::Exists(path.clone()));
        }
        let [certificate, key, settings] = paths;
        make_private_dir(dir)?;
        if !self.is_external() {
            write_new(&key, &self.key_pem(), SECRET)?;
        }
        write_new(&settings, &self.settings.to_file_contents(), PUBLIC)?;
        write_new(&certificate, &self.certificate_pem, PUBLIC)
    }

    /// Like [`CertificateAuthority::issue_enrolled`], for the identity's first certificate
    /// generation.
    ///
    /// # Errors
    ///
    /// [`CaError::Name`] if the client name is invalid, or [`CaError::Generate`].
    pub fn issue(
        &self,
        identity: &Identity,
        validity: Duration,
    ) -> Result<IssuedCertificate, CaError> {
        self.issue_enrolled(identity, 0, validity)
    }

    /// Creates a key and a certificate for it.
    ///
    /// # Errors
    ///
    /// As [`CertificateAuthority::sign`].
    pub fn issue_enrolled(
        &self,
        identity: &Identity,
        generation: u64,
        validity: Duration,
    ) -> Result<IssuedCertificate, CaError> {
        let key = PendingKey::generate()?;
        Ok(IssuedCertificate {
            certificate_pem: self.sign(key.request(), identity, generation, validity)?,
            key_pem: key.pem(),
        })
    }

    /// A signing request for an external CA (PKCS #10, PEM), with the name and the key usages that
    /// the certificate needs.
    ///
    /// # Errors
    ///
    /// [`CaError::Name`] if the client name is invalid, or [`CaError::Generate`].
    pub fn external_request(
        &self,
        key: &PendingKey,
        identity: &Identity,
        generation: u64,
    ) -> Result<String, CaError> {
        let params = self.leaf_params(identity, generation)?;
        Ok(params.serialize_request(&key.pair)?.pem()?)
    }

    /// Signs a certificate (PEM) for the key in a [`PendingKey::request`]. It is backdated by a
    /// day, and expires after `validity` or with the CA, whichever is earlier. Node certificates
    /// allow server and client authentication, and client certificates only the latter.
    ///
    /// Only the key is taken from the request. The caller must ensure that the request came from
    /// `identity`.
    ///
    /// # Errors
    ///
    /// [`CaError::Request`], [`CaError::Name`] if the client name is invalid,
    /// [`CaError::External`], or [`CaError::Generate`].
    pub fn sign(
        &self,
        request: &[u8],
        identity: &Identity,
        generation: u64,
        validity: Duration,
    ) -> Result<String, CaError> {
        let signer = self.signer.as_ref().ok_or(CaError::External)?;
        let csr =
            CertificateSigningRequestParams::from_der(&request.into()).map_err(CaError::Request)?;
        let since = OffsetDateTime::now_utc();
        let mut params = self.leaf_params(identity, generation)?;
        params.not_before = since - BACKDATE;
        params.not_after = since
            .checked_add(validity.try_into().unwrap_or(time::Duration::MAX))
            .unwrap_or(signer.expires)
            .min(signer.expires);
        params.use_authority_key_identifier_extension = true;
        Ok(params.signed_by(&csr.public_key, &signer.issuer)?.pem())
    }

    fn leaf_params(
        &self,
        identity: &Identity,
        generation: u64,
    ) -> Result<CertificateParams, CaError> {
        let name = PeerName {
            cluster: self.cluster(),
            identity: identity.clone(),
            generation,
        };
        let mut params = CertificateParams::new(vec![name.to_dns()?])?;
        params.distinguished_name = DistinguishedName::new();
        // Omit the cluster id from the common name, which is limited to 64 characters (RFC 5280).
        params
            .distinguished_name
            .push(DnType::CommonName, format!("quorate {identity}"));
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = match identity {
            Identity::Node(_) => vec![
                ExtendedKeyUsagePurpose::ServerAuth,
                ExtendedKeyUsagePurpose::ClientAuth,
            ],
            Identity::Client(_) => vec![ExtendedKeyUsagePurpose::ClientAuth],
        };
        Ok(params)
    }

    /// Whether the current CA key has signed this certificate.
    #[must_use]
    pub fn has_signed(&self, certificate: &Certificate) -> bool {
        self.signer
            .as_ref()
            .is_some_and(|signer| certificate.is_issued_by(&signer.certificate_pem))
    }

    /// When the signing CA expires. No certificate that it issues is valid for longer. `None` for
    /// an external CA.
    #[must_use]
    pub fn expiry(&self) -> Option<SystemTime> {
        self.signer.as_ref().map(|signer| signer.expires.into())
    }

    /// Whether certificates are signed elsewhere.
    #[must_use]
    pub fn is_external(&self) -> bool {
        self.settings.is_external
    }

    /// The cluster's certificate lifetime.
    #[must_use]
    pub fn lifetime(&self) -> Duration {
        self.settings.lifetime
    }

    /// Sets the cluster's certificate lifetime. The default is ten years.
    #[must_use]
    pub fn with_lifetime(mut self, lifetime: Duration) -> Self {
        self.settings.lifetime = lifetime;
        self
    }

    /// The id of this CA's cluster.
    #[must_use]
    pub fn cluster(&self) -> u128 {
        self.settings.cluster
    }

    /// The trusted CA certificates, which every node and client needs.
    #[must_use]
    pub fn certificate_pem(&self) -> &str {
        &self.certificate_pem
    }

    /// The CA's private key, or an empty string for an external CA. Keep it secret: its holder can
    /// impersonate any node.
    #[must_use]
    pub fn key_pem(&self) -> String {
        self.signer
            .as_ref()
            .map_or_else(String::new, |signer| signer.issuer.key().serialize_pem())
    }
}

impl std::fmt::Debug for CertificateAuthority {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // Omit the private key, so that it cannot end up in a log.
        f.debug_struct("CertificateAuthority")
            .field("cluster", &self.cluster())
            .finish_non_exhaustive()
    }
}

impl IssuedCertificate {
    /// Writes the certificate and the key (mode 0600) to these files.
    ///
    /// # Errors
    ///
    /// [`CaError::Exists`] if either file exists (nothing is written then), or
    /// [`CaError::Io`].
    pub fn save(&self, certificate: &Path, key: &Path) -> Result<(), CaError> {
        for path in [certificate, key] {
            if path.exists() {
                return Err(CaError::Exists(path.to_owned()));
            }
        }
        write_new(key, &self.key_pem, SECRET)?;
        write_new(certificate, &self.certificate_pem, PUBLIC)
    }
}

impl std::fmt::Debug for IssuedCertificate {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Issued").finish_non_exhaustive()
    }
}

const SECRET: u32 = 0o600;
const PUBLIC: u32 = 0o644;

fn unusable_file_error(path: &Path, reason: impl Into<String>) -> CaError {
    CaError::Unusable {
        path: path.to_owned(),
        reason: reason.into(),
    }
}

fn read(path: &Path) -> Result<String, CaError> {
    read_text(path).map_err(|source| match source.kind() {
        io::ErrorKind::NotFound => CaError::Missing(path.to_owned()),
        _ => CaError::Io {
            action: "read",
            path: path.to_owned(),
            source,
        },
    })
}

fn make_private_dir(dir: &Path) -> Result<(), CaError> {
    let mut builder = fs::DirBuilder::new();
    builder.recursive(true);
    #[cfg(unix)]
    std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
    builder.create(dir).map_err(|source| CaError::Io {
        action: "make",
        path: dir.to_owned(),
        source,
    })
}

/// Writes a new file and syncs it, because a CA key that is lost in a power failure cannot be
/// created again.
fn write_new(path: &Path, text: &str, mode: u32) -> Result<(), CaError> {
    let mut options = OpenOptions::new();
    options.write(true).create_new(true);
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, mode);
    #[cfg(not(unix))]
    let _ = mode;
    let written = options.open(path).and_then(|mut file| {
        file.write_all(text.as_bytes())?;
        file.sync_all()
    });
    written.map_err(|source| match source.kind() {
        io::ErrorKind::AlreadyExists => CaError::Exists(path.to_owned()),
        _ => CaError::Io {
            action: "write",
            path: path.to_owned(),
            source,
        },
    })
}

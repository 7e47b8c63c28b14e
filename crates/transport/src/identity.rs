//! Identities: the cluster, and the node or client, that a certificate belongs to.
//!
//! An identity is stored as a DNS name among the certificate's subject alternative names, because
//! every TLS library can check those:
//!
//! ```text
//!   n-0000000000000001.0123456789abcdef0123456789abcdef.quorate      node 1 of a cluster
//!   c-importer.0123456789abcdef0123456789abcdef.quorate          the client "importer" of it
//!   c-importer.e2.0123456789abcdef0123456789abcdef.quorate       its generation 2
//! ```
//!
//! The format is strict: lower case, zero-padded, and with nothing before or after. A certificate
//! without such a name identifies nobody, and one with two names would let its holder choose, so
//! both are rejected.

use std::fmt;
use std::str::FromStr;

use rustls_pki_types::CertificateDer;
use webpki::EndEntityCert;

/// The last DNS label of every certificate name, which marks it as a Quorate name.
const SUFFIX: &str = ".quorate";

/// Maximum length of a client name in bytes. With the prefix `c-` it stays below the 63 bytes of a
/// DNS label.
pub const CLIENT_NAME_MAX: usize = 40;

/// A node or client of a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Identity {
    /// A node, by its id in the layout.
    Node(u64),
    /// A client, by a name of 1 to [`CLIENT_NAME_MAX`] bytes from `a-z`, `0-9` and `-`. The name
    /// must not end in `-`.
    Client(String),
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Identity::Node(id) => write!(f, "node {id}"),
            Identity::Client(name) => write!(f, "client \"{name}\""),
        }
    }
}

/// The full name in a certificate: the cluster, and the identity within it.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct PeerName {
    /// The id of the cluster, chosen at random when the cluster was created.
    pub cluster: u128,
    /// The node or client within that cluster.
    pub identity: Identity,
    /// The certificate generation. Renewal preserves it, while re-enrolling after a revocation
    /// increases it. The DNS name omits generation 0.
    pub generation: u64,
}

impl fmt::Display for PeerName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of cluster {:032x}", self.identity, self.cluster)
    }
}

/// Why a name or a certificate contains no usable identity.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum IdentityError {
    /// The text does not have the format in the module's documentation.
    #[error(
        "invalid certificate name \"{0}\": expected n-<16 hex>.<32 hex>.quorate or c-<name>.<32 \
         hex>.quorate"
    )]
    Malformed(String),
    /// The client name is empty, too long, or contains other characters.
    #[error(
        "invalid client name \"{0}\": expected 1 to {CLIENT_NAME_MAX} characters from a-z, 0-9 \
         and '-', not ending in '-'"
    )]
    ClientName(String),
    /// The bytes are not an X.509 certificate.
    #[error("invalid X.509 certificate: {0}")]
    Unreadable(String),
    /// The certificate has no subject alternative name ending in `.quorate`.
    #[error("certificate contains no subject alternative name ending in .quorate")]
    NoName,
    /// The certificate has more than one subject alternative name ending in `.quorate`.
    #[error("certificate contains {0} subject alternative names ending in .quorate, expected one")]
    SeveralNames(usize),
}

impl PeerName {
    /// The name as a DNS name in a certificate.
    ///
    /// # Errors
    ///
    /// [`IdentityError::ClientName`] if the client's name is invalid.
    pub fn to_dns(&self) -> Result<String, IdentityError> {
        let rest = match self.generation {
            0 => format!("{:032x}{SUFFIX}", self.cluster),
            number => format!("e{number}.{:032x}{SUFFIX}", self.cluster),
        };
        match &self.identity {
            Identity::Node(id) => Ok(format!("n-{id:016x}.{rest}")),
            Identity::Client(name) if is_client_name(name) => Ok(format!("c-{name}.{rest}")),
            Identity::Client(name) => Err(IdentityError::ClientName(name.clone())),
        }
    }

    /// Extracts the single Quorate name from a certificate. It does not verify the certificate,
    /// which the TLS handshake does.
    ///
    /// # Errors
    ///
    /// Any [`IdentityError`]: the certificate is unreadable, or it has no Quorate name, several, or
    /// a malformed one.
    pub fn from_certificate(certificate: &CertificateDer<'_>) -> Result<Self, IdentityError> {
        let parsed = EndEntityCert::try_from(certificate)
            .map_err(|error| IdentityError::Unreadable(error.to_string()))?;
        // The comparison ignores case, so that `.QUORATE` beside `.quorate` counts as a second
        // name.
        let ours: Vec<&str> = parsed
            .valid_dns_names()
            .filter(|dns| is_quorate_name(dns))
            .collect();
        match ours.as_slice() {
            [] => Err(IdentityError::NoName),
            [one] => one.parse(),
            several => Err(IdentityError::SeveralNames(several.len())),
        }
    }
}

impl FromStr for PeerName {
    type Err = IdentityError;

    fn from_str(text: &str) -> Result<Self, IdentityError> {
        let malformed = || IdentityError::Malformed(text.chars().take(128).collect());
        let name = text.strip_suffix(SUFFIX).ok_or_else(malformed)?;
        let (subject, cluster) = name.rsplit_once('.').ok_or_else(malformed)?;
        let (subject, generation) = match subject.split_once(".e") {
            Some((_, number)) if number.starts_with(['0', '+']) => return Err(malformed()),
            Some((subject, number)) => (subject, number.parse::<u64>().map_err(|_| malformed())?),
            None => (subject, 0),
        };
        let cluster = parse_hex(cluster, 32).ok_or_else(malformed)?;
        let identity = match subject.split_once('-') {
            Some(("n", id)) => {
                let id = parse_hex(id, 16).ok_or_else(malformed)?;
                Identity::Node(u64::try_from(id).expect("sixteen hex digits are 64 bits"))
            }
            Some(("c", name)) if is_client_name(name) => Identity::Client(name.to_owned()),
            _ => return Err(malformed()),
        };
        Ok(PeerName {
            cluster,
            identity,
            generation,
        })
    }
}

fn is_quorate_name(dns: &str) -> bool {
    let dns = dns.as_bytes();
    let suffix = SUFFIX.as_bytes();
    dns.len() >= suffix.len() && dns[dns.len() - suffix.len()..].eq_ignore_ascii_case(suffix)
}

fn is_client_name(name: &str) -> bool {
    (1..=CLIENT_NAME_MAX).contains(&name.len())
        && !name.ends_with('-')
        && name
            .bytes()
            .all(|b| matches!(b, b'a'..=b'z' | b'0'..=b'9' | b'-'))
}

/// Parses exactly `digits` lower-case hex digits. `from_str_radix` alone would accept a sign and
/// upper case.
fn parse_hex(text: &str, digits: usize) -> Option<u128> {
    let plain = text.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
    if text.len() != digits || !plain {
        return None;
    }
    u128::from_str_radix(text, 16).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLUSTER: u128 = 0x0123_4567_89ab_cdef_0123_4567_89ab_cdef;

    fn certificate(names: &[&str]) -> CertificateDer<'static> {
        let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        let key = rcgen::KeyPair::generate().unwrap();
        rcgen::CertificateParams::new(names)
            .unwrap()
            .self_signed(&key)
            .unwrap()
            .into()
    }

    #[test]
    fn names_round_trip_and_do_not_change() {
        let node = PeerName {
            cluster: CLUSTER,
            identity: Identity::Node(0x2a),
            generation: 0,
        };
        let text = "n-000000000000002a.0123456789abcdef0123456789abcdef.quorate";
        assert_eq!(node.to_dns().unwrap(), text);
        assert_eq!(text.parse(), Ok(node));

        let client = PeerName {
            cluster: 1,
            identity: Identity::Client("ci-7".into()),
            generation: 12,
        };
        let text = "c-ci-7.e12.00000000000000000000000000000001.quorate";
        assert_eq!(client.to_dns().unwrap(), text);
        assert_eq!(text.parse(), Ok(client));
    }

    #[test]
    fn malformed_names_are_rejected() {
        let long = format!("c-{}.{CLUSTER:032x}.quorate", "a".repeat(41));
        for text in [
            "",
            ".quorate",
            "n-000000000000002a.quorate",
            "n-2a.0123456789abcdef0123456789abcdef.quorate",
            "n-000000000000002A.0123456789abcdef0123456789abcdef.quorate",
            "n-+00000000000002a.0123456789abcdef0123456789abcdef.quorate",
            "n-000000000000002a.0123456789abcdef.quorate",
            "n-000000000000002a.0123456789abcdef0123456789abcdef.quorate.",
            "n-000000000000002a.x.0123456789abcdef0123456789abcdef.quorate",
            "m-000000000000002a.0123456789abcdef0123456789abcdef.quorate",
            "c-.0123456789abcdef0123456789abcdef.quorate",
            "c-x-.0123456789abcdef0123456789abcdef.quorate",
            "c-X.0123456789abcdef0123456789abcdef.quorate",
            "c-x.e0.0123456789abcdef0123456789abcdef.quorate",
            "c-x.e1.e2.0123456789abcdef0123456789abcdef.quorate",
            long.as_str(),
        ] {
            assert!(text.parse::<PeerName>().is_err(), "{text:?} was taken");
        }
        let bad = PeerName {
            cluster: 1,
            identity: Identity::Client("a.b".into()),
            generation: 0,
        };
        assert_eq!(bad.to_dns(), Err(IdentityError::ClientName("a.b".into())));
    }

    #[test]
    fn a_certificate_must_have_exactly_one_name() {
        let one = "n-0000000000000001.0123456789abcdef0123456789abcdef.quorate";
        let two = "n-0000000000000002.0123456789abcdef0123456789abcdef.quorate";
        let read = |names: &[&str]| PeerName::from_certificate(&certificate(names));

        let expected = PeerName {
            cluster: CLUSTER,
            identity: Identity::Node(1),
            generation: 0,
        };
        assert_eq!(read(&[one]), Ok(expected.clone()));
        assert_eq!(read(&[one, "db1.example.org", "10.0.0.1"]), Ok(expected));
        assert_eq!(read(&["db1.example.org"]), Err(IdentityError::NoName));
        assert_eq!(read(&[]), Err(IdentityError::NoName));
        assert_eq!(read(&[one, two]), Err(IdentityError::SeveralNames(2)));
        assert_eq!(
            read(&[one, "x.QUORATE"]),
            Err(IdentityError::SeveralNames(2))
        );
        assert!(matches!(
            read(&["x.quorate"]),
            Err(IdentityError::Malformed(_))
        ));
        let garbage = CertificateDer::from(vec![0x30, 0x03, 1, 2, 3]);
        assert!(matches!(
            PeerName::from_certificate(&garbage),
            Err(IdentityError::Unreadable(_))
        ));
    }
}

//! The files of identities, and the error messages when one of them is wrong.

use std::fs;
use std::path::Path;

use quorate_transport::{
    CaError, CertificateAuthority, Credentials, CredentialsError, Identity, PeerName, PendingKey,
};

use crate::common::{CLUSTER, DAY, client, forge, hours, node_name};

#[test]
fn generated_keys_use_p256() {
    let dir = tempfile::tempdir().unwrap();
    let authority = CertificateAuthority::create(CLUSTER).unwrap();
    authority.save(dir.path()).unwrap();
    let ca_key = fs::read_to_string(dir.path().join("ca.key")).unwrap();
    let node_key = PendingKey::generate().unwrap().pem();
    for pem in [ca_key, node_key] {
        let key = rcgen::KeyPair::from_pem(&pem).unwrap();
        assert_eq!(key.algorithm(), &rcgen::PKCS_ECDSA_P256_SHA256);
    }
}

#[test]
fn a_ca_is_saved_loaded_and_never_overwritten() {
    let dir = tempfile::tempdir().unwrap();
    let home = dir.path().join("ca");
    let authority = CertificateAuthority::create(CLUSTER).unwrap();
    authority.save(&home).unwrap();
    #[cfg(unix)]
    {
        use std::os::unix::fs::PermissionsExt;
        let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
        assert_eq!(mode(&home.join("ca.key")), 0o600);
        assert_eq!(mode(&home), 0o700);
    }
    let error = CertificateAuthority::create(2)
        .unwrap()
        .save(&home)
        .unwrap_err();
    assert!(matches!(error, CaError::Exists(_)), "{error}");
    assert!(
        error.to_string().contains("ca.pem already exists"),
        "{error}"
    );

    // Certificates of the loaded CA work together with those of the original one.
    let loaded = CertificateAuthority::load(&home).unwrap();
    assert_eq!(loaded.cluster(), CLUSTER);
    assert_eq!(loaded.certificate_pem(), authority.certificate_pem());
    let issued = loaded.issue(&Identity::Node(7), DAY).unwrap();
    let certificate = dir.path().join("node.pem");
    let key = dir.path().join("node.key");
    issued.save(&certificate, &key).unwrap();
    assert!(matches!(
        issued.save(&certificate, &key),
        Err(CaError::Exists(_))
    ));
    let credentials = Credentials::load(&home.join("ca.pem"), &certificate, &key).unwrap();
    assert_eq!(
        credentials.name(),
        &PeerName {
            cluster: CLUSTER,
            identity: Identity::Node(7),
            generation: 0,
        }
    );
    let left = credentials
        .validity()
        .until
        .duration_since(std::time::SystemTime::now())
        .unwrap();
    assert!(left <= DAY && left > DAY / 2, "{left:?}");
}

#[test]
fn errors_name_the_broken_ca_file() {
    let dir = tempfile::tempdir().unwrap();
    let says = |text: &str| {
        let error = CertificateAuthority::load(dir.path())
            .unwrap_err()
            .to_string();
        assert!(error.contains(text), "{error}");
    };
    says("ca.pem does not exist");
    CertificateAuthority::create(CLUSTER)
        .unwrap()
        .save(dir.path())
        .unwrap();
    let other = tempfile::tempdir().unwrap();
    CertificateAuthority::create(CLUSTER)
        .unwrap()
        .save(other.path())
        .unwrap();
    fs::copy(other.path().join("ca.key"), dir.path().join("ca.key")).unwrap();
    says("ca.key: key does not match any certificate");
    fs::write(dir.path().join("ca.key"), "nonsense").unwrap();
    says("ca.key: no PEM private key found");
    fs::remove_file(dir.path().join("ca.key")).unwrap();
    says("ca.key does not exist");
    let node = CertificateAuthority::create(CLUSTER)
        .unwrap()
        .issue(&Identity::Node(1), DAY)
        .unwrap();
    fs::write(dir.path().join("ca.pem"), node.certificate_pem).unwrap();
    fs::write(dir.path().join("ca.key"), node.key_pem).unwrap();
    says("ca.pem: not a CA certificate");
}

#[test]
fn a_certificate_does_not_outlive_its_ca_and_names_are_checked() {
    let authority = CertificateAuthority::create(CLUSTER).unwrap();
    let issued = authority
        .issue(&client(), std::time::Duration::MAX)
        .unwrap();
    let forever = Credentials::from_pem(
        authority.certificate_pem(),
        issued.certificate_pem,
        issued.key_pem,
    )
    .unwrap();
    assert!(forever.validity().until < std::time::SystemTime::now() + DAY * 366 * 10);
    let error = authority
        .issue(&Identity::Client("No Spaces".into()), DAY)
        .unwrap_err();
    assert!(
        error
            .to_string()
            .contains("invalid client name \"No Spaces\""),
        "{error}"
    );
}

/// A directory with valid files. Each test makes one of them invalid.
struct CertificateDir {
    dir: tempfile::TempDir,
    authority: CertificateAuthority,
}

impl CertificateDir {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let authority = CertificateAuthority::create(CLUSTER).unwrap();
        let issued = authority.issue(&Identity::Node(1), DAY).unwrap();
        let home = CertificateDir { dir, authority };
        home.write("ca.pem", home.authority.certificate_pem());
        home.write("node.pem", &issued.certificate_pem);
        home.write("node.key", &issued.key_pem);
        home
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.dir.path().join(name), text).unwrap();
    }

    fn load(&self) -> Result<Credentials, CredentialsError> {
        let path = |name: &str| self.dir.path().join(name);
        Credentials::load(&path("ca.pem"), &path("node.pem"), &path("node.key"))
    }

    fn says(&self, words: &[&str]) {
        let error = self.load().unwrap_err().to_string();
        for word in words {
            assert!(error.contains(word), "\"{error}\" lacks \"{word}\"");
        }
    }
}

#[test]
fn missing_and_empty_files_are_named() {
    let home = CertificateDir::new();
    home.load().unwrap();
    fs::remove_file(home.dir.path().join("node.key")).unwrap();
    home.says(&[
        "failed to read the private key",
        "node.key",
        "check the configured path",
    ]);
    home.write("node.key", "");
    home.says(&["node.key: no PEM private key found"]);
    home.write("node.pem", "hello");
    home.says(&["node.pem: no PEM certificate found"]);
    home.write(
        "node.pem",
        "-----BEGIN CERTIFICATE-----\n!!!!\n-----END CERTIFICATE-----\n",
    );
    home.says(&["node.pem: malformed PEM"]);
    home.write(
        "node.pem",
        "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n",
    );
    home.says(&["node.pem: malformed certificate"]);
}

#[test]
fn files_that_do_not_belong_together_are_named() {
    let home = CertificateDir::new();
    let second = home.authority.issue(&Identity::Node(2), DAY).unwrap();
    home.write("node.key", &second.key_pem);
    home.says(&[
        "private key",
        "node.key does not match certificate",
        "node.pem",
    ]);

    let home = CertificateDir::new();
    home.write(
        "ca.pem",
        CertificateAuthority::create(CLUSTER)
            .unwrap()
            .certificate_pem(),
    );
    home.says(&["node.pem was not issued by the CA in", "ca.pem"]);
    home.write(
        "ca.pem",
        CertificateAuthority::create(CLUSTER + 1)
            .unwrap()
            .certificate_pem(),
    );
    home.says(&[
        "node.pem was not issued by the CA in",
        "ca.pem (unknown issuer)",
    ]);
}

#[test]
fn dates_and_names_are_checked_at_load() {
    let home = CertificateDir::new();
    let spoil = |names: &[String], from, until| {
        let forged = forge(&home.authority, names, from, until);
        home.write("node.pem", &forged.certificate_pem);
        home.write("node.key", &forged.key_pem);
    };
    let name = node_name(1, CLUSTER);
    let until = hours(-24);
    spoil(std::slice::from_ref(&name), hours(-48), until);
    home.says(&[
        "node.pem expired on",
        &until.date().to_string(),
        "certificates renew --offline",
    ]);
    spoil(std::slice::from_ref(&name), hours(24), hours(48));
    home.says(&["node.pem is not valid before", "check the system clock"]);
    spoil(&[name, node_name(2, CLUSTER)], hours(-1), hours(1));
    home.says(&["node.pem: certificate contains 2 subject alternative names"]);
    spoil(&[], hours(-1), hours(1));
    home.says(&["node.pem: certificate contains no subject alternative name"]);
}

#[test]
fn a_new_certificate_is_valid_for_a_clock_that_is_hours_behind() {
    let authority = CertificateAuthority::create(CLUSTER).unwrap();
    let issued = authority.issue(&Identity::Node(1), DAY).unwrap();
    for pem in [&issued.certificate_pem, authority.certificate_pem()] {
        let (_, pem) = x509_parser::pem::parse_x509_pem(pem.as_bytes()).unwrap();
        let parsed = pem.parse_x509().unwrap();
        let from = parsed.validity().not_before.to_datetime();
        assert!(from <= hours(-23), "valid from {from}");
    }
}

#[test]
fn the_matching_key_is_found_among_several_in_a_file() {
    let authority = CertificateAuthority::create(CLUSTER).unwrap();
    let issue = || authority.issue(&Identity::Node(1), DAY).unwrap();
    let old = issue();
    let new = issue();
    let other = issue();
    let both = format!("{}{}", old.key_pem, new.key_pem);
    let ca = authority.certificate_pem();
    for issued in [&old, &new] {
        Credentials::from_pem(ca, &issued.certificate_pem, &both).unwrap();
    }
    let error = Credentials::from_pem(ca, other.certificate_pem, both).unwrap_err();
    assert!(
        matches!(error, CredentialsError::KeyMismatch { .. }),
        "{error:?}"
    );
}

#[test]
fn only_the_key_of_a_signing_request_is_used() {
    let authority = CertificateAuthority::create(CLUSTER).unwrap();
    let key = PendingKey::generate().unwrap();
    let other = PendingKey::generate().unwrap();
    let signed = authority
        .sign(key.request(), &Identity::Node(3), 0, DAY)
        .unwrap();
    let ca = authority.certificate_pem();
    let credentials = Credentials::from_pem(ca, &signed, key.pem()).unwrap();
    assert_eq!(credentials.name().identity, Identity::Node(3));
    assert!(Credentials::from_pem(ca, &signed, other.pem()).is_err());

    // One byte of the key is changed, so the sender does not have the private key.
    let mut forged = key.request().to_vec();
    let middle = forged.len() / 2;
    forged[middle] ^= 1;
    for wrong in [&forged[..], b"", b"nonsense"] {
        let rejected = authority.sign(wrong, &Identity::Node(3), 0, DAY);
        assert!(matches!(rejected, Err(CaError::Request(_))));
    }
}

#[test]
fn the_ca_expiry_is_that_of_the_path_that_validates_the_certificate() {
    use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};

    let ca = |name: &str, year| {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.not_after = rcgen::date_time_ymd(year, 1, 1);
        params
    };
    let [root_key, middle_key, other_key, leaf_key] =
        [(); 4].map(|()| KeyPair::generate().unwrap());
    let root = |year| ca("root", year).self_signed(&root_key).unwrap().pem();
    let other = |year| ca("other", year).self_signed(&other_key).unwrap().pem();
    let root_issuer = Issuer::new(ca("root", 2300), &root_key);
    let middle = ca("middle", 2200)
        .signed_by(&middle_key, &root_issuer)
        .unwrap()
        .pem();
    let name = PeerName {
        cluster: CLUSTER,
        identity: client(),
        generation: 0,
    };
    let leaf = CertificateParams::new(vec![name.to_dns().unwrap()])
        .unwrap()
        .signed_by(&leaf_key, &Issuer::new(ca("middle", 2200), &middle_key))
        .unwrap();
    let chain = leaf.pem() + &middle;

    for (case, trusted, year) in [
        ("the issuer is trusted", middle.clone(), 2200),
        ("the intermediate expires first", root(2300), 2200),
        ("the root expires first", root(2100), 2100),
        ("an unused CA expires first", other(2100) + &middle, 2200),
        ("an unused CA expires last", other(2300) + &middle, 2200),
        ("the root was extended", root(2100) + &root(2150), 2150),
    ] {
        let credentials = Credentials::from_pem(trusted, &chain, leaf_key.serialize_pem()).unwrap();
        let expected = rcgen::date_time_ymd(year, 1, 1).into();
        assert_eq!(credentials.ca_expiry(), Some(expected), "{case}");
    }
}

#[test]
fn a_certificate_is_renewed_in_its_last_third_and_at_most_a_month_before_its_end() {
    let authority = CertificateAuthority::create(CLUSTER).unwrap();
    for (valid, before) in [(3 * DAY, DAY), (3600 * DAY, 30 * DAY)] {
        let issued = authority.issue(&client(), valid).unwrap();
        let credentials = Credentials::from_pem(
            authority.certificate_pem(),
            issued.certificate_pem,
            issued.key_pem,
        );
        let validity = credentials.unwrap().validity();
        assert_eq!(
            validity.until.duration_since(validity.since).unwrap(),
            valid
        );
        assert_eq!(
            validity
                .until
                .duration_since(validity.renewal_due_time())
                .unwrap(),
            before
        );
    }
}

//! The certificate and key of a node or a client on disk.
//!
//! Two files cannot be replaced in one atomic step. But the key file may contain several keys, and
//! the one that matches the certificate is used. A replacement therefore has three steps: add the
//! new key to the key file, replace the certificate, and remove the old key. The files match after
//! each step, so a crash between two steps is harmless.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, fchown};
use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_protocol::read_text;
use quorate_transport::{
    CertificateAuthority, Credentials, CredentialsError, PeerName, PemText, PendingKey,
};

/// The paths of the certificate files of a node or a client.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CertificatePaths {
    /// The certificates of the cluster's CA.
    pub ca: PathBuf,
    /// The certificate.
    pub certificate: PathBuf,
    /// Its private key.
    pub key: PathBuf,
}

impl CertificatePaths {
    /// The files `ca.pem`, `STEM.pem` and `STEM.key` in a directory.
    #[must_use]
    pub fn in_dir(dir: &Path, stem: &str) -> CertificatePaths {
        CertificatePaths {
            ca: dir.join("ca.pem"),
            certificate: dir.join(format!("{stem}.pem")),
            key: dir.join(format!("{stem}.key")),
        }
    }

    /// The path of the signing request for an external CA.
    #[must_use]
    pub fn request(&self) -> PathBuf {
        self.certificate.with_extension("csr")
    }

    /// Replaces the key and the certificate. `name` must be that of the old certificate, so that
    /// revoking it also covers the new one. For an external CA, this instead adds a key to the key
    /// file and writes a [signing request](CertificatePaths::request).
    ///
    /// # Errors
    /// A description of the error. The certificate and the key on disk still match then.
    pub fn renew(
        &self,
        authority: &CertificateAuthority,
        name: &PeerName,
        valid: Duration,
    ) -> Result<(), String> {
        let key = PendingKey::generate().map_err(|error| error.to_string())?;
        let written = if authority.is_external() {
            let request = authority
                .external_request(&key, &name.identity, name.generation)
                .map_err(|error| error.to_string())?;
            self.add_key(&key.pem())
                .and_then(|()| replace_file(&self.request(), request.as_bytes(), 0o644))
        } else {
            let signed = authority.sign(key.request(), &name.identity, name.generation, valid);
            let certificate = signed.map_err(|error| error.to_string())?;
            self.credentials_with(&certificate, &key.pem())?;
            self.replace(&certificate, &key.pem())
        };
        written.map_err(|error| format!("failed to renew {}: {error}", self.certificate.display()))
    }

    pub(crate) fn read(&self) -> Result<[PemText; 3], CredentialsError> {
        Ok([
            PemText::read(&self.ca, "the CA certificate")?,
            PemText::read(&self.certificate, "the certificate")?,
            PemText::read(&self.key, "the private key")?,
        ])
    }

    /// Reads the private key.
    pub(crate) fn read_key(&self) -> Result<String, String> {
        read_text(&self.key)
            .map_err(|error| format!("failed to read {}: {error}", self.key.display()))
    }

    #[cfg(test)]
    fn load(&self) -> Result<Credentials, CredentialsError> {
        Credentials::load(&self.ca, &self.certificate, &self.key)
    }

    /// Combines the CA's certificates on disk with this certificate and key.
    pub(crate) fn credentials_with(
        &self,
        certificate: &str,
        key: &str,
    ) -> Result<Credentials, String> {
        let ca = PemText::read(&self.ca, "the CA certificate").map_err(|e| e.to_string())?;
        let certificate = PemText::new(certificate, "the new certificate");
        let key = PemText::new(key, "the private key");
        Credentials::new(&ca, &certificate, &key).map_err(|error| error.to_string())
    }

    /// Replaces the certificate and the key.
    ///
    /// # Errors
    /// If two of the paths are the same file, or if the operating system reports an error. The
    /// certificate and the key on disk still match then.
    pub(crate) fn replace(&self, certificate: &str, key: &str) -> io::Result<()> {
        // Check that the paths refer to different files. Otherwise, replacing one would overwrite
        // another.
        let paths = [&self.ca, &self.certificate, &self.key].map(fs::canonicalize);
        let [ca, certificate_file, key_file] = paths;
        let ca = ca?;
        let certificate_file = certificate_file?;
        let key_file = key_file?;
        if certificate_file == key_file || ca == certificate_file || ca == key_file {
            return Err(io::Error::other(
                "CA certificate, node certificate and private key must be in separate files",
            ));
        }
        self.add_key(key)?;
        replace_file(&self.certificate, certificate.as_bytes(), 0o644)?;
        // Only warn if the old key cannot be removed, because an extra key in the file is harmless.
        if let Err(error) = replace_file(&self.key, key.as_bytes(), 0o600) {
            tracing::warn!(file = %self.key.display(), %error, "failed to remove the old private \
                key from the key file");
        }
        Ok(())
    }

    fn add_key(&self, key: &str) -> io::Result<()> {
        let old = read_text(&self.key)?;
        // The key is already present if an earlier attempt failed after this step.
        if old.contains(key) {
            return Ok(());
        }
        let both = format!("{}\n{key}", old.trim_end());
        replace_file(&self.key, both.as_bytes(), 0o600)
    }
}

/// Replaces the contents of a file atomically and durably. Writes them to `PATH.new` first.
///
/// # Errors
/// If the operating system reports an error. The file may then still have its old contents.
pub fn replace_file(path: &Path, contents: &[u8], mode: u32) -> io::Result<()> {
    let mut temp_path = path.as_os_str().to_owned();
    temp_path.push(".new");
    let temp_path = PathBuf::from(temp_path);
    // Remove any temporary file left by a crash, because its mode may differ.
    match fs::remove_file(&temp_path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let mut file = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(mode)
        .open(&temp_path)?;
    // When running as root, preserve the file's owner, so that the service can still read the file.
    if file.metadata()?.uid() == 0
        && let Ok(old) = fs::metadata(path)
        && old.uid() != 0
    {
        fchown(&file, Some(old.uid()), Some(old.gid()))?;
    }
    file.write_all(contents)?;
    file.sync_all()?;
    fs::rename(&temp_path, path)?;
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty());
    File::open(dir.unwrap_or(Path::new(".")))?.sync_all()
}

#[cfg(test)]
mod tests {
    use quorate_transport::Identity;

    use super::*;

    const DAY: Duration = Duration::from_secs(86_400);

    #[test]
    fn a_failed_replacement_keeps_the_old_pair() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        let authority = CertificateAuthority::create(7).unwrap();
        fs::write(path("ca.pem"), authority.certificate_pem()).unwrap();
        let issue = |days| authority.issue(&Identity::Node(1), days * DAY).unwrap();
        let old = issue(1);
        let new = issue(2);
        let both = format!("{}{}", old.certificate_pem, old.key_pem);
        fs::write(path("both.pem"), &both).unwrap();
        let mut files = CertificatePaths {
            ca: path("ca.pem"),
            certificate: path("both.pem"),
            key: path("./both.pem"),
        };
        let rejected = files.replace(&new.certificate_pem, &new.key_pem);
        assert!(rejected.unwrap_err().to_string().contains("separate files"));
        assert_eq!(fs::read_to_string(path("both.pem")).unwrap(), both);

        // The old key has no trailing newline. If the new certificate cannot be written, the old
        // pair must still match.
        files.certificate = path("node.pem");
        files.key = path("node.key");
        fs::write(&files.certificate, &old.certificate_pem).unwrap();
        fs::write(&files.key, old.key_pem.trim_end()).unwrap();
        fs::create_dir(path("node.pem.new")).unwrap();
        assert!(files.replace(&new.certificate_pem, &new.key_pem).is_err());
        let before = files.load().unwrap().validity();
        fs::write(&files.certificate, &new.certificate_pem).unwrap();
        assert!(before.until < files.load().unwrap().validity().until);
    }

    #[test]
    fn certificate_and_key_match_after_every_step() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        let files = CertificatePaths {
            ca: path("ca.pem"),
            certificate: path("node.pem"),
            key: path("node.key"),
        };
        let authority = CertificateAuthority::create(7).unwrap();
        fs::write(&files.ca, authority.certificate_pem()).unwrap();
        let old = authority.issue(&Identity::Node(1), DAY).unwrap();
        old.save(&files.certificate, &files.key).unwrap();
        let new = authority.issue(&Identity::Node(1), 2 * DAY).unwrap();

        // The states that a crash leaves after the first step, and after the second.
        let both = format!("{}{}", old.key_pem, new.key_pem);
        replace_file(&files.key, both.as_bytes(), 0o600).unwrap();
        let before = files.load().unwrap().validity();
        replace_file(&files.certificate, new.certificate_pem.as_bytes(), 0o644).unwrap();
        let after = files.load().unwrap().validity();
        assert!(before.until < after.until);

        // A complete replacement, starting from such a state.
        let last = authority.issue(&Identity::Node(1), 3 * DAY).unwrap();
        fs::write(path("node.key.new"), "torn").unwrap();
        files.replace(&last.certificate_pem, &last.key_pem).unwrap();
        assert!(after.until < files.load().unwrap().validity().until);
        assert_eq!(fs::read_to_string(&files.key).unwrap(), last.key_pem);
        let mode = std::os::unix::fs::PermissionsExt::mode(
            &fs::metadata(&files.key).unwrap().permissions(),
        );
        assert_eq!(mode & 0o777, 0o600);
        assert_eq!(
            fs::read_dir(dir.path()).unwrap().count(),
            3,
            "no draft is left"
        );
    }
}

//! Backup locations: opens a directory, or the object storage that a URL and the environment
//! describe.

use std::collections::BTreeMap;
use std::io;
use std::path::{self, PathBuf};
use std::sync::Arc;

use futures_util::{StreamExt as _, TryStreamExt as _};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{Error as StoreError, ObjectMeta, ObjectStore, ObjectStoreScheme};
use url::Url;
use walkdir::WalkDir;

use crate::error::Error;

/// The largest transfer that fits into the library's timeout of 30 seconds on a slow link.
const SMALL_TRANSFER_BYTES_MAX: u64 = 256 << 10;

/// Standard variables that `object_store` does not read, each with its URL schemes and a remedy.
const IGNORED_VARIABLES: [(&str, &[&str], &str); 5] = [
    (
        "AWS_PROFILE",
        S3,
        "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
    ),
    ("AWS_CA_BUNDLE", S3, "SSL_CERT_FILE"),
    ("AZURE_STORAGE_ACCOUNT", AZURE, "AZURE_STORAGE_ACCOUNT_NAME"),
    ("AZURE_STORAGE_KEY", AZURE, "AZURE_STORAGE_ACCOUNT_KEY"),
    (
        "AZURE_STORAGE_CONNECTION_STRING",
        AZURE,
        "AZURE_STORAGE_ACCOUNT_NAME and AZURE_STORAGE_ACCOUNT_KEY",
    ),
];
const S3: &[&str] = &["s3", "s3a"];
const AZURE: &[&str] = &["az", "azure", "abfs", "abfss", "adl"];

/// The environment variables that configure object storage, by name.
pub(crate) type Variables = BTreeMap<String, String>;

/// The clients of one backup location.
#[derive(Clone)]
pub(crate) struct Storage {
    /// Retries a request that takes over 30 seconds.
    pub(crate) client: Arc<dyn ObjectStore>,
    /// Leaves the timeout to the caller, because it depends on the size of the transfer.
    bulk_client: Arc<dyn ObjectStore>,
    /// Names the variables that are set without effect, for error messages. Empty if there are
    /// none.
    pub(crate) hint: String,
    /// `None` for object storage.
    directory: Option<PathBuf>,
}

impl Storage {
    pub(crate) fn new(client: Arc<dyn ObjectStore>) -> Storage {
        Storage {
            bulk_client: Arc::clone(&client),
            client,
            hint: String::new(),
            directory: None,
        }
    }

    pub(crate) fn open(location: &str, variables: &Variables) -> Result<Storage, Error> {
        let opened = match local_directory(location) {
            Some(path) if !path.is_dir() => Err("no such directory".to_owned()),
            Some(path) => Storage::open_directory(path).map_err(|error| error.to_string()),
            None => Storage::open_url(location, variables),
        };
        opened.map_err(|reason| Error::Destination {
            given: redact_location(location),
            reason,
        })
    }

    fn open_directory(path: PathBuf) -> Result<Storage, StoreError> {
        let client = LocalFileSystem::new_with_prefix(&path)?
            .with_fsync(true)
            .with_automatic_cleanup(true);
        Ok(Storage {
            directory: Some(path),
            ..Storage::new(Arc::new(client))
        })
    }

    fn open_url(location: &str, variables: &Variables) -> Result<Storage, String> {
        let url = Url::parse(location).map_err(|error| error.to_string())?;
        if let Ok((ObjectStoreScheme::Memory, _)) = ObjectStoreScheme::parse(&url) {
            return Err("memory stores nothing durably".to_owned());
        }
        if let Some(endpoint) = variables.get("AWS_ENDPOINT_URL")
            && url.scheme() == "s3"
            && endpoint.starts_with("http:")
            && !variables.contains_key("AWS_ALLOW_HTTP")
        {
            return Err(format!(
                "AWS_ENDPOINT_URL {} is not encrypted; set AWS_ALLOW_HTTP=true to allow plain HTTP",
                redact_location(endpoint)
            ));
        }
        // Only the first provider installation in a process succeeds, so ignore the error.
        #[expect(deprecated, reason = "ring, our only provider, is not post-quantum")]
        let _ = rustls::crypto::ring::default_provider().install_default();
        let hint = ignored_variables_hint(&url, variables);
        let connect = |timeout| connect(&url, variables, timeout).map_err(|error| error + &hint);
        Ok(Storage {
            client: connect("30s")?,
            bulk_client: connect("1d")?,
            hint,
            directory: None,
        })
    }

    /// Lists up to `limit` objects under `folder`.
    ///
    /// `object_store` ends a listing at a name with an empty segment or a control character, which
    /// only foreign objects have. Ignoring that error would hide backups, so the listing is
    /// repeated without them. In object storage, that works only for names that sort before all of
    /// ours, such as `FOLDER//notes.txt`.
    pub(crate) async fn list(
        &self,
        folder: &Path,
        limit: usize,
    ) -> Result<Vec<ObjectMeta>, StoreError> {
        let listed = self
            .client
            .list(Some(folder))
            .take(limit)
            .try_collect()
            .await;
        if !matches!(listed, Err(StoreError::InvalidPath { .. })) {
            return listed;
        }
        if let Some(root) = self.directory.clone() {
            let folder = root.join(folder.as_ref());
            return tokio::task::spawn_blocking(move || list_valid_files(&root, &folder, limit))
                .await?
                .map_err(|error| StoreError::Generic {
                    store: "LocalFileSystem",
                    source: Box::new(error),
                });
        }
        // Our names start with a digit or a letter, and have more than one character.
        let offset = folder.clone().join("0");
        self.client
            .list_with_offset(Some(folder), &offset)
            .take(limit)
            .try_collect()
            .await
    }

    /// Returns the names of the top-level folders, from at most `limit` objects.
    pub(crate) async fn folder_names(&self, limit: usize) -> Result<Vec<String>, StoreError> {
        let paths = match self.client.list_with_delimiter(None).await {
            Ok(listed) => listed.common_prefixes,
            Err(StoreError::InvalidPath { .. }) => {
                let objects = self.list(&Path::ROOT, limit).await?;
                objects.into_iter().map(|object| object.location).collect()
            }
            Err(error) => return Err(error),
        };
        let names = paths
            .iter()
            .filter_map(|path| Some(path.parts().next()?.as_ref().to_owned()))
            .collect();
        Ok(names)
    }

    /// Returns the client for a transfer of this size.
    pub(crate) fn client_for(&self, bytes: u64) -> &dyn ObjectStore {
        if bytes <= SMALL_TRANSFER_BYTES_MAX {
            &*self.client
        } else {
            &*self.bulk_client
        }
    }
}

/// Lists up to `limit` files under `folder` whose paths from `root` are valid object names.
fn list_valid_files(
    root: &path::Path,
    folder: &path::Path,
    limit: usize,
) -> io::Result<Vec<ObjectMeta>> {
    let mut files = Vec::new();
    for entry in WalkDir::new(folder).follow_links(true) {
        let found = entry.and_then(|entry| Ok((entry.metadata()?, entry.into_path())));
        let (metadata, path) = match found.map_err(io::Error::from) {
            Ok(found) => found,
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            Err(error) => return Err(error),
        };
        let name = path.strip_prefix(root).ok().and_then(path::Path::to_str);
        // `object_store` writes to a temporary file, such as `NAME#1`.
        if let Some(name) = name
            && metadata.is_file()
            && !name.contains('#')
            && let Ok(location) = Path::parse(name)
        {
            files.push(ObjectMeta {
                location,
                last_modified: metadata.modified()?.into(),
                size: metadata.len(),
                e_tag: None,
                version: None,
            });
        }
        if files.len() == limit {
            break;
        }
    }
    Ok(files)
}

fn connect(
    url: &Url,
    variables: &Variables,
    timeout: &str,
) -> Result<Arc<dyn ObjectStore>, String> {
    // Files are deleted one at a time, and services that emulate Google Cloud Storage may lack its
    // batch endpoint.
    let mut defaults = vec![("google_disable_bulk_delete", "true"), ("timeout", timeout)];
    // S3 Object Lock requires a checksum. The variable is the AWS SDKs' setting for servers that
    // reject checksums.
    let calculation = variables.get("AWS_REQUEST_CHECKSUM_CALCULATION");
    if calculation.is_none_or(|value| !value.eq_ignore_ascii_case("when_required")) {
        defaults.push(("aws_checksum_algorithm", "sha256"));
    }
    let chosen = variables.iter().map(|(name, value)| (&**name, &**value));
    match object_store::parse_url_opts(url, defaults.into_iter().chain(chosen)) {
        Ok((store, path)) => Ok(Arc::new(PrefixStore::new(store, path))),
        // The error message quotes the URL, which may contain secrets.
        Err(error) => Err(error
            .to_string()
            .replace(url.as_str(), &redact_location(url.as_str()))),
    }
}

fn ignored_variables_hint(url: &Url, variables: &Variables) -> String {
    IGNORED_VARIABLES
        .iter()
        .filter(|(name, schemes, _)| {
            variables.contains_key(*name) && schemes.contains(&url.scheme())
        })
        .map(|(name, _, remedy)| format!("; {name} is not supported, so set {remedy}"))
        .collect()
}

/// Returns this process's storage variables. Requiring a provider prefix keeps unrelated variables
/// from matching short option names such as `region`.
///
/// # Errors
/// If one of them is not UTF-8.
pub(crate) fn storage_variables() -> Result<Variables, Error> {
    let mut variables = Variables::new();
    for (name, value) in std::env::vars_os() {
        let name = name.to_string_lossy();
        let prefixes = ["AWS_", "GOOGLE_", "AZURE_"];
        if name == "IDENTITY_ENDPOINT" || prefixes.iter().any(|prefix| name.starts_with(prefix)) {
            let Ok(value) = value.into_string() else {
                return Err(Error::Rejected(format!("variable {name} is not UTF-8")));
            };
            variables.insert(name.into_owned(), value);
        }
    }
    Ok(variables)
}

/// Returns the local directory of a backup location, or `None` for an object storage URL.
#[must_use]
pub fn local_directory(destination: &str) -> Option<PathBuf> {
    match Url::parse(destination) {
        Ok(url) if url.scheme() == "file" => url.to_file_path().ok(),
        Ok(_) => None,
        Err(_) => Some(destination.into()),
    }
}

/// Returns a backup location for display: without the user information and query of a URL, which
/// may contain a password or a signature. It does not parse the URL, which may be invalid.
#[must_use]
pub fn redact_location(location: &str) -> String {
    let Some((scheme, rest)) = location.split_once("://") else {
        return location.to_owned();
    };
    match (rest.rsplit_once('@'), rest.split_once('?')) {
        (None, None) => location.to_owned(),
        (Some((_, host_and_path)), None) => format!("{scheme}://***@{host_and_path}"),
        (None, Some((host_and_path, _))) => format!("{scheme}://{host_and_path}?***"),
        // Redact everything if the URL has both an `@` and a query, because either delimiter may be
        // part of a secret.
        (Some(_), Some(_)) => format!("{scheme}://***"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open_error(location: &str, variables: &[(&str, &str)]) -> Error {
        let variables = variables
            .iter()
            .map(|(a, b)| (a.to_string(), b.to_string()));
        Storage::open(location, &variables.collect()).err().unwrap()
    }

    #[test]
    fn errors_omit_the_secrets_of_a_location() {
        for (location, redacted) in [
            ("s3://id:hunter2/x@bucket/a", "'s3://***@bucket/a'"),
            ("ftp://id:hunter2 x@host/a", "'ftp://***@host/a'"),
            ("ftp://host/a?sig=hunter2", "'ftp://host/a?***'"),
            ("ftp://id:hunter2@host/a?sig=hunter2", "'ftp://***'"),
            ("/no/such@directory", "'/no/such@directory'"),
        ] {
            let error = open_error(location, &[]);
            assert!(error.to_string().contains(redacted), "{error}");
            assert!(!format!("{error:?}").contains("hunter2"), "{error:?}");
        }
    }

    #[test]
    fn memory_is_no_backup_location() {
        let error = open_error("memory:///a", &[]).to_string();
        assert!(error.contains("stores nothing"), "{error}");
    }

    #[test]
    fn errors_name_the_variables_without_effect() {
        let variables = [("AZURE_STORAGE_ACCOUNT", "shop"), ("AWS_PROFILE", "dev")];
        let error = open_error("azure://backups/a", &variables).to_string();
        assert!(
            error.contains("so set AZURE_STORAGE_ACCOUNT_NAME"),
            "{error}"
        );
        assert!(!error.contains("AWS_PROFILE"), "{error}");
    }
}

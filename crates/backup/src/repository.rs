//! The backup repository: object storage or a directory.

use std::fmt;
use std::ops::Range;
use std::path::{Path as FilePath, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{
    Error as StoreError, GetOptions, GetRange, GetResultPayload, ObjectMeta, ObjectStore,
    ObjectStoreExt as _,
};
use url::Url;

use crate::clock::{Clock, SystemClock};
use crate::error::Error;
use crate::key::{Key, SALT_BYTES, new_salt};

/// The timeout for one storage operation. Object storage clients give up earlier, so it mainly
/// covers network file systems, which block forever if their server is down.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(300);

/// The maximum number of files in a folder. It stops a listing if the storage returns entries
/// endlessly.
const FILES_MAX: usize = 2_000_000;

/// A backup location, and the key that encrypts its backups.
///
/// Each key has its own folder, so backups with different keys can share a location without
/// deleting each other's files.
#[derive(Clone)]
pub struct Repository {
    store: Arc<dyn ObjectStore>,
    key: Key,
    /// The folder for this key's backups, named after the key id.
    folder: String,
    clock: Arc<dyn Clock>,
    response_timeout: Duration,
    #[cfg(test)]
    pub(crate) faults: Arc<crate::model::FaultInjector>,
}

impl fmt::Debug for Repository {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Repository({}, {:?})", self.store, self.key)
    }
}

impl Repository {
    /// Opens a directory, or a URL such as `s3://bucket/path`. Object storage credentials come from
    /// the standard environment variables, such as `AWS_ACCESS_KEY_ID`. A directory must already
    /// exist, because a missing one may indicate an unmounted file system.
    ///
    /// # Errors
    /// [`Error::Destination`].
    pub fn open(destination: &str, key: Key) -> Result<Repository, Error> {
        let invalid = |reason: String| Error::Destination {
            given: redact_location(destination),
            reason,
        };
        let store = match local_directory(destination) {
            None => {
                let url = Url::parse(destination).map_err(|error| invalid(error.to_string()))?;
                // Only the first provider installation in a process succeeds, so ignore the error.
                #[expect(deprecated, reason = "ring, our only provider, is not post-quantum")]
                let _ = rustls::crypto::ring::default_provider().install_default();
                let endpoint = std::env::var("AWS_ENDPOINT_URL").unwrap_or_default();
                let is_unsafe = url.scheme() == "s3" && endpoint.starts_with("http:");
                if is_unsafe && std::env::var_os("AWS_ALLOW_HTTP").is_none() {
                    return Err(invalid(format!(
                        "AWS_ENDPOINT_URL {} is not encrypted; set AWS_ALLOW_HTTP=true to allow \
                         plain HTTP",
                        redact_location(&endpoint)
                    )));
                }
                let variables = std::env::vars()
                    .filter(|(name, _)| is_storage_variable(name))
                    .map(|(name, value)| (name.to_lowercase(), value));
                // Files are deleted one at a time, and services that emulate Google Cloud Storage
                // may lack its batch endpoint.
                let defaults = [("google_disable_bulk_delete".to_owned(), "true".to_owned())];
                let settings = defaults.into_iter().chain(variables);
                let (store, path) =
                    object_store::parse_url_opts(&url, settings).map_err(|error| {
                        // The error message quotes the URL, which may contain secrets.
                        let redacted = redact_location(url.as_str());
                        invalid(error.to_string().replace(url.as_str(), &redacted))
                    })?;
                Arc::new(PrefixStore::new(store, path)) as Arc<dyn ObjectStore>
            }
            Some(path) if !path.is_dir() => {
                return Err(invalid("no such directory".to_owned()));
            }
            Some(path) => {
                Arc::new(open_directory(&path).map_err(|error| invalid(error.to_string()))?)
            }
        };
        Ok(Repository::new(store, key))
    }

    pub(crate) fn new(store: Arc<dyn ObjectStore>, key: Key) -> Repository {
        Repository {
            store,
            folder: key.id(),
            key,
            clock: Arc::new(SystemClock),
            response_timeout: RESPONSE_TIMEOUT,
            #[cfg(test)]
            faults: Arc::default(),
        }
    }

    /// Replaces the system clock.
    #[must_use]
    pub fn with_clock(self, clock: Arc<dyn Clock>) -> Repository {
        Repository { clock, ..self }
    }

    /// Sets the timeout for each storage operation.
    #[must_use]
    pub fn with_timeout(self, response_timeout: Duration) -> Repository {
        Repository {
            response_timeout,
            ..self
        }
    }

    pub(crate) fn shared_clock(&self) -> Arc<dyn Clock> {
        Arc::clone(&self.clock)
    }

    pub(crate) fn now_ms(&self) -> u64 {
        self.clock.now_ms()
    }

    pub(crate) fn key(&self) -> &Key {
        &self.key
    }

    /// Returns the full path of `folder` under this key's folder.
    pub(crate) fn path(&self, folder: &str) -> String {
        format!("{}/{folder}", self.folder)
    }

    /// Returns a message if the location contains backups that were encrypted with a different key.
    ///
    /// # Errors
    /// If the storage fails.
    pub async fn other_keys_warning(&self) -> Result<Option<String>, Error> {
        let listed = self.store.list_with_delimiter(None);
        let listed = self
            .run_with_timeout("list the backup location", listed)
            .await?;
        let has_other_keys = listed
            .common_prefixes
            .iter()
            .filter_map(Path::filename)
            .any(|name| {
                let is_hex = name.bytes().all(|byte| byte.is_ascii_hexdigit());
                name.len() == self.folder.len() && is_hex && *name != *self.folder
            });
        Ok(has_other_keys.then(|| "contains backups encrypted with a different key".to_owned()))
    }

    /// Runs a storage operation under the response timeout. `doing` describes it in errors.
    async fn run_with_timeout<T>(
        &self,
        doing: &str,
        work: impl Future<Output = Result<T, StoreError>>,
    ) -> Result<T, Error> {
        #[cfg(test)]
        let work = self.faults.inject(doing, work);
        match tokio::time::timeout(self.response_timeout, work).await {
            Ok(done) => done.map_err(|source| Error::storage(doing.to_owned(), source)),
            Err(_) => Err(Error::Timeout {
                doing: doing.to_owned(),
                after: self.response_timeout,
            }),
        }
    }

    pub(crate) async fn put(&self, path: &str, content: Vec<u8>) -> Result<(), Error> {
        #[cfg(test)]
        self.faults.check_space(&*self.store, content.len()).await?;
        let location = Path::from(path);
        let stored = self.store.put(&location, content.into());
        self.run_with_timeout(&format!("write {path}"), stored)
            .await
            .map(drop)
    }

    /// Reads an object. [`Error::Damaged`] if it does not exist, or if it has more than `bytes_max`
    /// bytes.
    pub(crate) async fn get(&self, path: &str, bytes_max: u64) -> Result<Bytes, Error> {
        self.read(path, GetOptions::default(), bytes_max).await
    }

    /// Reads a part of an object. [`Error::Damaged`] if it does not exist or is too short, or if
    /// the range is empty.
    pub(crate) async fn get_range(&self, path: &str, range: Range<u64>) -> Result<Bytes, Error> {
        if range.is_empty() {
            return Err(damaged(path));
        }
        let end = range.end;
        let length = range.end - range.start;
        let options = GetOptions {
            range: Some(GetRange::Bounded(range)),
            ..GetOptions::default()
        };
        match self.read(path, options, length).await {
            Ok(read) if read.len() as u64 == length => Ok(read),
            Ok(_) => Err(damaged(path)),
            Err(error @ (Error::Damaged { .. } | Error::Timeout { .. })) => Err(error),
            // Check the file size, because reading past the end of a truncated file also causes a
            // storage error.
            Err(error) => match self.store.head(&Path::from(path)).await {
                Ok(found) if found.size < end => Err(damaged(path)),
                _ => Err(error),
            },
        }
    }

    /// Reads at most `bytes_max` bytes, even if a server sends more than it has announced.
    async fn read(&self, path: &str, options: GetOptions, bytes_max: u64) -> Result<Bytes, Error> {
        let read = async {
            let found = self.store.get_opts(&Path::from(path), options).await?;
            if found.range.end - found.range.start > bytes_max {
                return Ok(None);
            }
            if matches!(found.payload, GetResultPayload::File(..)) {
                return found.bytes().await.map(Some);
            }
            let mut parts = found.into_stream();
            let mut read = Vec::new();
            while let Some(part) = parts.try_next().await? {
                if (read.len() + part.len()) as u64 > bytes_max {
                    return Ok(None);
                }
                read.extend_from_slice(&part);
            }
            Ok(Some(Bytes::from(read)))
        };
        match self.run_with_timeout(&format!("read {path}"), read).await {
            Ok(read) => read.ok_or_else(|| damaged(path)),
            Err(Error::Storage {
                source: StoreError::NotFound { .. },
                ..
            }) => Err(damaged(path)),
            Err(error) => Err(error),
        }
    }

    /// Lists all objects in one of this key's folders.
    pub(crate) async fn list(&self, folder: &str) -> Result<Vec<ObjectMeta>, Error> {
        let folder = self.path(folder);
        let listed = self
            .store
            .list(Some(&Path::from(&*folder)))
            .take(FILES_MAX + 1)
            .try_collect::<Vec<ObjectMeta>>();
        let listed = self
            .run_with_timeout(&format!("list {folder}"), listed)
            .await?;
        if listed.len() > FILES_MAX {
            Err(Error::Rejected(format!(
                "too many files in {folder} (limit {FILES_MAX}); use a new backup location"
            )))
        } else {
            Ok(listed)
        }
    }

    /// Deletes an object, if it exists.
    pub(crate) async fn delete(&self, path: &str) -> Result<(), Error> {
        let location = Path::from(path);
        let deleted = self.store.delete(&location);
        match self
            .run_with_timeout(&format!("delete {path}"), deleted)
            .await
        {
            Err(Error::Storage {
                source: StoreError::NotFound { .. },
                ..
            }) => Ok(()),
            deleted => deleted,
        }
    }

    /// Writes an object that consists of one encrypted block.
    pub(crate) async fn put_sealed(&self, path: &str, plain: &[u8]) -> Result<(), Error> {
        let salt = new_salt();
        let mut content = salt.to_vec();
        content.extend(self.key.cipher(path, &salt).seal(0, plain));
        self.put(path, content).await
    }

    /// Reads an object that [`Repository::put_sealed`] has written.
    pub(crate) async fn get_sealed(&self, path: &str, bytes_max: u64) -> Result<Vec<u8>, Error> {
        let content = self.get(path, bytes_max).await?;
        let opened = content
            .split_first_chunk::<SALT_BYTES>()
            .and_then(|(salt, rest)| self.key.cipher(path, salt).open(0, rest));
        opened.ok_or_else(|| damaged(path))
    }
}

pub(crate) fn damaged(path: &str) -> Error {
    Error::Damaged {
        path: path.to_owned(),
    }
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

/// Whether an environment variable configures object storage. Requiring a provider prefix keeps
/// unrelated variables from matching short option names such as `region`.
fn is_storage_variable(name: &str) -> bool {
    ["AWS_", "GOOGLE_", "AZURE_"]
        .iter()
        .any(|prefix| name.starts_with(prefix))
}

fn open_directory(path: &FilePath) -> Result<LocalFileSystem, object_store::Error> {
    let directory = LocalFileSystem::new_with_prefix(path)?;
    Ok(directory.with_fsync(true).with_automatic_cleanup(true))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_omit_the_secrets_of_a_location() {
        for (location, redacted) in [
            ("s3://id:hunter2/x@bucket/a", "'s3://***@bucket/a'"),
            ("ftp://id:hunter2 x@host/a", "'ftp://***@host/a'"),
            ("ftp://host/a?sig=hunter2", "'ftp://host/a?***'"),
            ("ftp://id:hunter2@host/a?sig=hunter2", "'ftp://***'"),
            ("/no/such@directory", "'/no/such@directory'"),
        ] {
            let error = Repository::open(location, Key::generate()).unwrap_err();
            assert!(error.to_string().contains(redacted), "{error}");
            assert!(!format!("{error:?}").contains("hunter2"), "{error:?}");
        }
    }
}

//! The backup repository: object storage or a directory.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt as _;
use object_store::path::Path;
use object_store::{
    Error as StoreError, GetOptions, GetRange, GetResultPayload, ObjectMeta, ObjectStoreExt as _,
};

use crate::clock::{Clock, SystemClock};
use crate::error::Error;
use crate::key::{Key, SALT_BYTES, new_salt};
use crate::location::{Storage, storage_variables};

/// The timeout for one storage operation, and for each [`BYTES_PER_TIMEOUT`] that it transfers.
/// Network file systems block forever if their server is down.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(300);

/// The least that a link must carry per timeout, which is about 220 kbit/s.
const BYTES_PER_TIMEOUT: u64 = 8 << 20;

/// The maximum number of files in a folder. It stops a listing if the storage returns entries
/// endlessly.
const FILES_MAX: usize = 2_000_000;

/// A backup location, and the key that encrypts its backups.
///
/// Each key has its own folder, so backups with different keys can share a location without
/// deleting each other's files.
#[derive(Clone)]
pub struct Repository {
    storage: Storage,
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
        write!(f, "Repository({}, {:?})", self.storage.client, self.key)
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
        let storage = Storage::open(destination, &storage_variables()?)?;
        Ok(Repository::with_storage(storage, key))
    }

    #[cfg(any(test, feature = "fuzzing"))]
    pub(crate) fn new(store: Arc<dyn object_store::ObjectStore>, key: Key) -> Repository {
        Repository::with_storage(Storage::new(store), key)
    }

    pub(crate) fn with_storage(storage: Storage, key: Key) -> Repository {
        Repository {
            storage,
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
        let listed = self.storage.folder_names(FILES_MAX);
        let names = self
            .run_with_timeout("list the backup location", listed)
            .await?;
        let has_other_keys = names.iter().any(|name| {
            let is_hex = name.bytes().all(|byte| byte.is_ascii_hexdigit());
            name.len() == self.folder.len() && is_hex && *name != self.folder
        });
        Ok(has_other_keys.then(|| "contains backups encrypted with a different key".to_owned()))
    }

    /// Runs a storage operation under the response timeout. `doing` describes it in errors.
    async fn run_with_timeout<T>(
        &self,
        doing: &str,
        work: impl Future<Output = Result<T, StoreError>>,
    ) -> Result<T, Error> {
        self.run_transfer(doing, 0, work).await
    }

    /// Runs a storage operation that transfers `bytes`, under a timeout that allows for them.
    async fn run_transfer<T>(
        &self,
        doing: &str,
        bytes: u64,
        work: impl Future<Output = Result<T, StoreError>>,
    ) -> Result<T, Error> {
        #[cfg(test)]
        let work = self.faults.inject(doing, work);
        let timeouts = u32::try_from(1 + bytes / BYTES_PER_TIMEOUT).unwrap_or(u32::MAX);
        let timeout = self.response_timeout.saturating_mul(timeouts);
        let doing = doing.to_owned();
        match tokio::time::timeout(timeout, work).await {
            Ok(done) => done.map_err(|source| Error::storage(doing, source, &self.storage.hint)),
            Err(_) => Err(Error::Timeout {
                doing,
                after: timeout,
            }),
        }
    }

    pub(crate) async fn put(&self, path: &str, content: Vec<u8>) -> Result<(), Error> {
        #[cfg(test)]
        self.faults
            .check_space(&*self.storage.client, content.len())
            .await?;
        let location = Path::from(path);
        let bytes = content.len() as u64;
        let stored = self
            .storage
            .client_for(bytes)
            .put(&location, content.into());
        self.run_transfer(&format!("write {path}"), bytes, stored)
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
            Err(
                error @ (Error::Damaged { .. } | Error::Archived { .. } | Error::Timeout { .. }),
            ) => Err(error),
            // Check the file size, because reading past the end of a truncated file also causes a
            // storage error.
            Err(error) => match self.storage.client.head(&Path::from(path)).await {
                Ok(found) if found.size < end => Err(damaged(path)),
                _ => Err(error),
            },
        }
    }

    /// Reads at most `bytes_max` bytes, even if a server sends more than it has announced.
    async fn read(&self, path: &str, options: GetOptions, bytes_max: u64) -> Result<Bytes, Error> {
        // Whole objects are manifests, which are far smaller than their limit.
        let bytes = if options.range.is_some() {
            bytes_max
        } else {
            0
        };
        let read = async {
            let client = self.storage.client_for(bytes);
            let found = client.get_opts(&Path::from(path), options).await?;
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
        match self
            .run_transfer(&format!("read {path}"), bytes, read)
            .await
        {
            Ok(read) => read.ok_or_else(|| damaged(path)),
            Err(Error::Storage {
                source: StoreError::NotFound { .. },
                ..
            }) => Err(damaged(path)),
            Err(error) if error.is_archived() => Err(Error::Archived {
                path: path.to_owned(),
            }),
            Err(error) => Err(error),
        }
    }

    /// Lists all objects in one of this key's folders.
    pub(crate) async fn list(&self, folder: &str) -> Result<Vec<ObjectMeta>, Error> {
        let folder = self.path(folder);
        let location = Path::from(&*folder);
        let listed = self.storage.list(&location, FILES_MAX + 1);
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
        let deleted = self.storage.client.delete(&location);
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

    /// Tries to delete objects that have no effect if they remain, as in a write-protected bucket.
    pub(crate) async fn delete_leftovers(&self, paths: impl IntoIterator<Item = &String>) {
        for path in paths {
            if let Err(error) = self.delete(path).await {
                tracing::debug!(%error, "failed to delete an obsolete backup manifest");
                if matches!(error, Error::Timeout { .. }) {
                    return;
                }
            }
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

//! Data files, similar to SSTables. Each holds the values of one key range of a sorted run,
//! followed by a key index.
//!
//! The values are in blocks of about 1 MiB. Each block belongs to one bucket. The index is the last
//! block. A comparison with the cluster reads only the indexes.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::task::JoinHandle;

use crate::error::Error;
use crate::key::{Cipher, new_salt};
use crate::manifest::{FileInfo, KeyPosition, encode};
use crate::repository::{Repository, damaged};
use crate::write::BackupPayload;

/// The target size of a block, in value bytes.
const BLOCK_BYTES: usize = 1 << 20;
/// The target size of a data file, in bytes.
const FILE_BYTES: usize = 64 << 20;
/// The maximum number of keys per file, which bounds the size of its index.
const FILE_KEYS: usize = 200_000;
/// The number of bytes to read ahead in a data file.
const READ_BYTES: u64 = 8 << 20;

/// A key's entry in the key index of a data file.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Entry {
    pub(crate) partition: u16,
    pub(crate) key: String,
    /// The version of the key's content, as in a [`Listing`](quorate_protocol::Listing).
    pub(crate) version: u64,
    /// Whether this entry is a tombstone. Only live keys have a value in the block.
    pub(crate) is_deleted: bool,
}

/// A block of values.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Block {
    pub(crate) bucket: String,
    pub(crate) at: u64,
    pub(crate) bytes: u64,
    pub(crate) entries: Vec<Entry>,
}

/// A change to a key since the previous backup.
#[derive(Clone, Debug)]
pub(crate) struct Change {
    pub(crate) partition: u16,
    pub(crate) key: String,
    pub(crate) version: u64,
    /// `None` if the key was deleted.
    pub(crate) content: Option<BackupPayload>,
}

/// Writes the data files of one sorted run.
pub(crate) struct RunWriter {
    repository: Repository,
    /// The repository folder to which the data files are uploaded.
    folder: String,
    /// The number of data files so far.
    count: usize,
    file: OpenFile,
    /// The file that is being uploaded while the next one is filled.
    upload: Option<JoinHandle<Result<(FileInfo, KeyPosition), Error>>>,
}

struct OpenFile {
    path: String,
    info: FileInfo,
    cipher: Cipher,
    data: Vec<u8>,
    blocks: Vec<Block>,
    keys: usize,
    /// The values of the current block, which has not been compressed and encrypted yet.
    contents: Vec<BackupPayload>,
    contents_bytes: usize,
}

impl OpenFile {
    fn new(repository: &Repository, folder: &str, number: usize) -> Self {
        let path = format!("{folder}/{number:05}");
        let salt = new_salt();
        OpenFile {
            cipher: repository.key().cipher(&path, &salt),
            info: FileInfo {
                path: path.clone(),
                salt,
                bytes: 0,
                keys_at: 0,
                buckets: Vec::new(),
            },
            path,
            data: Vec::new(),
            blocks: Vec::new(),
            keys: 0,
            contents: Vec::new(),
            contents_bytes: 0,
        }
    }

    fn end_block(&mut self) {
        let number = self.blocks.len().saturating_sub(1) as u64;
        let Some(block) = self.blocks.last_mut().filter(|block| block.bytes == 0) else {
            return;
        };
        let contents = std::mem::take(&mut self.contents);
        let sealed = self.cipher.seal(number, &encode(&contents));
        block.at = self.data.len() as u64;
        block.bytes = sealed.len() as u64;
        self.data.extend(sealed);
        self.contents_bytes = 0;
    }

    fn push(&mut self, bucket: &str, change: Change) {
        let starts_bucket = self
            .blocks
            .last()
            .is_some_and(|block| block.bucket != bucket);
        if self.contents_bytes >= BLOCK_BYTES || starts_bucket {
            self.end_block();
        }
        if self.blocks.last().is_none_or(|block| block.bytes > 0) {
            self.blocks.push(Block {
                bucket: bucket.to_owned(),
                at: 0,
                bytes: 0,
                entries: Vec::new(),
            });
            if self.info.buckets.last().is_none_or(|last| last != bucket) {
                self.info.buckets.push(bucket.to_owned());
            }
        }
        let block = self.blocks.last_mut().expect("a block was just added");
        block.entries.push(Entry {
            partition: change.partition,
            key: change.key,
            version: change.version,
            is_deleted: change.content.is_none(),
        });
        self.keys += 1;
        if let Some(content) = change.content {
            self.contents_bytes += content.bytes() + 64;
            self.contents.push(content);
        }
    }

    /// Uploads the file. Returns its description, and the position of its last key.
    async fn upload(mut self, repository: Repository) -> Result<(FileInfo, KeyPosition), Error> {
        self.end_block();
        let last = self.blocks.last().expect("a file has keys");
        let entry = last.entries.last().expect("a block has keys");
        let position = KeyPosition {
            bucket: last.bucket.clone(),
            partition: entry.partition,
            key: entry.key.clone(),
        };
        self.info.keys_at = self.data.len() as u64;
        let keys = self.cipher.seal(KEYS_BLOCK, &encode(&self.blocks));
        self.data.extend(keys);
        self.info.bytes = self.data.len() as u64;
        repository.put(&self.path, self.data).await?;
        Ok((self.info, position))
    }
}

/// The block number reserved for the key index.
pub(crate) const KEYS_BLOCK: u64 = u64::MAX;

impl RunWriter {
    pub(crate) fn new(repository: Repository, folder: String) -> Self {
        RunWriter {
            file: OpenFile::new(&repository, &folder, 0),
            repository,
            folder,
            count: 0,
            upload: None,
        }
    }

    /// Appends a change. Changes must be sorted by [`KeyPosition`].
    pub(crate) fn push(&mut self, bucket: &str, change: Change) {
        self.file.push(bucket, change);
    }

    /// Whether the current file should be uploaded before further changes are appended.
    pub(crate) fn is_full(&self) -> bool {
        self.file.data.len() >= FILE_BYTES || self.file.keys >= FILE_KEYS
    }

    /// Starts to upload the current file, unless it is empty. The previous upload must have been
    /// awaited.
    pub(crate) fn begin_upload(&mut self) {
        assert!(self.upload.is_none(), "one upload at a time");
        if self.file.keys == 0 {
            return;
        }
        self.count += 1;
        let next = OpenFile::new(&self.repository, &self.folder, self.count);
        let full = std::mem::replace(&mut self.file, next);
        self.upload = Some(tokio::spawn(full.upload(self.repository.clone())));
    }

    /// Waits for the upload in flight, if any. The future may be cancelled.
    pub(crate) async fn wait_for_upload(
        &mut self,
    ) -> Result<Option<(FileInfo, KeyPosition)>, Error> {
        let Some(upload) = &mut self.upload else {
            return Ok(None);
        };
        let uploaded = upload.await;
        self.upload = None;
        match uploaded {
            Ok(uploaded) => uploaded.map(Some),
            Err(error) => std::panic::resume_unwind(error.into_panic()),
        }
    }
}

/// Reads one data file.
pub(crate) struct FileReader {
    repository: Repository,
    info: FileInfo,
    cipher: Cipher,
    pub(crate) blocks: Vec<Block>,
    /// The read-ahead buffer, and its offset in the file.
    buffer: (u64, Bytes),
}

impl FileReader {
    /// Opens a file and reads its key index.
    pub(crate) async fn open(repository: &Repository, info: &FileInfo) -> Result<Self, Error> {
        let cipher = repository.key().cipher(&info.path, &info.salt);
        let sealed = repository
            .get_range(&info.path, info.keys_at..info.bytes)
            .await?;
        let plain = cipher.open(KEYS_BLOCK, &sealed);
        let blocks: Vec<Block> = plain
            .and_then(|plain| rmp_serde::from_slice(&plain).ok())
            .ok_or_else(|| damaged(&info.path))?;
        for block in &blocks {
            if block.at.saturating_add(block.bytes) > info.keys_at {
                return Err(damaged(&info.path));
            }
        }
        Ok(FileReader {
            repository: repository.clone(),
            info: info.clone(),
            cipher,
            blocks,
            buffer: (0, Bytes::new()),
        })
    }

    /// Reads the values of a block, in key order. Deleted keys have no value in the block.
    pub(crate) async fn contents(&mut self, number: usize) -> Result<Vec<BackupPayload>, Error> {
        let Block { at, bytes, .. } = self.blocks[number];
        let (from, read) = &self.buffer;
        let is_read = *from <= at && at + bytes <= from + read.len() as u64;
        if !is_read {
            let end = (at + bytes.max(READ_BYTES)).min(self.info.keys_at);
            let read = self.repository.get_range(&self.info.path, at..end).await?;
            self.buffer = (at, read);
        }
        let start = (at - self.buffer.0) as usize;
        let sealed = self.buffer.1.get(start..start + bytes as usize);
        let plain = sealed.and_then(|sealed| self.cipher.open(number as u64, sealed));
        let contents =
            plain.and_then(|plain| rmp_serde::from_slice::<Vec<BackupPayload>>(&plain).ok());
        contents.ok_or_else(|| damaged(&self.info.path))
    }
    pub(crate) fn info(&self) -> &FileInfo {
        &self.info
    }

    pub(crate) fn path(&self) -> String {
        self.info.path.clone()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use object_store::memory::InMemory;
    use quorate_protocol::Value;
    use serde_json::json;

    use super::*;
    use crate::key::Key;
    use crate::write::StoredValue;

    /// Stores a file with 100 bytes of values, and an index with one block at this position.
    async fn store_file(repository: &Repository, at: u64, bytes: u64) -> FileInfo {
        let mut file = OpenFile::new(repository, "data", 0);
        let block = Block {
            bucket: "carts".to_owned(),
            at,
            bytes,
            entries: Vec::new(),
        };
        let mut data = vec![0; 100];
        data.extend(file.cipher.seal(KEYS_BLOCK, &encode(&[block])));
        file.info.keys_at = 100;
        file.info.bytes = data.len() as u64;
        repository.put(&file.path, data).await.unwrap();
        file.info
    }

    #[tokio::test]
    async fn offsets_outside_the_file_are_damage() {
        let repository = Repository::new(Arc::new(InMemory::new()), Key::generate());
        for (at, bytes) in [(1, 100), (101, 0), (u64::MAX, 1), (1, u64::MAX)] {
            let info = store_file(&repository, at, bytes).await;
            let opened = FileReader::open(&repository, &info).await;
            assert!(matches!(opened, Err(Error::Damaged { .. })), "{at} {bytes}");
        }
        let mut info = store_file(&repository, 0, 100).await;
        assert!(FileReader::open(&repository, &info).await.is_ok());
        info.keys_at = info.bytes + 1;
        let opened = FileReader::open(&repository, &info).await;
        assert!(matches!(opened, Err(Error::Damaged { .. })));
    }

    #[test]
    fn unknown_fields_in_keys_and_values_are_ignored() {
        let entry = Entry {
            partition: 7,
            key: "ada".to_owned(),
            version: u64::MAX,
            is_deleted: false,
        };
        let block = Block {
            bucket: "carts".to_owned(),
            at: 0,
            bytes: 512,
            entries: vec![entry.clone()],
        };
        let content = BackupPayload::Values(vec![StoredValue {
            value: Value::new("milk"),
            expires_ms: Some(1),
        }]);
        let mut later = json!({ "block": block, "content": content });
        later["block"]["more"] = json!(["text"]);
        later["block"]["entries"][0]["more"] = json!({ "a": 1 });
        later["content"]["Values"][0]["more"] = json!(null);
        let block: Block = rmp_serde::from_slice(&encode(&later["block"])).unwrap();
        assert_eq!((&*block.bucket, block.entries), ("carts", vec![entry]));
        let read: BackupPayload = rmp_serde::from_slice(&encode(&later["content"])).unwrap();
        assert_eq!(read, content);
    }
}

//! Merges the sorted runs of an incremental backup. For each key, the newest run wins.

use std::cmp::Reverse;

use crate::error::Error;
use crate::file::{Entry, FileReader};
use crate::manifest::{FileInfo, KeyPosition, Manifest, Run};
use crate::repository::Repository;
use crate::write::BackupPayload;

/// A cursor over the keys of one sorted run.
struct RunReader {
    /// The files that are still to be read, in reverse order.
    files: Vec<FileInfo>,
    open: Option<FileReader>,
    block: usize,
    entry: usize,
    /// The number of live entries that precede the current one in its block.
    contents_before: usize,
    /// The block number and the values of the most recently read block.
    contents: Option<(usize, Vec<BackupPayload>)>,
}

impl RunReader {
    fn new(run: &Run) -> Self {
        RunReader {
            files: run.files.iter().rev().cloned().collect(),
            open: None,
            block: 0,
            entry: 0,
            contents_before: 0,
            contents: None,
        }
    }

    /// Returns the bucket name and the entry at the cursor.
    fn current(&self) -> Option<(&str, &Entry)> {
        let block = self.open.as_ref()?.blocks.get(self.block)?;
        Some((&block.bucket, block.entries.get(self.entry)?))
    }

    fn is_at(&self, position: &KeyPosition) -> bool {
        let current = self
            .current()
            .map(|(bucket, entry)| sort_key(bucket, entry));
        current == Some((&*position.bucket, position.partition, &*position.key))
    }

    fn is_deleted(&self) -> bool {
        self.current().is_none_or(|(_, entry)| entry.is_deleted)
    }

    fn advance(&mut self) {
        self.contents_before += usize::from(!self.is_deleted());
        self.entry += 1;
        if self.current().is_none() {
            self.block += 1;
            self.entry = 0;
            self.contents_before = 0;
        }
    }

    /// Opens the next file once the current one is exhausted. On failure, returns the file's
    /// metadata together with the error.
    #[expect(
        clippy::result_large_err,
        reason = "the only caller handles it at once"
    )]
    async fn open_next_file_if_needed(
        &mut self,
        repository: &Repository,
    ) -> Result<(), (FileInfo, Error)> {
        while self.current().is_none() {
            self.open = None;
            self.contents = None;
            let Some(next) = self.files.pop() else {
                return Ok(());
            };
            self.block = 0;
            self.entry = 0;
            self.contents_before = 0;
            match FileReader::open(repository, &next).await {
                Ok(file) => self.open = Some(file),
                Err(error) => return Err((next, error)),
            }
        }
        Ok(())
    }

    /// Reads the content of the current key.
    async fn read_content(&mut self) -> Result<BackupPayload, Error> {
        let file = self.open.as_mut().expect("there is a current key");
        if self
            .contents
            .as_ref()
            .is_none_or(|(block, _)| *block != self.block)
        {
            let contents = file.contents(self.block).await?;
            self.contents = Some((self.block, contents));
        }
        let (_, contents) = self.contents.as_ref().expect("they were just read");
        let content = contents.get(self.contents_before).cloned();
        content.ok_or_else(|| crate::repository::damaged(&file.path()))
    }
}

/// A key in a backup.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct BackupRecord {
    pub(crate) at: KeyPosition,
    pub(crate) version: u64,
    /// Only [`MergeReader::with_deleted`] returns such keys.
    pub(crate) is_deleted: bool,
    /// The content. `None` if it was not requested or cannot be read.
    pub(crate) content: Option<BackupPayload>,
}

/// Reads the keys of a backup in sort order, with a k-way merge of its runs.
pub(crate) struct MergeReader {
    repository: Repository,
    runs: Vec<RunReader>,
    /// Whether to read each key's values in addition to the key index.
    with_contents: bool,
    /// Whether to return the keys that the newest run records as deleted.
    with_deleted: bool,
    /// The files that could not be read.
    pub(crate) damaged: Vec<FileInfo>,
}

impl MergeReader {
    pub(crate) fn new(repository: &Repository, runs: &[Run], with_contents: bool) -> Self {
        MergeReader {
            repository: repository.clone(),
            runs: runs.iter().map(RunReader::new).collect(),
            with_contents,
            with_deleted: false,
            damaged: Vec::new(),
        }
    }

    /// Restricts the reader to files that contain at least one wanted bucket.
    pub(crate) fn retain_buckets(mut self, is_wanted: impl Fn(&str) -> bool) -> Self {
        for run in &mut self.runs {
            run.files
                .retain(|file| file.buckets.iter().any(|bucket| is_wanted(bucket)));
        }
        self
    }

    /// Selects whether [`MergeReader::next`] also returns deleted keys.
    pub(crate) fn with_deleted(mut self, with_deleted: bool) -> Self {
        self.with_deleted = with_deleted;
        self
    }

    /// Returns the next live key in a wanted bucket. Damaged files are skipped and added to
    /// `damaged`.
    ///
    /// # Errors
    /// If the storage fails.
    pub(crate) async fn next(
        &mut self,
        is_wanted: impl Fn(&str) -> bool,
    ) -> Result<Option<BackupRecord>, Error> {
        loop {
            for run in &mut self.runs {
                while let Err((file, error)) = run.open_next_file_if_needed(&self.repository).await
                {
                    record_damage(&mut self.damaged, &file, error)?;
                }
            }
            // The smallest key comes first. Among equal keys, the newest run wins.
            let first = self
                .runs
                .iter()
                .enumerate()
                .filter_map(|(index, run)| Some((index, run.current()?)))
                .min_by_key(|&(index, (bucket, entry))| (sort_key(bucket, entry), Reverse(index)));
            let Some((latest, (bucket, entry))) = first else {
                return Ok(None);
            };
            let found = BackupRecord {
                at: KeyPosition {
                    bucket: bucket.to_owned(),
                    partition: entry.partition,
                    key: entry.key.clone(),
                },
                version: entry.version,
                is_deleted: entry.is_deleted,
                content: None,
            };
            let is_live = !entry.is_deleted && is_wanted(bucket);
            let mut content = None;
            // If the newest value is damaged, fall back to an older one.
            for run in self.runs[..=latest].iter_mut().rev() {
                let has_value = run.is_at(&found.at) && !run.is_deleted();
                if !(is_live && self.with_contents && has_value) {
                    continue;
                }
                match run.read_content().await {
                    Ok(read) => {
                        content = Some(read);
                        break;
                    }
                    Err(error) => {
                        let file = run
                            .open
                            .as_ref()
                            .map(FileReader::info)
                            .expect("there is a current key")
                            .clone();
                        record_damage(&mut self.damaged, &file, error)?;
                    }
                }
            }
            for run in &mut self.runs {
                if run.is_at(&found.at) {
                    run.advance();
                }
            }
            if is_live || (self.with_deleted && is_wanted(&found.at.bucket)) {
                return Ok(Some(BackupRecord { content, ..found }));
            }
        }
    }
}

fn sort_key<'a>(bucket: &'a str, entry: &'a Entry) -> (&'a str, u16, &'a str) {
    (bucket, entry.partition, &entry.key)
}

/// Records a damaged file. Any other error is propagated.
fn record_damage(damaged: &mut Vec<FileInfo>, file: &FileInfo, error: Error) -> Result<(), Error> {
    match error {
        Error::Damaged { .. } => {
            if damaged.iter().all(|known| known.path != file.path) {
                damaged.push(file.clone());
            }
            Ok(())
        }
        error => Err(error),
    }
}

impl Manifest {
    /// Returns a reader over the merged runs of this backup.
    pub(crate) fn merge_reader(&self, repository: &Repository, with_contents: bool) -> MergeReader {
        MergeReader::new(repository, &self.runs, with_contents)
    }
}

//! Merges the sorted runs of an incremental backup. For each key, the newest run wins.

use crate::error::Error;
use crate::file::{Entry, FileReader};
use crate::manifest::{FileInfo, KeyPosition, Manifest, Run};
use crate::repository::Repository;
use crate::write::BackupPayload;

/// The keys of one run, in the order of their positions.
struct RunReader {
    /// The files that are still to be read, in reverse order.
    files: Vec<FileInfo>,
    open: Option<FileReader>,
    block: usize,
    entry: usize,
    /// The number of entries before the current one in its block that have a content.
    contents_before: usize,
    /// The contents of one block, and its number.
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

    /// The current key, with the name of its bucket.
    fn current(&self) -> Option<(&str, &Entry)> {
        let block = self.open.as_ref()?.blocks.get(self.block)?;
        Some((&block.bucket, block.entries.get(self.entry)?))
    }

    fn is_at(&self, at: &KeyPosition) -> bool {
        let current = self.current().map(|(bucket, entry)| order(bucket, entry));
        current == Some((&*at.bucket, at.partition, &*at.key))
    }

    fn is_deleted(&self) -> bool {
        self.current().is_none_or(|(_, entry)| entry.is_deleted)
    }

    fn advance(&mut self) {
        self.contents_before += usize::from(!self.is_deleted());
        self.entry += 1;
        if self.current().is_none() {
            (self.block, self.entry, self.contents_before) = (self.block + 1, 0, 0);
        }
    }

    /// Opens the next file if the current one has no more keys. Returns a file that cannot be read.
    async fn load(&mut self, repository: &Repository) -> Result<(), (FileInfo, Error)> {
        while self.current().is_none() {
            (self.open, self.contents) = (None, None);
            let Some(next) = self.files.pop() else {
                return Ok(());
            };
            (self.block, self.entry, self.contents_before) = (0, 0, 0);
            match FileReader::open(repository, &next).await {
                Ok(file) => self.open = Some(file),
                Err(error) => return Err((next, error)),
            }
        }
        Ok(())
    }

    /// The content of the current key.
    async fn content(&mut self) -> Result<BackupPayload, Error> {
        let file = self.open.as_mut().expect("there is a current key");
        if self
            .contents
            .as_ref()
            .is_none_or(|(of, _)| *of != self.block)
        {
            let contents = file.contents(self.block).await?;
            self.contents = Some((self.block, contents));
        }
        let (_, contents) = self.contents.as_ref().expect("they were just read");
        let content = contents.get(self.contents_before).cloned();
        content.ok_or_else(|| crate::repository::damaged(&file.path()))
    }
}

/// A key of a backup.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct BackupRecord {
    pub(crate) at: KeyPosition,
    pub(crate) version: u64,
    /// The content, if it was asked for. `None` if it cannot be read.
    pub(crate) content: Option<BackupPayload>,
}

/// Reads the keys of a backup in the order of their positions.
pub(crate) struct MergeReader {
    repository: Repository,
    runs: Vec<RunReader>,
    /// Whether to read the contents, too.
    with_contents: bool,
    /// The files that could not be read.
    pub(crate) damaged: Vec<FileInfo>,
}

impl MergeReader {
    pub(crate) fn new(repository: &Repository, runs: &[Run], with_contents: bool) -> Self {
        MergeReader {
            repository: repository.clone(),
            runs: runs.iter().map(RunReader::new).collect(),
            with_contents,
            damaged: Vec::new(),
        }
    }

    /// Only the keys of these buckets. Files without them are not read.
    pub(crate) fn only(mut self, is_wanted: impl Fn(&str) -> bool) -> Self {
        for run in &mut self.runs {
            run.files
                .retain(|file| file.buckets.iter().any(|bucket| is_wanted(bucket)));
        }
        self
    }

    /// The next key whose bucket is wanted. Damaged files are skipped and noted.
    ///
    /// # Errors
    /// If the storage fails.
    pub(crate) async fn next(
        &mut self,
        is_wanted: impl Fn(&str) -> bool,
    ) -> Result<Option<BackupRecord>, Error> {
        loop {
            for run in &mut self.runs {
                while let Err((file, error)) = run.load(&self.repository).await {
                    note_damage(&mut self.damaged, &file, error)?;
                }
            }
            let heads = self.runs.iter().enumerate();
            let heads = heads.filter_map(|(at, run)| Some((at, run.current()?)));
            let first =
                heads.min_by(|(a, x), (b, y)| order(x.0, x.1).cmp(&order(y.0, y.1)).then(b.cmp(a)));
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
                content: None,
            };
            let is_live = !entry.is_deleted && is_wanted(bucket);
            let mut content = None;
            // If the latest value is damaged, an earlier one is better than none.
            for run in self.runs[..=latest].iter_mut().rev() {
                let has_value = run.is_at(&found.at) && !run.is_deleted();
                if !(is_live && self.with_contents && has_value) {
                    continue;
                }
                match run.content().await {
                    Ok(read) => {
                        content = Some(read);
                        break;
                    }
                    Err(error) => {
                        let file = run.open.as_ref().map(FileReader::info);
                        let file = file.expect("there is a current key").clone();
                        note_damage(&mut self.damaged, &file, error)?;
                    }
                }
            }
            for run in &mut self.runs {
                if run.is_at(&found.at) {
                    run.advance();
                }
            }
            if is_live {
                return Ok(Some(BackupRecord { content, ..found }));
            }
        }
    }
}

fn order<'a>(bucket: &'a str, entry: &'a Entry) -> (&'a str, u16, &'a str) {
    (bucket, entry.partition, &entry.key)
}

/// Notes a damaged file. Any other error ends the operation.
fn note_damage(damaged: &mut Vec<FileInfo>, file: &FileInfo, error: Error) -> Result<(), Error> {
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
    /// Reads the keys of this backup.
    pub(crate) fn merged(&self, repository: &Repository, with_contents: bool) -> MergeReader {
        MergeReader::new(repository, &self.runs, with_contents)
    }
}

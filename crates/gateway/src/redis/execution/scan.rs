//! `SCAN`, `KEYS` and `DBSIZE`.
//!
//! A scan lists the partitions in order. Its cursor encodes a partition and, within a large
//! partition, a hash of the last key listed. A machine caches the keys of its latest cursors.
//! Any other machine can also continue the scan, by searching the partition for the key with that
//! hash. If the key was deleted, the scan restarts that partition.
//!
//! *Invariant:* a key that exists during the whole scan is returned, at least once.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use quorate_crdt::redis::from_text;
use quorate_protocol::{ListRequest, Listing, Request, Response};
use quorate_redis::{Arguments, Budget, Error, KeyCommand, Pattern, Reply};
use quorate_ring::Partition;
use tokio::sync::OnceCell;

use crate::redis::budget::MemoryBudget;
use crate::redis::store::caller::ClientContext;
use crate::redis::store::client::read_options;
use crate::redis::store::commands::KeyOperation;
use crate::redis::store::errors::error_from_response;
use crate::shared::backend::parse_layout;

/// The cursor width in bits. Some clients parse cursors as floating-point numbers.
const BITS: u32 = 52;
/// The number of keys listed per page. Pattern matching gets the work budget of one request per
/// page.
const PAGE_KEYS: u32 = 1_000;
/// The maximum number of partitions that one `SCAN` call lists.
const PARTITIONS_MAX: usize = 32;
/// The number of cursors that a machine caches.
const CURSORS_MAX: usize = 256;

/// Maps the database and cursor of a machine's recent mid-partition scans to the last key listed.
#[derive(Default)]
pub(crate) struct ScanCursors(Mutex<VecDeque<((u16, u64), String)>>);

/// A frontend's scan state.
pub(crate) struct ScanCache {
    /// The number of partitions, which never changes.
    partitions: OnceCell<u16>,
    cursors: Arc<ScanCursors>,
}

impl ScanCache {
    pub(crate) fn new(cursors: Arc<ScanCursors>) -> ScanCache {
        ScanCache {
            partitions: OnceCell::new(),
            cursors,
        }
    }

    pub(crate) fn scanner<'a>(&'a self, caller: &'a Arc<ClientContext>) -> Scanner<'a> {
        Scanner {
            scans: self,
            caller,
        }
    }

    fn cursors(&self) -> MutexGuard<'_, VecDeque<((u16, u64), String)>> {
        // Nothing panics under this lock.
        self.cursors
            .0
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

/// The keys of a page that match a pattern.
fn matching_keys(keys: &[String], pattern: Option<&Pattern>) -> Result<Vec<Reply>, Error> {
    let mut found = Vec::new();
    let mut budget = Budget::new(0);
    for key in keys.iter().map(|key| from_text(key)) {
        if pattern.map_or(Ok(true), |pattern| pattern.matches(&key, &mut budget))? {
            found.push(Reply::Bulk(key));
        }
    }
    Ok(found)
}

/// Lists the database of one caller.
pub(crate) struct Scanner<'a> {
    scans: &'a ScanCache,
    caller: &'a Arc<ClientContext>,
}

impl Scanner<'_> {
    /// `SCAN`. `COUNT` is only a hint, as in Redis.
    pub(crate) async fn scan(
        &self,
        mut arguments: Arguments<'_>,
        memory: &MemoryBudget,
    ) -> Result<Reply, Error> {
        let cursor = arguments.cursor()?;
        let mut pattern = None;
        let mut count = 10;
        let mut type_name = None;
        while let Some(option) = arguments.option() {
            match &option[..] {
                "match" => pattern = Some(arguments.bytes()?),
                "count" => count = arguments.count()?.min(PAGE_KEYS as usize),
                "type" => type_name = Some(arguments.option().ok_or(Error::SYNTAX)?),
                _ => return Err(Error::SYNTAX),
            }
        }
        let pattern = pattern
            .map(|pattern| Pattern::new(pattern, &mut Budget::new(0)))
            .transpose()?;
        let (keys, next) = self.next_keys(cursor, count).await?;
        let mut found = matching_keys(&keys, pattern.as_ref())?;
        if let Some(name) = type_name {
            found = self
                .filter_by_type(found, Reply::Simple(name), memory)
                .await?;
        }
        Ok(Reply::Array(vec![
            Reply::bulk(next.to_string()),
            Reply::Array(found),
        ]))
    }

    /// Keeps the keys for which `TYPE` returns `wanted`.
    async fn filter_by_type(
        &self,
        keys: Vec<Reply>,
        wanted: Reply,
        memory: &MemoryBudget,
    ) -> Result<Vec<Reply>, Error> {
        let command = KeyCommand::parse("TYPE").expect("the table has this command");
        let mut found = Vec::new();
        for key in keys {
            let Reply::Bulk(name) = &key else { continue };
            self.caller.wait_for_quota().await;
            let part = KeyOperation::single(name, command.clone());
            match self
                .caller
                .acquire_store()
                .await?
                .run(&[part], memory)
                .await
                .pop()
            {
                Some(Reply::Error(error)) => return Err(error),
                reply if reply.as_ref() == Some(&wanted) => found.push(key),
                _ => {}
            }
        }
        Ok(found)
    }

    /// Returns roughly `count` or more keys from `cursor` onwards, and the next cursor, which is 0
    /// at the end of the scan.
    async fn next_keys(&self, cursor: u64, count: usize) -> Result<(Vec<String>, u64), Error> {
        if cursor == 0 {
            // List a small bucket with a single request, instead of one per partition.
            let first = self.list(None, None).await?;
            if first.next.is_none() {
                return Ok((first.keys, 0));
            }
        }
        let partitions = u64::from(self.partitions().await?);
        let width = (1 << BITS) / partitions;
        let mut found = Vec::new();
        let mut offset = cursor % width;
        let mut rest = cursor / width..partitions;
        for number in rest.by_ref().take(PARTITIONS_MAX) {
            let partition = Partition(number as u16);
            let after = match std::mem::take(&mut offset) {
                0 => None,
                _ => self.find_resume_key(cursor, partition, width).await?,
            };
            let page = self.list(Some(partition), after).await?;
            found.extend(page.keys);
            if let Some(last) = page.next {
                let next = number * width + self.cursor_offset(&last, width);
                let mut cursors = self.scans.cursors();
                cursors.truncate(CURSORS_MAX - 1);
                cursors.push_front(((self.caller.database, next), last));
                return Ok((found, next));
            }
            if found.len() >= count {
                break;
            }
        }
        Ok((found, rest.next().map_or(0, |number| number * width)))
    }

    /// Hashes a key to its offset within a partition's cursor range, from 1 to `width` − 1.
    fn cursor_offset(&self, key: &str, width: u64) -> u64 {
        1 + quorate_ring::key_hash(&self.caller.bucket(), key.as_bytes()) % (width - 1)
    }

    /// Finds the key after which a scan resumes. Returns `None` if the partition no longer contains
    /// it.
    async fn find_resume_key(
        &self,
        cursor: u64,
        partition: Partition,
        width: u64,
    ) -> Result<Option<String>, Error> {
        let mut found = {
            let cursors = self.scans.cursors();
            let known = cursors
                .iter()
                .find(|(id, _)| *id == (self.caller.database, cursor));
            known.map(|(_, key)| key.clone())
        };
        let mut after = None;
        while found.is_none() {
            let page = self.list(Some(partition), after).await?;
            let mut keys = page.keys.iter().chain(&page.next);
            found = keys
                .find(|key| self.cursor_offset(key, width) == cursor % width)
                .cloned();
            after = page.next;
            if after.is_none() {
                break;
            }
        }
        Ok(found)
    }

    /// `KEYS`: returns all keys that match a pattern.
    pub(crate) async fn keys(&self, pattern: &[u8], memory: &MemoryBudget) -> Result<Reply, Error> {
        let pattern = Pattern::new(pattern, &mut Budget::new(0))?;
        let mut found = Vec::new();
        let mut reserved = 0;
        let visited = self.visit_keys(|keys| {
            let keys = matching_keys(keys, Some(&pattern))?;
            let bytes = keys.iter().map(Reply::size).sum();
            let too_many =
                |_| Error::OutOfMemory("too many matching keys for one reply; use SCAN".into());
            memory.take(bytes).map_err(too_many)?;
            reserved += bytes;
            found.extend(keys);
            Ok(())
        });
        let visited = visited.await;
        // Release this reservation, because the pipeline makes its own for the reply.
        memory.release(reserved);
        visited.map(|()| Reply::Array(found))
    }

    /// `DBSIZE`: counts the keys by listing them.
    pub(crate) async fn count_keys(&self) -> Result<usize, Error> {
        let mut count = 0;
        let visited = self.visit_keys(|keys| {
            count += keys.len();
            Ok(())
        });
        visited.await.map(|()| count)
    }

    /// Visits all keys, page by page. Lists one partition at a time, because each page of a
    /// whole-bucket listing queries all partitions.
    async fn visit_keys(
        &self,
        mut visit: impl FnMut(&[String]) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let first = self.list(None, None).await?;
        if first.next.is_none() {
            return visit(&first.keys);
        }
        for partition in (0..self.partitions().await?).map(Partition) {
            let mut after = None;
            loop {
                let page = self.list(Some(partition), after).await?;
                visit(&page.keys)?;
                after = page.next;
                if after.is_none() {
                    break;
                }
            }
        }
        Ok(())
    }

    /// Lists one page, which counts as one request against the caller's rate limit.
    async fn list(
        &self,
        partition: Option<Partition>,
        after: Option<String>,
    ) -> Result<Listing, Error> {
        let list = ListRequest {
            bucket: self.caller.bucket(),
            partition,
            after,
            limit: PAGE_KEYS,
            options: read_options(),
            ..ListRequest::default()
        };
        self.caller.wait_for_quota().await;
        match self
            .caller
            .acquire_store()
            .await?
            .call(Request::List(list))
            .await
        {
            Response::Listed(listing) => Ok(listing),
            response => Err(error_from_response(response, false)),
        }
    }

    /// Returns the cluster's partition count, which is fetched once and cached.
    async fn partitions(&self) -> Result<u16, Error> {
        let fetch = async || match self
            .caller
            .acquire_store()
            .await?
            .call(Request::Describe)
            .await
        {
            Response::Described(node) => match parse_layout(&node.layout) {
                Ok(layout) => Ok(layout.partitions()),
                Err(reason) => Err(Error::Unavailable(reason.into())),
            },
            response => Err(error_from_response(response, false)),
        };
        self.scans.partitions.get_or_try_init(fetch).await.copied()
    }
}

//! `SCAN`, `KEYS` and `DBSIZE`.
//!
//! A scan lists one partition after the other. Its cursor names a partition. Within a large
//! partition, it also has a hash of the last key that was listed. The frontend remembers the keys
//! of its latest cursors. Any other frontend can continue the scan, too: it searches the partition
//! for the key with this hash. If that key was deleted, it begins the partition again.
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
use crate::redis::store::commands::KeyOperation;
use crate::redis::store::errors::error_of;
use crate::shared::backend::parse_layout;

/// The number of bits of a cursor. Some clients read it as a floating-point number.
const BITS: u32 = 52;
/// The number of keys in a page. The pattern has the budget of one request for each page.
const PAGE_KEYS: u32 = 1_000;
/// A call of `SCAN` lists at most so many partitions.
const PARTITIONS_MAX: usize = 32;
/// How many cursors a frontend remembers.
const CURSORS_MAX: usize = 256;

/// A frontend's scan state.
#[derive(Default)]
pub(crate) struct ScanCache {
    /// The number of partitions, which never changes.
    partitions: OnceCell<u16>,
    /// The latest cursors within partitions, each with its database and its key.
    cursors: Mutex<VecDeque<((u16, u64), String)>>,
}

impl ScanCache {
    pub(crate) fn of<'a>(&'a self, caller: &'a Arc<ClientContext>) -> Scanner<'a> {
        Scanner {
            scans: self,
            caller,
        }
    }

    fn cursors(&self) -> MutexGuard<'_, VecDeque<((u16, u64), String)>> {
        // Nothing panics under this lock.
        self.cursors.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The keys of a page that match a pattern.
fn matching(keys: &[String], pattern: Option<&Pattern>) -> Result<Vec<Reply>, Error> {
    let (mut found, mut budget) = (Vec::new(), Budget::new(0));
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
        let (mut pattern, mut count, mut type_name) = (None, 10, None);
        while let Some(option) = arguments.option() {
            match &option[..] {
                "match" => pattern = Some(arguments.bytes()?),
                "count" => count = arguments.count()?.min(PAGE_KEYS as usize),
                "type" => type_name = Some(arguments.option().ok_or(Error::SYNTAX)?),
                _ => return Err(Error::SYNTAX),
            }
        }
        let pattern = pattern.map(|pattern| Pattern::new(pattern, &mut Budget::new(0)));
        let pattern = pattern.transpose()?;
        let (keys, next) = self.next_keys(cursor, count).await?;
        let mut found = matching(&keys, pattern.as_ref())?;
        if let Some(name) = type_name {
            found = self.of_type(found, Reply::Simple(name), memory).await?;
        }
        Ok(Reply::Array(vec![
            Reply::bulk(next.to_string()),
            Reply::Array(found),
        ]))
    }

    /// The keys for which `TYPE` has this reply.
    async fn of_type(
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
            let part = KeyOperation::alone(name, command.clone());
            match self.caller.enter().await?.run(&[part], memory).await.pop() {
                Some(Reply::Error(error)) => return Err(error),
                reply => found.extend((reply.as_ref() == Some(&wanted)).then_some(key)),
            }
        }
        Ok(found)
    }

    /// About `count` keys or more from a cursor on, and the next cursor. It is 0 at the end.
    async fn next_keys(&self, cursor: u64, count: usize) -> Result<(Vec<String>, u64), Error> {
        if cursor == 0 {
            // A small bucket takes one request, and not one for each partition.
            let first = self.list(None, None).await?;
            if first.next.is_none() {
                return Ok((first.keys, 0));
            }
        }
        let partitions = u64::from(self.partitions().await?);
        let width = (1 << BITS) / partitions;
        let (mut found, mut within) = (Vec::new(), cursor % width);
        let mut rest = cursor / width..partitions;
        for number in rest.by_ref().take(PARTITIONS_MAX) {
            let partition = Partition(number as u16);
            let after = match std::mem::take(&mut within) {
                0 => None,
                _ => self.key_of(cursor, partition, width).await?,
            };
            let page = self.list(Some(partition), after).await?;
            found.extend(page.keys);
            if let Some(last) = page.next {
                let next = number * width + self.hash_of(&last, width);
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

    /// The part of a cursor that stands for a key: a number from 1 to `width` − 1.
    fn hash_of(&self, key: &str, width: u64) -> u64 {
        1 + quorate_ring::key_hash(&self.caller.bucket(), key.as_bytes()) % (width - 1)
    }

    /// The key after which a scan continues. `None` if it is not in the partition any more.
    async fn key_of(
        &self,
        cursor: u64,
        partition: Partition,
        width: u64,
    ) -> Result<Option<String>, Error> {
        let mut found = {
            let cursors = self.scans.cursors();
            let known = cursors
                .iter()
                .find(|(of, _)| *of == (self.caller.database, cursor));
            known.map(|(_, key)| key.clone())
        };
        let mut after = None;
        while found.is_none() {
            let page = self.list(Some(partition), after).await?;
            let mut keys = page.keys.iter().chain(&page.next);
            found = keys
                .find(|key| self.hash_of(key, width) == cursor % width)
                .cloned();
            after = page.next;
            if after.is_none() {
                break;
            }
        }
        Ok(found)
    }

    /// `KEYS`.
    pub(crate) async fn keys(&self, pattern: &[u8], memory: &MemoryBudget) -> Result<Reply, Error> {
        let pattern = Pattern::new(pattern, &mut Budget::new(0))?;
        let (mut found, mut taken) = (Vec::new(), 0);
        let visited = self.visit_keys(|keys| {
            let keys = matching(keys, Some(&pattern))?;
            let bytes = keys.iter().map(Reply::size).sum();
            let too_many =
                |_| Error::OutOfMemory("too many matching keys for one reply; use SCAN".into());
            memory.take(bytes).map_err(too_many)?;
            taken += bytes;
            found.extend(keys);
            Ok(())
        });
        let visited = visited.await;
        // The pipeline counts the reply again.
        memory.release(taken);
        visited.map(|()| Reply::Array(found))
    }

    /// The number of keys.
    pub(crate) async fn count_keys(&self) -> Result<usize, Error> {
        let mut count = 0;
        let visited = self.visit_keys(|keys| {
            count += keys.len();
            Ok(())
        });
        visited.await.map(|()| count)
    }

    /// Visits all keys, page by page. It lists one partition after the other, because a page of
    /// the whole bucket asks all partitions.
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

    /// Lists a page. Each one counts as a request for the caller's rate.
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
            ..ListRequest::default()
        };
        self.caller.wait_for_quota().await;
        match self.caller.enter().await?.call(Request::List(list)).await {
            Response::Listed(listing) => Ok(listing),
            response => Err(error_of(response, false)),
        }
    }

    /// The number of partitions of the cluster.
    async fn partitions(&self) -> Result<u16, Error> {
        let ask = async || match self.caller.enter().await?.call(Request::Describe).await {
            Response::Described(node) => match parse_layout(&node.layout) {
                Ok(layout) => Ok(layout.partitions()),
                Err(why) => Err(Error::Unavailable(why.into())),
            },
            response => Err(error_of(response, false)),
        };
        self.scans.partitions.get_or_try_init(ask).await.copied()
    }
}

//! Paginated scan of a bucket, with values.

use std::time::Duration;

use quorate_client::{Client, Error as ClientError};
use quorate_protocol::{
    LIST_KEYS_MAX, LIST_VALUE_BYTES_MAX, ListRequest, Listing, Request, Response,
};

use crate::error::Error;
use crate::retries::RetryState;
use crate::write::BackupPayload;

/// The number of keys in the first page. It is small, because the values may be large.
const FIRST_PAGE_KEYS: u32 = 64;

/// A key with its content.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ScanEntry {
    /// The key.
    pub key: String,
    /// A hash of the writes whose values the content shows.
    pub version: u64,
    /// The key's contents.
    pub content: BackupPayload,
}

/// The pages of a listing with values.
#[derive(Clone, Debug)]
pub struct Paginator {
    list: ListRequest,
    is_ended: bool,
}

impl Paginator {
    /// The pages of this listing. Its limit and whether it asks for values do not matter.
    #[must_use]
    pub fn new(list: ListRequest) -> Paginator {
        let list = ListRequest {
            limit: FIRST_PAGE_KEYS,
            values: true,
            ..list
        };
        Paginator {
            list,
            is_ended: false,
        }
    }

    /// Reads the next page, with retries. `None` after the last one. `timeout` is for each attempt.
    ///
    /// # Errors
    /// If the cluster fails. Another call continues where this one failed.
    pub async fn next(
        &mut self,
        client: &Client,
        timeout: Option<Duration>,
    ) -> Result<Option<Vec<ScanEntry>>, Error> {
        let Some(list) = self.list() else {
            return Ok(None);
        };
        let mut retries = RetryState::default();
        loop {
            match request(client, list.clone(), timeout).await? {
                Ok(page) => return self.take(page).map(Some),
                Err(error) if retries.wait(&error).await => {}
                Err(error) => return Err(Error::cluster("failed to read values")(error)),
            }
        }
    }

    /// The request for the next page. `None` after the last one.
    pub(crate) fn list(&self) -> Option<&ListRequest> {
        (!self.is_ended).then_some(&self.list)
    }

    /// Takes the keys out of a page. Adapts the limit to the size of the values, so that the next
    /// page fits into one response.
    pub(crate) fn take(&mut self, page: Listing) -> Result<Vec<ScanEntry>, Error> {
        let bytes: usize = page.contents.iter().map(|content| content.bytes()).sum();
        let size = bytes / page.contents.len().max(1) + 1;
        let bytes_max = match self.list.bytes_max {
            0 => LIST_VALUE_BYTES_MAX,
            bytes => LIST_VALUE_BYTES_MAX.min(bytes as usize),
        };
        let limit = u32::try_from(bytes_max / size).unwrap_or(u32::MAX);
        let keys = page.keys.into_iter().zip(page.versions).zip(page.contents);
        let keys = keys.map(
            |((key, version), content)| match BackupPayload::listed(content) {
                Some(content) => Ok(ScanEntry {
                    key,
                    version,
                    content,
                }),
                None => Err(Error::Rejected(format!(
                    "received a corrupt value for key '{key}'"
                ))),
            },
        );
        let keys = keys.collect::<Result<Vec<_>, _>>()?;
        self.list.limit = limit.clamp(1, LIST_KEYS_MAX);
        self.is_ended = page.next.is_none();
        self.list.after = page.next;
        Ok(keys)
    }
}

/// Asks for a page of a listing. The inner error is that of the client, and may be temporary.
pub(crate) async fn request(
    client: &Client,
    list: ListRequest,
    timeout: Option<Duration>,
) -> Result<Result<Listing, ClientError>, Error> {
    match client.call(Request::List(list), timeout).await {
        Ok(Response::Listed(listing)) => Ok(Ok(listing)),
        Ok(other) => Err(Error::Rejected(format!(
            "unexpected response to a list request: {}",
            other.name()
        ))),
        Err(error) => Ok(Err(error)),
    }
}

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
    /// A hash of the writes that produced the content.
    pub version: u64,
    /// The key's contents.
    pub content: BackupPayload,
}

/// Iterates over the pages of a listing that includes values.
#[derive(Clone, Debug)]
pub struct Paginator {
    list: ListRequest,
    is_ended: bool,
}

impl Paginator {
    /// Creates a paginator for `list`, overriding its `limit` and `values` fields.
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

    /// Reads the next page, with retries. Returns `None` after the last page. `timeout` applies per
    /// attempt.
    ///
    /// # Errors
    /// If the request keeps failing. The next call retries the same page.
    pub async fn next(
        &mut self,
        client: &Client,
        timeout: Option<Duration>,
    ) -> Result<Option<Vec<ScanEntry>>, Error> {
        let Some(list) = self.next_request() else {
            return Ok(None);
        };
        let mut retries = RetryState::default();
        loop {
            match request_page(client, list.clone(), timeout).await? {
                Ok(page) => return self.consume_page(page).map(Some),
                Err(error) if retries.wait(&error).await => {}
                Err(error) => return Err(Error::cluster("failed to read values")(error)),
            }
        }
    }

    /// Returns the request for the next page, or `None` after the last page.
    pub(crate) fn next_request(&self) -> Option<&ListRequest> {
        (!self.is_ended).then_some(&self.list)
    }

    /// Decodes a page and advances past it. Adapts the limit to the value size, so that the next
    /// page fits into one response.
    pub(crate) fn consume_page(&mut self, page: Listing) -> Result<Vec<ScanEntry>, Error> {
        let bytes: usize = page.contents.iter().map(|content| content.bytes()).sum();
        let size = bytes / page.contents.len().max(1) + 1;
        let bytes_max = match self.list.bytes_max {
            0 => LIST_VALUE_BYTES_MAX,
            bytes => LIST_VALUE_BYTES_MAX.min(bytes as usize),
        };
        let limit = u32::try_from(bytes_max / size).unwrap_or(u32::MAX);
        let next = page.next.clone();
        let keys = decode_page(page)?;
        self.list.limit = limit.clamp(1, LIST_KEYS_MAX);
        self.is_ended = next.is_none();
        self.list.after = next;
        Ok(keys)
    }
}

/// Decodes a page that includes values.
pub(crate) fn decode_page(page: Listing) -> Result<Vec<ScanEntry>, Error> {
    page.keys
        .into_iter()
        .zip(page.versions)
        .zip(page.contents)
        .map(
            |((key, version), content)| match BackupPayload::from_listing(content) {
                Some(content) => Ok(ScanEntry {
                    key,
                    version,
                    content,
                }),
                None => Err(Error::Rejected(format!(
                    "received a corrupt value for key '{key}'"
                ))),
            },
        )
        .collect()
}

/// Requests one page of a listing. The inner error comes from the client, and may be transient.
pub(crate) async fn request_page(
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

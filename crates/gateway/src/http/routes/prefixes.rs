//! Counts or deletes the keys with a prefix, one page of a listing at a time.
//!
//! Both run to the end of the keys, or until the client disconnects. With `limit` they end earlier,
//! and the response has the cursor from which to continue. Each page and each delete counts towards
//! the client's rate limit.

use axum::http::request::Parts;
use axum::response::Response as HttpResponse;
use futures_util::{StreamExt as _, stream};
use quorate_protocol::{
    Action, BUCKET_BYTES_MAX, KeyWrite, LIST_KEYS_DEFAULT, LIST_KEYS_MAX, Options, Request, Write,
};
use serde::Serialize;

use super::batch::execution::concurrency_max;
use super::listing::ListingRequest;
use crate::http::gateway::Gateway;
use crate::http::problem::{Problem, ProblemKind};
use crate::http::request::cursor;
use crate::http::request::key_path::decode_segment;
use crate::http::request::params::{self, Operation, Params};
use crate::http::response::render;

/// The number of keys that were counted or deleted.
#[derive(Default, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct KeyCount {
    /// The number of keys.
    count: u64,
    /// If `limit` was reached, the cursor to pass as `after` to continue. Otherwise `null`.
    #[cfg_attr(test, schema(required = true))]
    next: Option<String>,
}

/// Counts the keys of the bucket in the path.
pub(crate) async fn count(
    gateway: &Gateway,
    parts: &Parts,
    bucket: &str,
) -> Result<HttpResponse, Problem> {
    let bucket = decode_segment("bucket name", bucket, BUCKET_BYTES_MAX)?;
    let params = params::parse(Operation::Count, parts.uri.query())?;
    let mut listing = ListingRequest::new(bucket, params, true, parts)?;
    let mut counted = KeyCount::default();
    loop {
        let page = listing
            .next_page_with_retries(&gateway.backend, LIST_KEYS_MAX)
            .await?;
        counted.count += page.keys.len() as u64;
        if listing.is_done() {
            counted.next = page.next.as_deref().map(cursor::encode);
            return Ok(render::ok_json(&counted));
        }
        gateway.wait_for_quota().await;
    }
}

/// Deletes the keys with a prefix from the bucket in the path.
pub(crate) async fn delete(
    gateway: &Gateway,
    parts: &Parts,
    bucket: &str,
) -> Result<HttpResponse, Problem> {
    let bucket = decode_segment("bucket name", bucket, BUCKET_BYTES_MAX)?;
    let params = params::parse(Operation::DeletePrefix, parts.uri.query())?;
    check_confirmation(&bucket, &params)?;
    let deletion = PrefixDeletion {
        gateway,
        parts,
        bucket,
        params,
    };
    let mut deleted = KeyCount::default();
    match deletion.run(&mut deleted).await {
        Ok(()) => Ok(render::ok_json(&deleted)),
        Err(problem) if deleted.count == 0 => Err(problem),
        Err(problem) => Err(problem.prefix_detail(&format!(
            "stopped after deleting {} keys; repeat the request for the others",
            deleted.count
        ))),
    }
}

fn check_confirmation(bucket: &str, params: &Params) -> Result<(), Problem> {
    let (parameter, detail) = if params.prefix.is_empty() {
        let detail = "prefix is missing or empty; drop the bucket to delete all its keys.";
        ("prefix", detail)
    } else if params.confirm.as_deref() != Some(bucket) {
        let detail = "confirmation required: this deletes all keys with the prefix; pass the \
            bucket name as ?confirm=NAME.";
        ("confirm", detail)
    } else {
        return Ok(());
    };
    Err(Problem::new(ProblemKind::BadParameter, detail).with_member("parameter", parameter))
}

struct PrefixDeletion<'a> {
    gateway: &'a Gateway,
    parts: &'a Parts,
    bucket: String,
    params: Params,
}

impl PrefixDeletion<'_> {
    /// Deletes the keys, and counts them in `deleted`.
    async fn run(&self, deleted: &mut KeyCount) -> Result<(), Problem> {
        let gateway = self.gateway;
        // Check the permission first, so that the response does not depend on whether keys exist.
        gateway
            .backend
            .check_request(&self.delete_request(self.params.prefix.clone()))?;
        let mut listing = self.listing()?;
        while !listing.is_done() {
            let page = listing
                .next_page_with_retries(&gateway.backend, LIST_KEYS_DEFAULT)
                .await?;
            let mut deletes = stream::iter(page.keys)
                .map(|key| self.delete_key(key))
                .buffer_unordered(concurrency_max(&gateway.limits));
            while let Some(result) = deletes.next().await {
                result?;
                deleted.count += 1;
            }
            deleted.next = page.next.as_deref().map(cursor::encode);
        }
        Ok(())
    }

    /// Returns the listing of the keys, which takes only the read quorums.
    fn listing(&self) -> Result<ListingRequest, Problem> {
        let Options { r, pr, .. } = self.params.options;
        let mut params = self.params.clone();
        params.options = Options {
            r,
            pr,
            ..Options::default()
        };
        ListingRequest::new(self.bucket.clone(), params, true, self.parts)
    }

    fn delete_request(&self, key: String) -> Request {
        Request::Write(Write {
            keys: vec![KeyWrite::new(&self.bucket, key, Action::Delete)],
            options: self.params.options,
        })
    }

    async fn delete_key(&self, key: String) -> Result<(), Problem> {
        self.gateway.wait_for_quota().await;
        let request = self.delete_request(key);
        let (response, _) = self
            .gateway
            .send_request(self.parts, &self.params, request)
            .await?;
        render::extract_key_result(Operation::Delete, response).map(drop)
    }
}

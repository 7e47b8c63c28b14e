//! Counts or deletes the keys with a prefix, one page of a listing at a time.
//!
//! Both run to the end of the keys, or until the client disconnects. With `limit` they end earlier,
//! and the response has the cursor from which to continue. Each page and each delete counts towards
//! the client's rate limit.

use std::collections::VecDeque;

use axum::http::request::Parts;
use axum::response::Response as HttpResponse;
use futures_util::{StreamExt as _, stream};
use quorate_crdt::redis::text_prefixes;
use quorate_protocol::{
    Action, BUCKET_BYTES_MAX, BucketAction, BucketKind, BucketRequest, KEY_BYTES_MAX, KeyWrite,
    LIST_KEYS_DEFAULT, LIST_KEYS_MAX, Options, Request, Response, Write,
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
    let mut pages = PrefixPages::new(gateway, parts, &bucket, params).await?;
    let mut counted = KeyCount::default();
    while let Some(keys) = pages.next(LIST_KEYS_MAX).await? {
        counted.count += keys.len() as u64;
    }
    counted.next = pages.cursor;
    Ok(render::ok_json(&counted))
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

/// The pages of the keys with a prefix. A Redis database has its binary keys in a range of their
/// own. The ranges are in key order, so one cursor serves both.
struct PrefixPages<'a> {
    gateway: &'a Gateway,
    listings: VecDeque<ListingRequest>,
    keys_left: u64,
    /// Where to continue, once the limit is reached.
    cursor: Option<String>,
}

impl<'a> PrefixPages<'a> {
    async fn new(
        gateway: &'a Gateway,
        parts: &Parts,
        bucket: &str,
        params: Params,
    ) -> Result<Self, Problem> {
        let mut prefixes = text_prefixes(&params.prefix, KEY_BYTES_MAX);
        if prefixes.len() > 1 && !is_redis_bucket(gateway, parts, bucket, &params).await? {
            prefixes = vec![params.prefix.clone()];
        }
        let mut listings = VecDeque::new();
        for prefix in prefixes {
            let mut params = params.clone();
            params.prefix = prefix;
            let listing = ListingRequest::new(bucket.to_owned(), params, true, gateway.trace)?;
            listings.push_back(listing);
        }
        Ok(PrefixPages {
            gateway,
            listings,
            keys_left: params.limit.unwrap_or(u64::MAX),
            cursor: None,
        })
    }

    /// Returns the next page of at most `keys_max` keys, or `None` at the end.
    async fn next(&mut self, keys_max: u32) -> Result<Option<Vec<String>>, Problem> {
        let Some(listing) = self.listings.front_mut() else {
            return Ok(None);
        };
        let keys_max = self.keys_left.min(keys_max.into()) as u32;
        let page = listing
            .next_page_with_retries(&self.gateway.backend, keys_max)
            .await?;
        self.keys_left = self.keys_left.saturating_sub(page.keys.len() as u64);
        if page.next.is_none() {
            self.listings.pop_front();
        }
        if self.listings.is_empty() {
            return Ok(Some(page.keys));
        }
        if self.keys_left == 0 {
            self.cursor = page.keys.last().map(|key| cursor::encode(key));
            self.listings.clear();
        } else {
            self.gateway.wait_for_quota().await;
        }
        Ok(Some(page.keys))
    }
}

async fn is_redis_bucket(
    gateway: &Gateway,
    parts: &Parts,
    bucket: &str,
    params: &Params,
) -> Result<bool, Problem> {
    let show = Request::Bucket(BucketRequest {
        bucket: bucket.to_owned(),
        action: BucketAction::Show,
    });
    match gateway.send_request(parts, params, show).await?.0 {
        Response::Bucket(description) => Ok(description.kind == BucketKind::Redis.name()),
        failure => Err(render::failure_to_problem(Operation::List, failure)),
    }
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
        // A listing takes only the read quorums.
        let Options { r, pr, .. } = self.params.options;
        let mut params = self.params.clone();
        params.options = Options {
            r,
            pr,
            ..Options::default()
        };
        let mut pages = PrefixPages::new(gateway, self.parts, &self.bucket, params).await?;
        while let Some(keys) = pages.next(LIST_KEYS_DEFAULT).await? {
            let mut deletes = stream::iter(keys)
                .map(|key| self.delete_key(key))
                .buffer_unordered(concurrency_max(&gateway.limits));
            while let Some(result) = deletes.next().await {
                result?;
                deleted.count += 1;
            }
        }
        deleted.next = pages.cursor;
        Ok(())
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

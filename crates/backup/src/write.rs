//! Stores the content of a key in a cluster, for restores and for `quorate import`.

use std::time::Duration;

use quorate_client::{Client, CrdtValue, Entry, Error, RejectionKind, Sibling, internal};
use quorate_crdt::redis::Reply;
use quorate_crdt::{Operation, Value as TypedValue};
use quorate_protocol::{
    Action, BucketAction, BucketDescription, Change, Consistency, ExpirySpec, KeyContent,
    KeyResponse, KeyWrite, LiveValue, NewValue, Options, PropertyChanges, Quorum, Rejection,
    Request, Response, RestoreSource, Value, Write, decode_value, encode_value, shell_word,
};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::settings::{describe_differences, property};

/// The maximum number of times per day that a key with counters can be deleted and imported again.
const ROUNDS_MAX: u8 = 100;

/// A key's contents.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum BackupPayload {
    /// Plain values, at least one.
    Values(Vec<StoredValue>),
    /// A counter, set or map.
    #[serde(rename = "Typed")] // The name in stored backups.
    Crdt(StoredCrdt),
}

/// A value and its expiry.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StoredValue {
    /// The value.
    #[serde(serialize_with = "encode_plain", deserialize_with = "decode_plain")]
    pub value: Value,
    /// When the value expires, in milliseconds since the Unix epoch. `None` if it does not expire.
    pub expires_ms: Option<u64>,
}

/// A counter, set or map, and its expiry.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StoredCrdt {
    /// The value.
    #[serde(serialize_with = "encode_crdt", deserialize_with = "decode_crdt")]
    pub value: TypedValue,
    /// When the value expires, in milliseconds since the Unix epoch. `None` if it does not expire.
    pub expires_ms: Option<u64>,
}

impl From<Sibling> for StoredValue {
    fn from(sibling: Sibling) -> Self {
        StoredValue::from(LiveValue::from(sibling))
    }
}

impl From<LiveValue> for StoredValue {
    fn from(found: LiveValue) -> Self {
        StoredValue {
            value: found.value,
            expires_ms: found.expires_ms,
        }
    }
}

fn encode_plain<S: Serializer>(value: &Value, serializer: S) -> Result<S::Ok, S::Error> {
    encode_value(value).serialize(serializer)
}

fn decode_plain<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Value, D::Error> {
    let encoded = bytes::Bytes::deserialize(deserializer)?;
    decode_value(&encoded).map_err(serde::de::Error::custom)
}

fn encode_crdt<S: Serializer>(value: &TypedValue, serializer: S) -> Result<S::Ok, S::Error> {
    value.encode().serialize(serializer)
}

fn decode_crdt<'de, D: Deserializer<'de>>(deserializer: D) -> Result<TypedValue, D::Error> {
    let encoded = bytes::Bytes::deserialize(deserializer)?;
    TypedValue::decode(&encoded).map_err(serde::de::Error::custom)
}

impl From<Entry> for BackupPayload {
    fn from(entry: Entry) -> Self {
        match internal::Content::from(entry) {
            internal::Content::Values(siblings) => {
                BackupPayload::Values(siblings.into_iter().map(StoredValue::from).collect())
            }
            internal::Content::Crdt { value, expires_ms } => {
                BackupPayload::Crdt(StoredCrdt { value, expires_ms })
            }
        }
    }
}

impl BackupPayload {
    /// Converts a key's content from a listing. Returns `None` if it cannot be decoded.
    pub(crate) fn from_listing(content: KeyContent) -> Option<BackupPayload> {
        Some(match content {
            KeyContent::Values { siblings, .. } => {
                BackupPayload::Values(siblings.into_iter().map(StoredValue::from).collect())
            }
            KeyContent::Crdt(crdt) => BackupPayload::Crdt(StoredCrdt {
                value: TypedValue::decode(&crdt.value).ok()?,
                expires_ms: crdt.expires_ms,
            }),
        })
    }

    /// Returns the number of siblings, which is 1 for a counter, set or map.
    #[must_use]
    pub fn siblings(&self) -> usize {
        match self {
            BackupPayload::Values(values) => values.len(),
            BackupPayload::Crdt(_) => 1,
        }
    }

    /// Returns the approximate size of the values, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        match self {
            BackupPayload::Values(values) => values.iter().map(|v| v.value.data.len()).sum(),
            BackupPayload::Crdt(stored) => stored.value.encode().len(),
        }
    }
}

/// Whether the `stored` values of a key are exactly the `expected` ones, in any order.
#[must_use]
pub fn has_same_values(
    expected: &[StoredValue],
    stored: impl Iterator<Item = StoredValue>,
) -> bool {
    let mut stored: Vec<StoredValue> = stored.collect();
    for value in expected {
        match stored.iter().position(|s| s == value) {
            Some(index) => stored.swap_remove(index),
            None => return false,
        };
    }
    stored.is_empty()
}

/// Converts a stored expiry time for a write. A value without an expiry time never expires, even if
/// its bucket has a `ttl`.
pub(crate) fn expiry_spec(expires_ms: Option<u64>) -> ExpirySpec {
    expires_ms.map_or(ExpirySpec::Unlimited, ExpirySpec::Until)
}

/// Converts stored values for a restore request.
pub(crate) fn to_new_values(values: &[StoredValue]) -> Vec<NewValue> {
    values
        .iter()
        .map(|stored| NewValue {
            value: stored.value.clone(),
            lifetime: Some(expiry_spec(stored.expires_ms)),
        })
        .collect()
}

/// Atomically replaces a key's values with `values`. Returns `false` if the key already had exactly
/// these values.
///
/// A rejected request leaves the key unchanged. The write is conditional on no other client having
/// written the key since it was read, because two concurrent writers of the same value would
/// otherwise leave duplicate siblings. Unless the key `may_exist`, it is not read, and the
/// condition is that it is absent.
///
/// # Errors
/// If a client request fails.
pub async fn replace_values(
    client: &Client,
    bucket: &str,
    key: &str,
    values: &[StoredValue],
    may_exist: bool,
    options: Options,
    timeout: Option<Duration>,
) -> Result<bool, Error> {
    let bucket = client.bucket(bucket);
    let fetched = if may_exist {
        bucket.get(key).timeout(timeout).await?
    } else {
        None
    };
    let (siblings, context) = fetched.map(|found| (found.siblings, found.context)).unzip();
    let siblings = siblings.into_iter().flatten().map(StoredValue::from);
    if has_same_values(values, siblings) {
        return Ok(false);
    }
    bucket
        .restore(key, to_new_values(values))
        .if_unchanged(context)
        .options(options)
        .timeout(timeout)
        .await?;
    Ok(true)
}

/// Like [`replace_values`], but for a counter, set or map. It reads the current value and sends the
/// difference as one change, with the expiry. If only the expiry differs, it changes only that. The
/// read uses a quorum regardless of the bucket's settings, so that it overlaps with the write
/// quorum of an earlier attempt.
///
/// A difference must not be applied to a counter twice, for example by two concurrent imports of
/// the same file. The operation id therefore depends only on the value read and on the change, and
/// the counter remembers it for a day. If the key was deleted and is imported again within that
/// day, the counter ignores the change, and the next round uses a different id.
///
/// # Errors
/// The outer error explains why the value can never be stored. The inner error comes from the
/// client.
pub async fn change_crdt(
    client: &Client,
    bucket: &str,
    key: &str,
    StoredCrdt { value, expires_ms }: &StoredCrdt,
    options: Options,
    timeout: Option<Duration>,
) -> Result<Result<bool, Error>, String> {
    let expiry = expiry_spec(*expires_ms);
    for round in 0..ROUNDS_MAX {
        let read = client.bucket(bucket).get_crdt(key).r(Quorum::Majority);
        let fetched = match read.timeout(timeout).await {
            Ok(fetched) => fetched,
            Err(error) => return Ok(Err(error)),
        };
        let has_expiry = fetched
            .as_ref()
            .is_some_and(|f| f.expires_ms == *expires_ms);
        let (before, context) = fetched
            .map(|fetched| (fetched.typed().clone(), fetched.context))
            .unzip();
        let operation = value.change_from(before.as_ref());
        let Some(operation) = operation.map_err(|overflow| overflow.to_string())? else {
            if has_expiry {
                return Ok(Ok(round > 0));
            }
            let expire = client.bucket(bucket).expire(key, expiry);
            let expired = expire.options(options).timeout(timeout).await;
            return Ok(expired.map(|_| true));
        };
        let w = options.w.or(Some(Quorum::Majority));
        let options = Options { w, ..options };
        if let Operation::Redis(_) = operation {
            let change = Change {
                operations: vec![operation.encode()],
                lifetime: Some(expiry),
                ..Change::default()
            };
            let keys = vec![KeyWrite::new(bucket, key, Action::Change(change))];
            let response = client.call(Request::Write(Write { keys, options }), timeout);
            return match response.await {
                Ok(response) => check_redis_reply(response).map(|()| Ok(true)),
                Err(error) => Ok(Err(error)),
            };
        }
        let mut change = client
            .bucket(bucket)
            .change(key, &operation)
            .options(options)
            .timeout(timeout)
            .ttl(expiry)
            .return_body();
        if operation.uses_context() {
            change = change.context(context);
        }
        if operation.increments_counter() {
            let mut id = blake3::Hasher::new();
            id.update(&[round]);
            id.update(&operation.encode());
            id.update(&before.as_ref().map(TypedValue::encode).unwrap_or_default());
            change = change.op_id(id.finalize().to_hex().as_str()).as_retry();
        }
        let mut result = change.clone().await;
        // Retry with `allow_oversized`, because concurrent updates may have grown the exported
        // value beyond the size limits.
        if is_rejected(&result, RejectionKind::LimitExceeded) {
            let options = Options {
                allow_oversized: true,
                return_body: true,
                ..options
            };
            let retried = change.options(options).await;
            if !is_rejected(&retried, RejectionKind::PermissionDenied) {
                result = retried;
            }
        }
        match result {
            Ok(after) if after.as_ref().map(CrdtValue::typed) == before.as_ref() => {}
            Ok(_) => return Ok(Ok(true)),
            Err(error) => return Ok(Err(error)),
        }
    }
    Err("too many attempts to restore this deleted key; retry in 24 hours".to_owned())
}

fn is_rejected<T>(result: &Result<T, Error>, kind: RejectionKind) -> bool {
    matches!(result, Err(error) if error.rejection() == Some(kind))
}

/// Checks the response to a Redis restore command. If the value exceeds a limit, the request itself
/// succeeds, and the error is in the Redis reply.
fn check_redis_reply(response: Response) -> Result<(), String> {
    let replies = match response.into_key_response() {
        Ok(KeyResponse::Replies(replies)) => Reply::decode(&replies).unwrap_or_default(),
        _ => Vec::new(),
    };
    match &replies[..] {
        [Reply::Error(error)] => Err(error.to_string()),
        [_] => Ok(()),
        _ => Err("unexpected response: missing Redis reply".to_owned()),
    }
}

/// Parses bucket properties from name-value pairs.
///
/// # Errors
/// A message, if a property is unknown or has an invalid value.
fn parse_properties<'a>(
    properties: impl IntoIterator<Item = (&'a str, &'a str)>,
) -> Result<PropertyChanges, String> {
    let mut changes = PropertyChanges::default();
    for (name, text) in properties {
        changes.set(name, text)?;
    }
    Ok(changes)
}

pub(crate) async fn describe(client: &Client, name: &str) -> Result<BucketDescription, Error> {
    client.bucket(name).manage(BucketAction::Show).await
}

/// Whether a majority read finds a key in the bucket. A missing bucket has none.
///
/// # Errors
/// If the listing fails.
pub async fn has_keys(client: &Client, name: &str) -> Result<bool, Error> {
    let options = Options {
        r: Some(Quorum::Majority),
        allow_missing_bucket: true,
        ..Options::default()
    };
    let first = client.bucket(name).keys().options(options).limit(1).await?;
    Ok(!first.is_empty())
}

/// Returns the action that recreates an exported bucket. The bucket keeps its region list, even if
/// some of the regions are missing from the cluster. It also rejoins its keyspace, even if the
/// keyspace now has a different `n` or fewer regions.
fn create_action(changes: PropertyChanges) -> BucketAction {
    if changes.regions.is_some() || changes.keyspace.is_some() {
        BucketAction::Restore(changes)
    } else {
        BucketAction::Create(changes)
    }
}

/// Returns the hint to show if this cluster cannot place the replicas of a backed-up or exported
/// bucket. The hint is a sentence fragment that includes the command to create the bucket.
#[must_use]
pub fn missing_regions_hint(name: &str, properties: &[(String, String)]) -> String {
    let keyspace_flag = property(properties, "keyspace").map_or(String::new(), |keyspace| {
        format!(" --keyspace {}", shell_word(keyspace))
    });
    format!(
        "Add a node in one of the bucket's regions, or allow other regions with `quorate bucket \
         create {} --regions REGIONS{keyspace_flag}{}`",
        shell_word(name),
        required_flags(properties)
    )
}

/// Returns the `quorate bucket create` flags that the bucket's data depends on, each preceded by a
/// space.
fn required_flags(properties: &[(String, String)]) -> String {
    let names = ["kind", "consistency", "group_by", "ttl"];
    properties
        .iter()
        .filter(|(name, _)| names.contains(&name.as_str()))
        .map(|(name, text)| format!(" --{} {}", name.replace('_', "-"), shell_word(text)))
        .collect()
}

/// Adds a hint to the error if the bucket conflicts with its keyspace, which may have gained a
/// region since the backup.
fn with_keyspace_hint(error: Error, name: &str, properties: &[(String, String)]) -> Error {
    let (Some(keyspace), Some(Rejection::Conflict(reason))) = (
        property(properties, "keyspace"),
        internal::rejection(&error),
    ) else {
        return error;
    };
    let regions = property(properties, "regions").unwrap_or("all regions");
    internal::invalid_request(format!(
        "failed to create bucket '{name}' in its original keyspace '{keyspace}' ({regions}): \
         {reason}; create it first with `quorate bucket create {} --keyspace KEYSPACE{}`",
        shell_word(name),
        required_flags(properties)
    ))
}

/// Creates a bucket with these properties, unless it exists. An existing bucket keeps its own
/// properties. Properties that equal the cluster's defaults are omitted, because a small cluster
/// may reject them when they are explicit. Returns a remark for the user, if there is anything to
/// report.
///
/// # Errors
/// If a client request fails. The rejection is [`Rejection::NoReplicas`] if the cluster has none of
/// the regions. The request is invalid if the bucket's keyspace has gained a region.
pub async fn create_bucket(
    client: &Client,
    name: &str,
    properties: &[(String, String)],
) -> Result<Option<String>, Error> {
    let existing = describe(client, name).await?;
    if existing.created {
        return Ok(PreparedBucket::existing(existing, properties).remark);
    }
    let error = match create_missing(client, &existing, properties, create_action).await {
        Ok((created, rejection)) => {
            return Ok(Some(creation_remark(&created, properties, rejection)));
        }
        Err(error) => error,
    };
    // Read the bucket again, in case another client created it concurrently.
    let existing = describe(client, name).await?;
    if existing.created {
        return Ok(PreparedBucket::existing(existing, properties).remark);
    }
    if !may_use_defaults(&existing, properties, &error) {
        return Err(error);
    }
    let used = describe_differences(properties, &existing)
        .unwrap_or_else(|| "default properties".to_owned());
    Ok(Some(format!(
        "failed to create bucket '{name}', using {used}: {error}"
    )))
}

/// A bucket that a restore or an import has created or found.
pub(crate) struct PreparedBucket {
    pub(crate) description: BucketDescription,
    /// A message that reports the creation, and any properties that differ from the requested ones.
    pub(crate) remark: Option<String>,
}

impl PreparedBucket {
    pub(crate) fn existing(description: BucketDescription, requested: &[(String, String)]) -> Self {
        let name = &description.name;
        let remark = describe_differences(requested, &description).map(|changes| {
            format!("bucket '{name}' has different properties in this cluster: {changes}")
        });
        PreparedBucket {
            description,
            remark,
        }
    }
}

/// Closes the `existing` bucket for a restore. If it was not created yet, it gets `properties`, as
/// in [`create_bucket`]. The remark compares it with `saved`, the properties of the backed-up
/// bucket including the defaults of its cluster.
pub(crate) async fn close_bucket(
    client: &Client,
    existing: &BucketDescription,
    source: RestoreSource,
    properties: &[(String, String)],
    saved: &[(String, String)],
) -> Result<PreparedBucket, Error> {
    let bucket = client.bucket(&existing.name);
    let close = |changes| BucketAction::Close {
        generation: existing.generation,
        source: Box::new(source.clone()),
        changes,
    };
    if existing.created {
        let closed = bucket.manage(close(PropertyChanges::default())).await?;
        return Ok(PreparedBucket::existing(closed, saved));
    }
    let (description, rejection) = match create_missing(client, existing, properties, close).await {
        Err(error) if may_use_defaults(existing, properties, &error) => (
            bucket.manage(close(PropertyChanges::default())).await?,
            Some(error),
        ),
        result => result?,
    };
    let remark = Some(creation_remark(&description, saved, rejection));
    Ok(PreparedBucket {
        description,
        remark,
    })
}

/// Returns a message that reports a bucket's creation, and how it differs from `properties`.
/// `rejection` is the reason why these could not be used.
fn creation_remark(
    created: &BucketDescription,
    properties: &[(String, String)],
    rejection: Option<Error>,
) -> String {
    let mut remark = format!("created bucket '{}'", created.name);
    if let Some(changes) = describe_differences(properties, created) {
        remark.push_str(&format!(" with {changes}"));
    }
    if let Some(error) = rejection {
        remark.push_str(&format!("; the original properties were rejected: {error}"));
    }
    remark
}

/// Whether these are the properties of a linearizable bucket.
pub(crate) fn is_linearizable(properties: &[(String, String)]) -> bool {
    properties
        .iter()
        .any(|(name, text)| name == "consistency" && text == Consistency::Linearizable.name())
}

/// The names of the bucket properties that specify quorums.
const QUORUMS: [&str; 5] = ["r", "w", "pr", "pw", "dw"];

/// Returns progressively relaxed property lists to try in turn, since only the cluster knows the
/// resulting replica count. Numeric quorums become `all`, highest first. `n` is kept as long as
/// possible, because it applies to all buckets of the keyspace.
fn relaxed_properties<'a>(given: &[(&'a str, &'a str)]) -> Vec<Vec<(&'a str, &'a str)>> {
    let numeric_quorum = |&(name, text): &(&str, &str)| {
        let number = text.parse::<u8>().ok();
        number.filter(|number| *number > 1 && QUORUMS.contains(&name))
    };
    let mut attempts = Vec::new();
    for keeps_n in [true, false] {
        let mut kept = given.to_vec();
        kept.retain(|(name, _)| keeps_n || *name != "n");
        attempts.push(kept.clone());
        while let Some(highest) = kept.iter().filter_map(numeric_quorum).max() {
            for entry in &mut kept {
                if numeric_quorum(&*entry) == Some(highest) {
                    entry.1 = "all";
                }
            }
            attempts.push(kept.clone());
        }
        kept.retain(|(name, _)| !QUORUMS.contains(name));
        attempts.push(kept);
    }
    attempts.dedup();
    attempts
}

/// Whether the cluster has rejected a bucket's properties, or the client's right to set them.
fn is_definite_rejection(error: &Error) -> bool {
    matches!(
        internal::rejection(error),
        Some(Rejection::InvalidArgument(_) | Rejection::PermissionDenied(_))
    )
}

/// Creates the `missing` bucket with `action`. If the cluster rejects the properties, relaxes them
/// and also returns that rejection.
async fn create_missing(
    client: &Client,
    missing: &BucketDescription,
    properties: &[(String, String)],
    action: impl Fn(PropertyChanges) -> BucketAction,
) -> Result<(BucketDescription, Option<Error>), Error> {
    let bucket = client.bucket(&missing.name);
    let defaults = missing.properties();
    let is_default = |name: &str, text: &str| defaults.iter().any(|(n, t)| *n == name && t == text);
    let mut given: Vec<_> = properties
        .iter()
        .map(|(name, text)| (&**name, &**text))
        .collect();
    // Always send the region list. Otherwise the bucket inherits its keyspace's list, which may
    // include more regions.
    let mut differing = given.clone();
    differing.retain(|&(name, text)| name == "regions" || !is_default(name, text));
    let changes = parse_properties(differing).map_err(internal::invalid_request)?;
    let error = match bucket.manage(action(changes)).await {
        Ok(created) => return Ok((created, None)),
        Err(error) if is_definite_rejection(&error) => error,
        Err(error) => return Err(with_keyspace_hint(error, &missing.name, properties)),
    };
    given.retain(|&(name, text)| !(QUORUMS.contains(&name) && is_default(name, text)));
    let mut last = None;
    for kept in relaxed_properties(&given) {
        let changes = parse_properties(kept).map_err(internal::invalid_request)?;
        match bucket.manage(action(changes)).await {
            Ok(created) => return Ok((created, Some(error))),
            Err(rejection) if is_definite_rejection(&rejection) => last = Some(rejection),
            Err(rejection) => return Err(rejection),
        }
    }
    Err(last.unwrap_or(error))
}

/// Whether the default properties of the `missing` bucket may replace the `properties` that the
/// cluster has rejected with `error`. Their kind must match. They never suit a linearizable bucket,
/// or one whose data must stay within a region list.
fn may_use_defaults(
    missing: &BucketDescription,
    properties: &[(String, String)],
    error: &Error,
) -> bool {
    is_definite_rejection(error)
        && property(properties, "kind").is_none_or(|kind| kind == missing.kind)
        && property(properties, "regions").is_none()
        && !is_linearizable(properties)
}

//! `quorate bucket`

use std::time::Duration;

use clap::{Args, Subcommand};
use quorate_backup::{resume_flags, set_restore_phase};
use quorate_client::internal::rejection;
use quorate_client::{Client, Error};
use quorate_protocol::{
    BucketAction, BucketDescription, BucketDocument, Consistency, PROPERTIES, PropertyChanges,
    Rejection, RestorePhase, shell_word, unset_property_text,
};
use quorate_ring::{Layout, Replication, is_user_keyspace_name};
use serde::Serialize;
use serde_json::json;

use super::bucket_size::{self, BucketSize};
use super::keyspace::description::{RegionReplicaCounts, regions_text};
use crate::failure::Failure;
use crate::hints::error_message;
use crate::options::ClusterArgs;
use crate::output::{self, Format};
use crate::runtime;

/// How long `bucket show` waits for the size estimate.
const ESTIMATE_TIMEOUT: Duration = Duration::from_secs(10);

const NEEDS_ALL_NODES: &str =
    "node unreachable: creating a linearizable or region-restricted bucket requires all nodes";

const UNREACHABLE_REGION_HINT: &str =
    "retry when all regions are reachable, or see --skip-unreachable-regions in --help";

/// Manage buckets
///
/// The first write creates a bucket implicitly, with the cluster defaults. Create a bucket
/// explicitly to set custom properties. The properties kind, consistency, group-by and keyspace are
/// immutable. `quorate keyspace alter` changes n and regions for all buckets in a keyspace. Other
/// properties can be changed at any time. A request can override r, w, pr, pw, dw, sloppy and ttl.
#[derive(Args)]
pub(crate) struct BucketArgs {
    #[command(subcommand)]
    action: BucketCommand,
}

#[derive(Subcommand)]
enum BucketCommand {
    /// Create a bucket
    Create(BucketConfigArgs),
    /// Show a bucket's properties and estimated size
    ///
    /// The size is that of one uncompressed copy, and requires the read role. The exit code is 3 if
    /// the bucket does not exist.
    #[command(alias = "describe")]
    Show(ShowArgs),
    /// Update the properties of an explicitly created bucket
    Update(UpdateArgs),
    /// List buckets, including implicitly created ones
    List(ListArgs),
    /// Drop a bucket and all its data
    ///
    /// The name can be reused immediately. The old data never reappears.
    Drop(DropArgs),
    /// Abandon a bucket's incomplete restore, and open the bucket to clients
    ///
    /// The bucket keeps the keys that were restored so far. Its restore can no longer be resumed.
    Open(ShowArgs),
}

#[derive(Args)]
struct ShowArgs {
    /// Bucket name
    bucket: String,

    #[command(flatten)]
    cluster: ClusterArgs,
}

#[derive(Args)]
struct ListArgs {
    #[command(flatten)]
    cluster: ClusterArgs,
}

#[derive(Args)]
struct DropArgs {
    /// Bucket name
    bucket: String,

    /// Repeat the bucket name to confirm
    #[arg(long, value_name = "BUCKET")]
    confirm: String,

    #[command(flatten)]
    cluster: ClusterArgs,
}

#[derive(Args)]
struct UpdateArgs {
    /// Update even if other regions are unreachable; a concurrent change there can undo the update
    ///
    /// A bucket that was ever dropped, or has a non-default kind, consistency, group-by or
    /// keyspace, always needs all regions, except to set only --local-conditions true.
    #[arg(long)]
    skip_unreachable_regions: bool,

    #[command(flatten)]
    change: BucketConfigArgs,
}

#[derive(Args)]
struct BucketConfigArgs {
    /// Bucket name
    bucket: String,

    #[command(flatten)]
    properties: PropertyArgs,

    #[command(flatten)]
    cluster: ClusterArgs,
}

/// The properties as flags.
#[derive(Args)]
#[command(next_help_heading = "Properties")]
struct PropertyArgs {
    /// Data type: multi-value, lww (last writer wins), counter, set, map or redis
    #[arg(long)]
    kind: Option<String>,

    /// Consistency model: eventual (stays writable during node failures) or linearizable (no
    /// siblings or stale reads; requires a majority of replicas) [default: eventual]
    #[arg(long)]
    consistency: Option<String>,

    /// Key group separator, such as /, or none. Keys in the same key group are stored in the same
    /// partition
    #[arg(long, alias = "group_by")]
    group_by: Option<String>,

    /// Keyspace that defines n and regions; created if it does not exist [default: the
    /// automatically named keyspace with matching n, regions and consistency]
    #[arg(long, value_name = "NAME")]
    keyspace: Option<String>,

    /// Replication factor per region [default: inherited from the keyspace, or from `default`]
    #[arg(long)]
    n: Option<String>,

    /// Regions to replicate to, comma-separated [default: inherited like --n; the coordinator's
    /// region for a new linearizable keyspace]
    #[arg(long)]
    regions: Option<String>,

    /// Read quorum: a number, one, quorum, all, local_quorum or each_quorum
    #[arg(long)]
    r: Option<String>,

    /// Write quorum: replicas that must acknowledge a write
    #[arg(long)]
    w: Option<String>,

    /// Primary replicas required for a read
    #[arg(long)]
    pr: Option<String>,

    /// Primary replicas required for a write
    #[arg(long)]
    pw: Option<String>,

    /// Replicas that must persist a write to disk
    #[arg(long)]
    dw: Option<String>,

    /// Allow fallback nodes to replace unreachable primaries: true or false
    #[arg(long)]
    sloppy: Option<String>,

    /// Default TTL, from 1s to 10 years, or none for no expiry
    #[arg(long)]
    ttl: Option<String>,

    /// Maximum number of siblings after a put
    #[arg(long, alias = "max_siblings")]
    max_siblings: Option<String>,

    /// Evaluate write conditions per region instead of cluster-wide: true or false
    #[arg(long, alias = "local_conditions")]
    local_conditions: Option<String>,

    /// Let Redis transactions span hash tags, without atomicity: true or false
    #[arg(long, alias = "non_atomic_multi")]
    non_atomic_multi: Option<String>,
}

impl PropertyArgs {
    fn to_property_changes(&self) -> Result<PropertyChanges, Failure> {
        let flags: [_; PROPERTIES.len()] = [
            ("kind", &self.kind),
            ("consistency", &self.consistency),
            ("group_by", &self.group_by),
            ("keyspace", &self.keyspace),
            ("n", &self.n),
            ("regions", &self.regions),
            ("r", &self.r),
            ("w", &self.w),
            ("pr", &self.pr),
            ("pw", &self.pw),
            ("dw", &self.dw),
            ("ttl", &self.ttl),
            ("max_siblings", &self.max_siblings),
            ("sloppy", &self.sloppy),
            ("local_conditions", &self.local_conditions),
            ("non_atomic_multi", &self.non_atomic_multi),
        ];
        let mut changes = PropertyChanges::default();
        for (name, given) in flags {
            if let Some(text) = given {
                changes.set(name, text).map_err(Failure::Usage)?;
            }
        }
        Ok(changes)
    }
}

impl BucketArgs {
    pub(crate) fn run(self, format: Format) -> Result<(), Failure> {
        match self.action {
            BucketCommand::Create(change) => {
                let changes = change.properties.to_property_changes()?;
                let needs_all_nodes = changes.regions.is_some()
                    || changes.consistency == Some(Consistency::Linearizable);
                let bucket = runtime::block_on(async {
                    let client = change.cluster.connect().await?;
                    let created = client
                        .bucket(change.bucket)
                        .manage(BucketAction::Create(changes))
                        .await
                        .map_err(|error| match rejection(&error) {
                            Some(Rejection::Unavailable { .. }) if needs_all_nodes => {
                                Failure::new(format!("{NEEDS_ALL_NODES}; check `quorate status`"))
                            }
                            _ => Failure::from_client_error(&error),
                        })?;
                    for warning in linearizable_warnings(&created, &client.layout()) {
                        output::remark(&warning);
                    }
                    Ok(created)
                })?;
                print_bucket(&bucket, None, format)
            }
            BucketCommand::Update(UpdateArgs {
                skip_unreachable_regions,
                change,
            }) => {
                let changes = PropertyChanges {
                    skip_unreachable_regions,
                    ..change.properties.to_property_changes()?
                };
                if changes.is_empty() {
                    return Err(Failure::Usage(
                        "nothing to change; specify at least one property, such as --r 1"
                            .to_owned(),
                    ));
                }
                let bucket = runtime::block_on(async {
                    let client = change.cluster.connect().await?;
                    if changes.n.is_some() || changes.regions.is_some() {
                        check_replication_update(
                            &describe_existing(&client, &change.bucket).await?,
                        )?;
                    }
                    let updated = client
                        .bucket(change.bucket)
                        .manage(BucketAction::Update(changes))
                        .await;
                    updated.map_err(|error| match rejection(&error) {
                        Some(Rejection::Unavailable { regions, .. })
                            if !regions.is_empty() && !skip_unreachable_regions =>
                        {
                            Failure::new(error.message(Some(UNREACHABLE_REGION_HINT)))
                        }
                        _ => bucket_failure(error),
                    })
                })?;
                print_bucket(&bucket, None, format)
            }
            BucketCommand::Show(ShowArgs { bucket, cluster }) => {
                let (bucket, size) = runtime::block_on(async {
                    let client = cluster.connect().await?;
                    let bucket = describe_existing(&client, &bucket).await?;
                    let size = estimate_size(&client, &bucket).await;
                    Ok((bucket, size))
                })?;
                print_bucket(&bucket, size, format)
            }
            BucketCommand::List(ListArgs { cluster }) => {
                let buckets = runtime::block_on(async {
                    let client = cluster.connect().await?;
                    all_buckets(&client).await
                })?;
                print_bucket_list(&buckets, format)
            }
            BucketCommand::Drop(command) => command.run(format),
            BucketCommand::Open(ShowArgs { bucket, cluster }) => {
                let bucket = runtime::block_on(async {
                    let client = cluster.connect().await?;
                    abandon_restore(&client, &bucket).await
                })?;
                print_bucket(&bucket, None, format)
            }
        }
    }
}

impl DropArgs {
    fn run(self, format: Format) -> Result<(), Failure> {
        if self.confirm != self.bucket {
            return Err(Failure::Usage(format!(
                "dropping a bucket deletes all its data; confirm with --confirm {}",
                shell_word(&self.bucket)
            )));
        }
        let bucket = runtime::block_on(async {
            let client = self.cluster.connect().await?;
            let dropped = client.bucket(self.bucket).manage(BucketAction::Drop).await;
            dropped.map_err(bucket_failure)
        })?;
        match format {
            Format::Json => output::json(&BucketDocument::from(&bucket)),
            Format::Table => Ok(()),
        }
    }
}

/// Opens a bucket whose restore is incomplete. A repetition confirms the opening with a quorum, in
/// case its outcome was unknown.
async fn abandon_restore(client: &Client, name: &str) -> Result<BucketDescription, Failure> {
    let bucket = describe_existing(client, name).await?;
    let Some(restore) = &bucket.restore else {
        return Err(Failure::new(format!(
            "bucket '{name}' is not closed; see `quorate bucket list`"
        )));
    };
    let phase = restore.phase.max(RestorePhase::Abandoned);
    let opened = set_restore_phase(client, name, bucket.generation, phase).await;
    opened.map_err(bucket_failure)
}

/// Reports a closed bucket, with the ways to end its restore.
fn remark_if_closed(bucket: &BucketDescription) {
    if let Some(restore) = &bucket.restore
        && bucket.is_closed()
    {
        output::remark(&format!(
            "bucket '{}' is closed to clients until its restore is complete; if that was \
             interrupted, run `quorate backup restore --from LOCATION {}`, or give it up with \
             `quorate bucket open` or `quorate bucket drop`",
            bucket.name,
            resume_flags(&bucket.name, &restore.source)
        ));
    }
}

/// Describes a bucket, and fails if it does not exist. The check is needed because nodes return
/// default properties for any bucket name.
pub(super) async fn describe_existing(
    client: &Client,
    name: &str,
) -> Result<BucketDescription, Failure> {
    let bucket = client
        .bucket(name)
        .manage(BucketAction::Show)
        .await
        .map_err(bucket_failure)?;
    if bucket.exists() {
        return Ok(bucket);
    }
    // The node may not have seen the bucket's first write yet, so check for keys.
    match client.bucket(name).keys().limit(1).await {
        Ok(keys) if keys.is_empty() => {}
        Ok(_) => return Ok(bucket),
        Err(error) if matches!(rejection(&error), Some(Rejection::PermissionDenied(_))) => {
            return Err(Failure::new(format!(
                "failed to check whether bucket '{name}' exists: {}",
                error_message(&error)
            )));
        }
        Err(error) => return Err(bucket_failure(error)),
    }
    Err(Failure::NotFound(format!(
        "bucket not found: '{name}'; run `quorate bucket list` to see the existing buckets"
    )))
}

/// Rejects `--n` and `--regions` for an implicitly created bucket. The node would advise creating
/// it first, but that cannot change the replication of existing keys.
fn check_replication_update(bucket: &BucketDescription) -> Result<(), Failure> {
    if bucket.has_fixed_kind() {
        return Ok(());
    }
    Err(Failure::new(format!(
        "cannot change replication per bucket: '{0}' inherits n and regions from keyspace \
         '{1}'; run `quorate keyspace alter {1}` to change them for all its buckets",
        bucket.name, bucket.keyspace
    )))
}

/// Lists all buckets, whether created explicitly or by a write.
pub(crate) async fn all_buckets(client: &Client) -> Result<Vec<BucketDescription>, Failure> {
    let buckets = client.buckets().await.map_err(Failure::new)?;
    Ok(buckets.into_iter().map(BucketDescription::from).collect())
}

/// Warns if a linearizable bucket cannot tolerate a node failure in a multi-node cluster, or a
/// region failure if it spans several regions.
fn linearizable_warnings(bucket: &BucketDescription, layout: &Layout) -> Vec<String> {
    let mut warnings = Vec::new();
    if !bucket.consistency.is_linearizable() || layout.nodes().len() < 2 {
        return warnings;
    }
    let replication = Replication {
        n: bucket.n,
        regions: bucket.regions.clone(),
        home: None,
    };
    let replicas = RegionReplicaCounts::new(&replication, layout);
    if replicas.total() < 3 {
        let warning = "warning: the bucket has fewer than 3 replicas, so a single node failure \
            makes some keys unavailable";
        warnings.push(warning.to_owned());
    }
    if let Some(text) = replicas.needed_regions_text() {
        warnings.push(format!("warning: the bucket will be unavailable {text}"));
    }
    warnings
}

fn bucket_failure(error: Error) -> Failure {
    match rejection(&error) {
        Some(Rejection::NotFound(_)) => Failure::NotFound(error_message(&error)),
        _ => Failure::from_client_error(&error),
    }
}

/// Estimates a bucket's size, or says why it is unknown. The properties are shown in any case.
async fn estimate_size(client: &Client, bucket: &BucketDescription) -> Option<BucketSize> {
    if bucket.is_closed() {
        return None;
    }
    let estimate = bucket_size::estimate(client, bucket);
    let reason = match tokio::time::timeout(ESTIMATE_TIMEOUT, estimate).await {
        Ok(Ok(size)) => return Some(size),
        Ok(Err(error)) => error_message(&error),
        Err(_) => "the estimate timed out; use `quorate count`".to_owned(),
    };
    output::remark(&format!("size unknown: {reason}"));
    None
}

/// The JSON output for one bucket.
#[derive(Serialize)]
struct BucketOutput<'a> {
    #[serde(flatten)]
    document: BucketDocument<'a>,
    #[serde(flatten)]
    size: Option<BucketSize>,
}

fn print_bucket(
    bucket: &BucketDescription,
    size: Option<BucketSize>,
    format: Format,
) -> Result<(), Failure> {
    if format == Format::Json {
        let document = BucketDocument::from(bucket);
        return output::json(&BucketOutput { document, size });
    }
    let mut table = output::table(&["PROPERTY", "VALUE"]);
    for (name, text) in bucket.properties() {
        table.add_row([name, &text]);
    }
    // Add a row for an automatically named keyspace, because `properties()` omits it.
    if !is_user_keyspace_name(&bucket.keyspace) {
        table.add_row(["keyspace", bucket.keyspace.as_str()]);
    }
    if bucket.regions.is_none() {
        table.add_row(["regions", "all"]);
    }
    table.add_row(["home", bucket.home.as_deref().unwrap_or("-")]);
    if bucket.is_closed() {
        table.add_row(["closed", "true"]);
    }
    if let Some(size) = size {
        let bound = if size.is_lower_bound { "at least " } else { "" };
        let bytes = output::human_bytes(size.estimated_bytes);
        table.add_row(["estimated_keys", &format!("{bound}{}", size.estimated_keys)]);
        table.add_row(["estimated_bytes", &format!("{bound}{bytes}")]);
    }
    output::lines(&table.trim_fmt())?;
    remark_if_closed(bucket);
    if !bucket.accepts_writes {
        output::remark(
            "bucket must be created before it accepts writes; run `quorate bucket create`",
        );
    } else if !bucket.created {
        output::remark("bucket was not created explicitly; showing the cluster defaults");
    }
    Ok(())
}

fn print_bucket_list(buckets: &[BucketDescription], format: Format) -> Result<(), Failure> {
    if format == Format::Json {
        let buckets: Vec<_> = buckets.iter().map(BucketDocument::from).collect();
        return output::json(&json!({ "buckets": buckets }));
    }
    let mut columns = vec!["bucket"];
    for name in PROPERTIES {
        columns.push(name);
        if name == "regions" {
            columns.push("home");
        }
    }
    let titles: Vec<String> = columns.iter().map(|name| name.to_uppercase()).collect();
    let mut table = output::table(&titles.iter().map(String::as_str).collect::<Vec<_>>());
    for bucket in buckets {
        let properties = bucket.properties();
        table.add_row(columns.iter().map(|&column| match column {
            "bucket" => bucket.name.clone(),
            "keyspace" => bucket.keyspace.clone(),
            "regions" => regions_text(bucket.regions.as_deref()),
            "home" => bucket.home.clone().unwrap_or_else(|| "-".to_owned()),
            "max_siblings" if bucket.has_siblings() => bucket.max_siblings.to_string(),
            "max_siblings" => "-".to_owned(),
            property => match properties.iter().find(|(name, _)| *name == property) {
                Some((_, text)) => text.clone(),
                None => unset_property_text(property).to_owned(),
            },
        }));
    }
    output::lines(&table.trim_fmt())?;
    buckets.iter().for_each(remark_if_closed);
    Ok(())
}

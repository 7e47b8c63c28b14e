//! Prepares the buckets that a restore writes to, and opens them afterwards.

use quorate_client::{Client, Error as ClientError, RejectionKind};
use quorate_protocol::{
    BucketAction, BucketDescription, BucketKind, Consistency, Options, Quorum, RestorePhase,
    RestoreSource, RestoreState, SupersededGenerations, format_timestamp, shell_word,
};

use crate::error::Error;
use crate::lineage::HistoryId;
use crate::manifest::{BucketManifest, Manifest};
use crate::progress::Remarks;
use crate::restore::bucket_flags;
use crate::retries::RetryState;
use crate::settings::{overlap_warning, property};
use crate::write::{PreparedBucket, close_bucket, has_keys, is_linearizable, missing_regions_hint};

/// How a restore keeps its writes apart from those of clients.
#[derive(Clone, Copy)]
pub(crate) enum Access {
    /// The bucket is closed to clients in this generation.
    Closed { generation: u32 },
    /// Clients use the bucket, so only absent keys are written. `run_id` is random, because a
    /// deleted counter remembers the operation ids of earlier runs.
    Live { run_id: u64 },
}

/// A bucket that is ready to receive the keys of a backup.
pub(crate) struct RestoreTarget {
    /// The bucket's name in the backup.
    pub(crate) source: String,
    /// The bucket's name in the cluster.
    pub(crate) name: String,
    /// The bucket's key count in the backup.
    pub(crate) keys: u64,
    /// Whether a put with an empty context keeps the existing values as siblings.
    pub(crate) keeps_siblings: bool,
    /// Whether clients or an earlier run may have written to the bucket.
    pub(crate) may_have_keys: bool,
    pub(crate) access: Access,
}

/// A bucket of a backup, and the bucket of the cluster that it is restored into.
pub(crate) struct BucketRestore<'a> {
    pub(crate) client: &'a Client,
    pub(crate) manifest: &'a Manifest,
    pub(crate) saved: &'a BucketManifest,
    /// The cluster's bucket before the restore.
    pub(crate) existing: BucketDescription,
}

impl BucketRestore<'_> {
    fn source(&self) -> RestoreSource {
        RestoreSource {
            cluster: self.manifest.history.to_string(),
            started_ms: self.manifest.started_ms,
            bucket: self.saved.name.clone(),
        }
    }

    /// Returns the phase of an earlier restore from the same source. `None` if there is none.
    pub(crate) fn earlier_phase(&self) -> Option<RestorePhase> {
        let restore = self.existing.restore.as_ref()?;
        (restore.source == self.source()).then_some(restore.phase)
    }

    /// Closes an empty bucket, or creates a closed one with the properties of the backup.
    pub(crate) async fn begin(&self, remarks: &mut Remarks<'_>) -> Result<RestoreTarget, Error> {
        let name = &self.existing.name;
        self.check_not_closed()?;
        check_consistency(&self.existing, self.saved)?;
        if self.existing.created {
            self.check_kind()?;
        }
        let has_keys = has_keys(self.client, name).await;
        if has_keys.map_err(Error::cluster(format!("failed to list bucket '{name}'")))? {
            return Err(Error::Rejected(format!(
                "bucket '{name}' is not empty; restore under another name with --bucket {} \
                 --as NEW, or bring back deleted keys with --missing-only",
                shell_word(&self.saved.name)
            )));
        }
        let closed = close_target(self.client, self.saved, &self.existing, self.source()).await?;
        self.closed_target(closed, false, remarks).await
    }

    /// Like [`BucketRestore::begin`], for a bucket that an interrupted restore has not reached. A
    /// drop or a flush erases the traces of a restore, so this accepts only a first generation.
    pub(crate) async fn begin_unreached(
        &self,
        remarks: &mut Remarks<'_>,
    ) -> Result<RestoreTarget, Error> {
        self.check_not_closed()?;
        if self.existing.generation > 0 {
            let name = &self.existing.name;
            return Err(Error::Rejected(format!(
                "cannot resume: bucket '{name}' may have been dropped or flushed since the restore \
                 began; to restore it anyway, use {} without --continue",
                bucket_flags(&self.saved.name, name)
            )));
        }
        self.begin(remarks).await
    }

    /// Resumes an earlier restore. A quorum confirms that the bucket is still closed, because the
    /// node that has described it may have missed its opening.
    pub(crate) async fn resume(&self, remarks: &mut Remarks<'_>) -> Result<RestoreTarget, Error> {
        let name = &self.existing.name;
        if !self.existing.is_closed() {
            return Err(Error::Rejected(format!(
                "cannot resume: bucket '{name}' is open, so clients may have changed it; bring \
                 back absent keys with --missing-only"
            )));
        }
        let generation = self.existing.generation;
        let confirmed = set_restore_phase(self.client, name, generation, RestorePhase::Closed)
            .await
            .map_err(Error::cluster(format!(
                "failed to resume restoring bucket '{name}'"
            )))?;
        let closed = PreparedBucket::existing(confirmed, self.saved_properties());
        self.closed_target(closed, true, remarks).await
    }

    /// Checks that a live bucket can receive its absent keys.
    pub(crate) fn live_target(&self) -> Result<RestoreTarget, Error> {
        self.check_not_closed()?;
        let name = &self.existing.name;
        if !self.existing.exists() {
            return Err(Error::Rejected(format!(
                "bucket not found: '{name}'; restore the whole bucket without --missing-only"
            )));
        }
        self.check_kind()?;
        let run_id = rand::random();
        Ok(self.target(&self.existing, Access::Live { run_id }, true))
    }

    /// Rejects a bucket that another run has closed, and says how to resume that run.
    pub(crate) fn check_not_closed(&self) -> Result<(), Error> {
        match &self.existing.restore {
            Some(restore) if self.existing.is_closed() => Err(Error::Rejected(format!(
                "bucket '{}' is closed by an incomplete restore; resume it with {}",
                self.existing.name,
                resume_flags(&self.existing.name, &restore.source)
            ))),
            _ => Ok(()),
        }
    }

    /// Rejects an existing bucket that cannot store the backed-up kind of values.
    fn check_kind(&self) -> Result<(), Error> {
        let BucketDescription { name, kind, .. } = &self.existing;
        let saved = property(self.saved_properties(), "kind");
        let saved = saved.unwrap_or(BucketKind::default().name());
        let is_plain = |kind: &str| kind.parse::<BucketKind>().is_ok_and(|kind| !kind.is_crdt());
        if kind == saved || (is_plain(kind) && is_plain(saved)) {
            return Ok(());
        }
        Err(Error::Rejected(format!(
            "kind mismatch for bucket '{name}' (cluster: {kind}, backup: {saved}); restore the \
             whole bucket with --bucket {} --as NEW",
            shell_word(&self.saved.name)
        )))
    }

    fn saved_properties(&self) -> &[(String, String)] {
        let saved = self.saved;
        saved.properties.as_ref().unwrap_or(&saved.defaults)
    }

    async fn closed_target(
        &self,
        closed: PreparedBucket,
        is_resumed: bool,
        remarks: &mut Remarks<'_>,
    ) -> Result<RestoreTarget, Error> {
        let PreparedBucket {
            description,
            remark,
        } = closed;
        let client = self.client;
        let machines = &self.manifest.machines;
        let overlap = overlap_warning(
            self.saved_properties(),
            machines,
            &description,
            &client.layout(),
        );
        let home = home_remark(client, self.saved, &description);
        for remark in [remark, overlap, home].into_iter().flatten() {
            remarks.push(remark);
        }
        if let Some(restore) = &description.restore {
            check_replaced_generation(client, &description.name, restore).await?;
        }
        let generation = description.generation;
        Ok(self.target(&description, Access::Closed { generation }, is_resumed))
    }

    fn target(
        &self,
        description: &BucketDescription,
        access: Access,
        may_have_keys: bool,
    ) -> RestoreTarget {
        RestoreTarget {
            source: self.saved.name.clone(),
            name: description.name.clone(),
            keys: self.saved.keys,
            keeps_siblings: description.has_siblings(),
            may_have_keys,
            access,
        }
    }
}

impl RestoreTarget {
    pub(crate) fn is_closed(&self) -> bool {
        matches!(self.access, Access::Closed { .. })
    }

    /// Opens the bucket if the restore has closed it. Call this once it has all its keys.
    pub(crate) async fn open(&self, client: &Client) -> Result<(), Error> {
        let Access::Closed { generation } = self.access else {
            return Ok(());
        };
        let name = &self.name;
        set_restore_phase(client, name, generation, RestorePhase::Complete)
            .await
            .map_err(Error::cluster(format!("failed to open bucket '{name}'")))?;
        Ok(())
    }
}

/// Returns the flags of `quorate backup restore` that resume the restore of the bucket `name`.
#[must_use]
pub fn resume_flags(name: &str, source: &RestoreSource) -> String {
    let history = HistoryId::from(source.cluster.clone());
    format!(
        "--cluster {} --history {} --at {} {} --continue",
        shell_word(&history.cluster),
        history.number,
        format_timestamp(source.started_ms),
        bucket_flags(&source.bucket, name)
    )
}

/// Advances or confirms the restore that began `generation` of a bucket, with retries.
///
/// # Errors
/// If a client request fails, or if the restore is past `phase`, or the bucket was dropped.
pub async fn set_restore_phase(
    client: &Client,
    name: &str,
    generation: u32,
    phase: RestorePhase,
) -> Result<BucketDescription, ClientError> {
    let mut retries = RetryState::default();
    loop {
        let action = BucketAction::SetRestorePhase { generation, phase };
        match client.bucket(name).manage(action).await {
            Err(error) if retries.wait(&error).await => {}
            result => return result,
        }
    }
}

/// Fails if a client wrote to the bucket between its emptiness check and its closing. The nodes
/// retain such keys in the generation that the restore has replaced, where clients cannot see them.
///
/// That generation stays even if it looks empty, because fallbacks may still have hints for it.
async fn check_replaced_generation(
    client: &Client,
    name: &str,
    restore: &RestoreState,
) -> Result<(), Error> {
    let replaced = SupersededGenerations::name(name, restore.replaced_generation);
    let bucket = client.bucket(&replaced);
    let list = async |r| {
        let options = Options {
            r: Some(r),
            ..Options::default()
        };
        bucket.keys().options(options).limit(1).await
    };
    let mut found = list(Quorum::All).await;
    if found.is_err() {
        found = list(Quorum::Each).await;
    }
    match found {
        Ok(keys) if keys.is_empty() => {}
        Ok(_) => {
            return Err(Error::Rejected(format!(
                "clients wrote to bucket '{name}' while it was being closed, and their keys are \
                 retained in '{replaced}'; export and drop that bucket, then rerun with --continue"
            )));
        }
        // The generation is already dropped, or listing it needs the role `operator`.
        Err(error)
            if matches!(
                error.rejection(),
                Some(RejectionKind::BucketNotFound | RejectionKind::PermissionDenied)
            ) => {}
        Err(error) => {
            return Err(Error::cluster(format!("failed to list '{replaced}'"))(
                error,
            ));
        }
    }
    Ok(())
}

/// Closes the `existing` bucket for a bucket of the backup, and creates it if necessary.
async fn close_target(
    client: &Client,
    bucket: &BucketManifest,
    existing: &BucketDescription,
    source: RestoreSource,
) -> Result<PreparedBucket, Error> {
    let name = &*existing.name;
    let properties = bucket.properties.as_deref().unwrap_or_default();
    let saved = bucket.properties.as_ref().unwrap_or(&bucket.defaults);
    let verb = if existing.created { "close" } else { "create" };
    match close_bucket(client, existing, source, properties, saved)
        .await
        .map_err(Error::cluster(format!("failed to {verb} bucket '{name}'")))
    {
        Err(error) if error.has_no_replicas() => {
            let remedy = missing_regions_hint(name, properties);
            let rename = if bucket.name == name { "" } else { " and --as" };
            Err(Error::Rejected(format!(
                "{error}. {remedy}, then restore this bucket with --bucket{rename}"
            )))
        }
        result => result,
    }
}

/// Returns a notice if the bucket's home region differs from the one in the backup. If the bucket
/// has replicas in the old home region, the notice explains how to switch back. A restore never
/// changes the home region itself, because that layout change would affect other buckets.
fn home_remark(
    client: &Client,
    bucket: &BucketManifest,
    existing: &BucketDescription,
) -> Option<String> {
    let wanted = bucket.home.as_ref()?;
    let home = existing.home.as_ref()?;
    if home == wanted {
        return None;
    }
    let keyspace = &existing.keyspace;
    let mismatch = format!(
        "home region mismatch for keyspace '{keyspace}' (cluster: {home}, backup: {wanted})"
    );
    let is_allowed = existing
        .regions
        .as_ref()
        .is_none_or(|all| all.contains(wanted));
    if !is_allowed || client.layout().machines(wanted) == 0 {
        return Some(mismatch);
    }
    Some(format!(
        "{mismatch}; to move it, run `quorate keyspace alter {} --home {}` and apply the change",
        shell_word(keyspace),
        shell_word(wanted)
    ))
}

/// Rejects an existing bucket whose consistency differs from the backup's.
fn check_consistency(existing: &BucketDescription, bucket: &BucketManifest) -> Result<(), Error> {
    let name = &existing.name;
    let wanted = if bucket.properties.as_deref().is_some_and(is_linearizable) {
        Consistency::Linearizable
    } else {
        Consistency::Eventual
    };
    if !existing.created || existing.consistency == wanted {
        return Ok(());
    }
    Err(Error::Rejected(format!(
        "consistency mismatch for bucket '{name}' (cluster: {}, backup: {wanted}); drop the \
         bucket or restore with --bucket {} --as NEW",
        existing.consistency,
        shell_word(&bucket.name)
    )))
}

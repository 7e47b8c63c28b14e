//! `quorate cluster apply`: commits the staged topology changes, which starts a rebalance.

use quorate_client::Client;
use quorate_protocol::{BucketAction, BucketRequest, Request};
use quorate_report::{Warning, WarningCode};
use serde_json::json;

use super::outage::apply_layout;
use super::plan::build_plan;
use super::progress;
use super::refresh::update_cluster_dir;
use super::replica_counts::ACCEPT_FEWER_REPLICAS;
use super::staged::DirectChangeArgs;
use crate::failure::Failure;
use crate::options::ClusterArgs;
use crate::output::{self, Format};
use crate::runtime;

/// Apply the staged changes and start rebalancing
///
/// A majority of the previous layout's nodes must accept the new layout. If too many are dead to
/// form a majority, all nodes that are not declared dead must accept. If another layout was applied
/// since the plan was made, the command fails and nothing changes.
#[derive(clap::Args)]
#[command(disable_version_flag = true)]
pub(crate) struct ApplyArgs {
    /// Layout version shown by `plan`
    #[arg(long, value_name = "V")]
    version: u64,

    /// Plan id shown by `plan`; fail if the staged changes or affected buckets no longer match
    #[arg(long, value_name = "ID")]
    plan: Option<String>,

    /// Apply even if the plan warns that the change would stall
    #[arg(long)]
    force: bool,

    /// Apply even if acknowledged writes on the dead nodes may be lost. Never restart these nodes
    #[arg(long)]
    accept_loss: bool,

    /// Override bucket checks and cap numeric quorums at the new replica count. With --accept-loss
    /// and --plan, also drop buckets that lose their last region
    #[arg(long)]
    override_buckets: bool,

    #[command(flatten)]
    accepted: AcceptedRisks,

    #[command(flatten)]
    direct: DirectChangeArgs,

    /// Wait for the change to complete, like `progress --follow`
    #[arg(long)]
    follow: bool,

    #[command(flatten)]
    cluster: ClusterArgs,
}

#[derive(clap::Args, Default)]
pub(super) struct AcceptedRisks {
    /// Add replicas even if a bucket's read and write quorums would no longer overlap
    #[arg(long)]
    accept_stale_reads: bool,

    /// Add nodes or replicas even if the data to copy exceeds a node's free disk space
    #[arg(long)]
    accept_full_disks: bool,

    /// Remove nodes even if too few machines remain to keep a keyspace's current replica count
    #[arg(long)]
    accept_fewer_replicas: bool,
}

impl AcceptedRisks {
    /// Accepts a reduction in replicas if `is_accepted` is set, and no other risk.
    pub(super) fn fewer_replicas(is_accepted: bool) -> AcceptedRisks {
        AcceptedRisks {
            accept_fewer_replicas: is_accepted,
            ..AcceptedRisks::default()
        }
    }

    pub(super) fn check(&self, risks: &[Warning]) -> Result<(), Failure> {
        let mut lines = Vec::new();
        let mut flags = Vec::new();
        for (code, is_accepted, flag) in [
            (
                WarningCode::QuorumOverlapLost,
                self.accept_stale_reads,
                "--accept-stale-reads",
            ),
            (
                WarningCode::InsufficientDiskSpace,
                self.accept_full_disks,
                "--accept-full-disks",
            ),
            (
                WarningCode::FewerReplicas,
                self.accept_fewer_replicas,
                ACCEPT_FEWER_REPLICAS,
            ),
        ] {
            let found: Vec<_> = risks.iter().filter(|risk| risk.code == code).collect();
            if !is_accepted && !found.is_empty() {
                lines.extend(found.iter().map(ToString::to_string));
                flags.push(flag);
            }
        }
        if flags.is_empty() {
            return Ok(());
        }
        Err(Failure::new(format!(
            "unsafe layout change:\n{}\nResolve these warnings, or use {}",
            lines.join("\n"),
            flags.join(" ")
        )))
    }
}

impl ApplyArgs {
    pub(crate) fn run(mut self, format: Format) -> Result<(), Failure> {
        self.direct.resolve_names(&self.cluster)?;
        runtime::block_on(async {
            let client = self.cluster.connect().await?;
            let (plan, staged, mut apply) = build_plan(&client, &self.direct).await?;
            apply.accept_loss = self.accept_loss;
            apply.override_buckets = self.override_buckets;
            if plan.is_empty() {
                return Err(Failure::new(
                    "no staged changes; see `quorate cluster --help`",
                ));
            }
            if plan.effect.version != self.version {
                return Err(Failure::new(format!(
                    "layout version conflict: the next version is {}, not {}; run `quorate \
                     cluster plan` again",
                    plan.effect.version, self.version
                )));
            }
            if self.plan.as_ref().is_some_and(|id| *id != plan.plan) {
                return Err(Failure::new(
                    "staged changes or affected buckets differ from the plan; run `quorate \
                     cluster plan` again",
                ));
            }
            if !self.force && !plan.blockers.is_empty() {
                let blockers: Vec<_> = plan.blockers.iter().map(ToString::to_string).collect();
                return Err(Failure::new(format!(
                    "the layout change would stall:\n{}\nResolve these warnings, or use --force",
                    blockers.join("\n")
                )));
            }
            self.accepted.check(&plan.risks)?;
            let mut pending_cleanup: &[String] = &[];
            if self.override_buckets && self.accept_loss {
                pending_cleanup = &plan.leaving_buckets;
            }
            if !pending_cleanup.is_empty() && self.plan.is_none() {
                return Err(Failure::new(format!(
                    "this change would drop the buckets '{}' and their data; review `quorate \
                     cluster plan` and pass its id with --plan",
                    pending_cleanup.join("', '")
                )));
            }
            let version = apply_layout(&client, apply).await?;
            // The layout is committed, so defer errors until the remaining steps have run.
            let dropped = drop_buckets(&client, pending_cleanup).await;
            update_cluster_dir(&self.cluster, &client, version).await;
            let printed = match format {
                Format::Json => Ok(()),
                Format::Table => plan
                    .show_changes()
                    .and_then(|()| output::warnings(&plan.keyspace_warnings))
                    .and_then(|()| output::line(&format!("Layout version {version} committed."))),
            };
            if let Err(failure) = staged.remove_applied(&client).await {
                output::remark(&format!(
                    "layout applied, but failed to clear the staged changes: {failure}; run \
                     `quorate cluster revert`"
                ));
            }
            dropped?;
            printed?;
            if self.follow {
                return progress::follow(&self.cluster, &client, version, format).await;
            }
            match format {
                Format::Json => output::json(&json!({ "version": version })),
                Format::Table => {
                    output::remark("To monitor progress, run: quorate cluster progress --follow");
                    Ok(())
                }
            }
        })
    }
}

/// Drops the buckets that have lost their last region. Call this after applying the layout, so that
/// a rejected layout loses no data and no client can recreate the buckets in the removed region.
async fn drop_buckets(client: &Client, names: &[String]) -> Result<(), Failure> {
    for name in names {
        let request = Request::Bucket(BucketRequest {
            bucket: name.clone(),
            action: BucketAction::Drop,
        });
        client.call(request, None).await.map_err(|error| {
            Failure::new(format!(
                "layout applied, but failed to drop bucket '{name}': {error}; drop the buckets \
                 listed by `quorate cluster progress`"
            ))
        })?;
        output::remark(&format!("Dropped bucket '{name}'."));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_flag_accepts_only_its_own_risk() {
        for (stale, full) in [(false, false), (false, true), (true, false), (true, true)] {
            let accepted = AcceptedRisks {
                accept_stale_reads: stale,
                accept_full_disks: full,
                accept_fewer_replicas: false,
            };
            let passes = |code| accepted.check(&[Warning::new(code, "Risk.")]).is_ok();
            assert_eq!(passes(WarningCode::QuorumOverlapLost), stale);
            assert_eq!(passes(WarningCode::InsufficientDiskSpace), full);
            assert!(!passes(WarningCode::FewerReplicas));
        }
    }
}

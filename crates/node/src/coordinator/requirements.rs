//! Resolves the quorums of a request (R, PR, W, PW, DW) from its options and its bucket's defaults.

use std::collections::BTreeSet;
use std::sync::Arc;

use quorate_protocol::{Options, Quorum, Rejection};
use quorate_ring::{NodeId, Partition};

use crate::cluster::placement::Placement;
use crate::cluster::quorum::{QuorumSpec, ReplicaNode};
use crate::cluster::target::{KeyTarget, PermissionSet, RemoteOrigin};
use crate::config::BucketDefaults;
use crate::replica::session::Session;

/// The quorums and options of a read.
#[derive(Clone, Debug)]
pub(crate) struct ReadRequirements {
    /// The replies that the read needs.
    pub(crate) r: QuorumSpec,
    /// The replies that must come from primaries.
    pub(crate) pr: QuorumSpec,
    /// Whether fallbacks may replace primaries, except for `pr`.
    pub(crate) sloppy: bool,
    /// The request options, from which the quorums are recomputed after a layout change.
    pub(crate) options: Options,
    /// The session history of the key, if the request belongs to a session.
    pub(crate) session: Option<Arc<Session>>,
}

impl ReadRequirements {
    /// Whether a replica that may have lost acknowledged writes must reject this read. A read with
    /// `r=1` and without a session may miss writes anyway, so any replica may respond to it.
    pub(crate) fn is_strict(&self) -> bool {
        self.r.needed() > 1 || self.pr.needed() > 0 || self.session.is_some()
    }
}

/// The quorums and options of a write.
#[derive(Clone, Debug)]
pub(crate) struct WriteRequirements {
    /// How many replicas must have the write. If `sloppy` is true, fallbacks may replace primaries.
    pub(crate) w: QuorumSpec,
    /// How many primaries must have the write.
    pub(crate) pw: QuorumSpec,
    /// The primaries that must accept the tokens of an exclusive write: a majority in each layout
    /// in which it began, even after that has retired, because another owner may know no later one.
    pub(crate) fence: QuorumSpec,
    /// Whether fallbacks may replace primaries, except for `pw`.
    pub(crate) sloppy: bool,
    /// How many replicas must have synced the write to disk.
    pub(crate) dw: QuorumSpec,
    /// Whether acknowledgements must wait for a sync.
    pub(crate) durable: bool,
    /// Whether the response contains the values of the key.
    pub(crate) return_body: bool,
    /// The request options, from which the quorums are recomputed after a layout change.
    pub(crate) options: Options,
    /// The session history of the key. `None` outside a session.
    pub(crate) session: Option<Arc<Session>>,
}

impl WriteRequirements {
    /// Whether this replica's acknowledgement counts towards any quorum.
    pub(crate) fn needs_ack_from(&self, node: NodeId) -> bool {
        [&self.w, &self.pw, &self.fence, &self.dw]
            .iter()
            .any(|quorum| quorum.counts_towards_quorum(node))
    }
}

/// The inputs that determine a request's quorums.
pub(crate) struct QuorumRequirements<'a> {
    pub(crate) placement: &'a Placement,
    pub(crate) partition: Partition,
    pub(crate) defaults: &'a BucketDefaults,
    pub(crate) options: &'a Options,
    /// The session history of the key, if the request belongs to a session.
    pub(crate) session: Option<&'a Arc<Session>>,
    /// The node to whose region local quorums refer, if remote. See [`KeyTarget::origin`].
    pub(crate) origin: Option<RemoteOrigin>,
    /// The permissions of an exclusive write, a majority of which must accept it.
    pub(crate) permissions: Option<&'a PermissionSet>,
}

impl<'a> QuorumRequirements<'a> {
    /// The requirements of a request for this key.
    pub(crate) fn new(
        target: &'a KeyTarget,
        options: &'a Options,
        session: Option<&'a Arc<Session>>,
    ) -> Self {
        QuorumRequirements {
            placement: &target.policy.placement,
            partition: target.vnode.partition,
            defaults: &target.policy.defaults,
            options,
            session,
            origin: target.origin,
            permissions: target.permissions.as_deref(),
        }
    }

    /// Resolves one quorum option, such as `r` or `w`, against these replicas.
    fn quorum_spec(
        &self,
        replicas: &[ReplicaNode],
        name: &str,
        requested: Option<Quorum>,
        default: Quorum,
        may_be_zero: bool,
    ) -> Result<QuorumSpec, Rejection> {
        let quorum = self.quorum(replicas, requested, default);
        let in_region = |region| QuorumSpec::new(name, quorum, replicas, region, may_be_zero);
        let local = in_region(self.placement.region());
        if quorum != Quorum::Local {
            return local;
        }
        let Some(origin) = self.origin else {
            return local;
        };
        let needed = in_region(self.placement.region_of(origin.node))?;
        Ok(if origin.needs_owner_quorum {
            needed.and(local?)
        } else {
            needed
        })
    }

    /// The majority of these primaries that an exclusive write needs. Empty for other requests.
    fn majority(&self, replicas: &[ReplicaNode]) -> QuorumSpec {
        let Some(permissions) = self.permissions else {
            return QuorumSpec::default();
        };
        let local_region = permissions.is_local.then_some(self.placement.region());
        QuorumSpec::exclusive_majority(replicas, local_region)
    }

    /// Like [`QuorumRequirements::majority`], but only replicas count whose permission this node
    /// has (rule R19).
    fn permitted_majority(&self, replicas: &[ReplicaNode]) -> QuorumSpec {
        self.majority(replicas).restricted_to(|node| {
            self.permissions
                .is_some_and(|permissions| permissions.tokens.contains_key(&node))
        })
    }

    /// The majorities that an exclusive write needs in the layouts that are later than the write.
    ///
    /// It has no permissions from the replicas of a later layout. It needs none if they copy the
    /// write from this node before they serve reads.
    fn later_majorities(&self) -> QuorumSpec {
        let Some(permissions) = self.permissions else {
            return QuorumSpec::default();
        };
        let mut all = QuorumSpec::default();
        let layouts = self.placement.writers(self.partition);
        for (replicas, version) in layouts.zip(self.placement.versions()) {
            if permissions.layouts.contains(&version) {
                continue;
            }
            all = all.and(if permissions.is_copied {
                self.majority(replicas)
            } else {
                self.permitted_majority(replicas)
            });
        }
        all
    }

    /// Resolves a read's quorum option against the replicas that serve reads.
    fn read_quorum(
        &self,
        name: &str,
        requested: Option<Quorum>,
        default: Quorum,
        may_be_zero: bool,
    ) -> Result<QuorumSpec, Rejection> {
        let replicas = self.placement.readers_with_dead(self.partition);
        self.quorum_spec(replicas, name, requested, default, may_be_zero)
    }

    /// Resolves a write's quorum option. The result requires a quorum in each live layout that has
    /// replicas.
    fn write_quorum(
        &self,
        name: &str,
        requested: Option<Quorum>,
        default: Quorum,
        may_be_zero: bool,
    ) -> Result<QuorumSpec, Rejection> {
        let mut all = QuorumSpec::default();
        let layouts = self.placement.writers(self.partition);
        for replicas in layouts.filter(|replicas| !replicas.is_empty()) {
            all = all.and(self.quorum_spec(replicas, name, requested, default, may_be_zero)?);
        }
        Ok(all)
    }

    /// Describes the quorums for an explanation, for example `w=2 of 3`. A quorum that can never be
    /// met is left out, because the request is rejected anyway.
    pub(crate) fn describe(&self, reads: bool, writes: bool) -> Vec<String> {
        let options = self.options;
        let defaults = self.defaults;
        let all = [
            (reads, false, "r", options.r, defaults.r),
            (reads, false, "pr", options.pr, defaults.pr),
            (writes, true, "w", options.w, defaults.w),
            (writes, true, "pw", options.pw, defaults.pw),
            (writes, true, "dw", options.dw, defaults.dw),
        ];
        let requested = all.into_iter().filter(|(applies, ..)| *applies);
        let replicas = self.placement.readers_with_dead(self.partition);
        let quorums = requested.filter_map(|(_, writes, name, requested, default)| {
            let needed = if writes {
                self.write_quorum(name, requested, default, true).ok()?
            } else {
                self.read_quorum(name, requested, default, true).ok()?
            };
            needed.describe(name, self.quorum(replicas, requested, default), replicas)
        });
        let majority = self.permissions.map(|permissions| {
            let region = if permissions.is_local {
                "local"
            } else {
                "home"
            };
            format!("a majority of the primaries in the {region} region")
        });
        quorums.chain(majority).collect()
    }

    /// The quorums and options of a read.
    pub(crate) fn read(&self) -> Result<ReadRequirements, Rejection> {
        let r = self.read_quorum("r", self.options.r, self.defaults.r, false)?;
        let pr = self.read_quorum("pr", self.options.pr, self.defaults.pr, true)?;
        let readers = self.placement.readers_with_dead(self.partition);
        Ok(ReadRequirements {
            r,
            pr: pr.and(self.permitted_majority(readers)),
            sloppy: self.sloppy(),
            options: *self.options,
            session: self.session.cloned(),
        })
    }

    /// Whether a linearizable read requires more than a majority.
    pub(crate) fn exceeds_read_majority(&self) -> bool {
        let replicas = self.placement.readers_with_dead(self.partition);
        let exceeds =
            |requested, default| self.quorum(replicas, requested, default) != Quorum::Majority;
        exceeds(self.options.r, self.defaults.r) || exceeds(self.options.pr, self.defaults.pr)
    }

    fn sloppy(&self) -> bool {
        self.options.sloppy.unwrap_or(self.defaults.sloppy) && !self.placement.is_linearizable()
    }

    /// The requested or default quorum. At least a majority in a linearizable bucket (rule L2).
    fn quorum(
        &self,
        replicas: &[ReplicaNode],
        requested: Option<Quorum>,
        default: Quorum,
    ) -> Quorum {
        // Cap the default at the key's replica count, or a two-node cluster could reject all
        // requests.
        let quorum = match (requested, default) {
            (Some(requested), _) => requested,
            (None, Quorum::Count(count)) => Quorum::Count(count.min(replicas.len() as u8)),
            (None, default) => default,
        };
        let is_weak = match quorum {
            Quorum::Count(count) => usize::from(count) <= replicas.len() / 2 + 1,
            other => other == Quorum::Local,
        };
        if is_weak && self.placement.is_linearizable() {
            Quorum::Majority
        } else {
            quorum
        }
    }

    /// The quorums and options of a write.
    pub(crate) fn write(&self) -> Result<WriteRequirements, Rejection> {
        let w = self.write_quorum("w", self.options.w, self.defaults.w, false)?;
        let pw = self.write_quorum("pw", self.options.pw, self.defaults.pw, true)?;
        let dw = self.write_quorum("dw", self.options.dw, self.defaults.dw, true)?;
        Ok(WriteRequirements {
            w,
            pw: pw.and(self.later_majorities()),
            fence: self
                .permissions
                .map(|it| it.majority.clone())
                .unwrap_or_default(),
            sloppy: self.sloppy(),
            durable: dw.needed() > 0,
            dw,
            return_body: self.options.return_body,
            options: *self.options,
            session: self.session.cloned(),
        })
    }
}

/// Returns the quorums and options of a write to these keys. If their buckets have different
/// defaults, the write must satisfy all of them.
pub(crate) fn write_requirements<'a>(
    mut targets: impl Iterator<Item = &'a KeyTarget>,
    options: &Options,
    session: Option<&Arc<Session>>,
) -> Result<WriteRequirements, Rejection> {
    let requirements_for = |target: &KeyTarget| {
        target.policy.placement.check_writable(&target.bucket)?;
        QuorumRequirements::new(target, options, session).write()
    };
    let first = targets.next().expect("a write has keys");
    let mut combined = requirements_for(first)?;
    let mut other_buckets = BTreeSet::new();
    for target in targets {
        if target.id == first.id || !other_buckets.insert(target.id) {
            continue;
        }
        let requirements = requirements_for(target)?;
        combined.w = combined.w.and(requirements.w);
        combined.pw = combined.pw.and(requirements.pw);
        combined.dw = combined.dw.and(requirements.dw);
        combined.sloppy &= requirements.sloppy;
        combined.durable |= requirements.durable;
    }
    Ok(combined)
}

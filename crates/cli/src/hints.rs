//! Error hints in terms of `quorate` commands and flags.

use quorate_client::Error;
use quorate_protocol::{
    BucketKind, BucketMismatch, BucketRequirement, ChangeBlocker, MissingResource,
    QuorumFailureCause, Rejection, shell_word,
};

/// The hint for a request that failed to reach its quorum.
pub(crate) const STATUS_HINT: &str = "run `quorate status` to see which replicas are unavailable";

/// Formats a failed request's error. Use this instead of `Display`, whose hints refer to Rust
/// methods.
pub(crate) fn error_message(error: &Error) -> String {
    let hint = match error {
        Error::Rejected { rejection, .. } => rejection_hint(rejection),
        Error::QuorumTimeout { timeout, .. }
            if timeout.cause() != QuorumFailureCause::DisksFull =>
        {
            Some(STATUS_HINT.to_owned())
        }
        _ => None,
    };
    error.message(hint.as_deref())
}

fn rejection_hint(rejection: &Rejection) -> Option<String> {
    Some(match rejection {
        Rejection::Unavailable { .. } | Rejection::Recovering(_) | Rejection::HintsFull { .. } => {
            STATUS_HINT.to_owned()
        }
        Rejection::TooManySiblings { .. } | Rejection::SiblingsTooLarge { .. } => {
            "read the key and write a merged value with `quorate put --context`".to_owned()
        }
        Rejection::NotFound(MissingResource::Bucket(name, _)) => {
            format!("run `quorate bucket create {}`", shell_word(name))
        }
        Rejection::NotFound(MissingResource::Keyspace(_)) => {
            "see `quorate keyspace list`".to_owned()
        }
        Rejection::NotFound(MissingResource::Generation(_)) => "see `quorate status`".to_owned(),
        Rejection::BucketClosed(_) => "see `quorate bucket show`".to_owned(),
        Rejection::BucketMismatch(mismatch) => mismatch_hint(mismatch),
        Rejection::ChangeBlocked(change) => blocker_hint(&change.blocker),
        _ => return None,
    })
}

fn mismatch_hint(mismatch: &BucketMismatch) -> String {
    let flag = match mismatch.required {
        BucketRequirement::Kind(kind) => format!("--kind {kind}"),
        BucketRequirement::Locks => "--consistency linearizable".to_owned(),
    };
    match (mismatch.actual, mismatch.required) {
        (None, _) => format!(
            "run `quorate bucket create {} {flag}`",
            shell_word(&mismatch.bucket)
        ),
        (Some(BucketKind::MultiValue | BucketKind::Lww), _) | (_, BucketRequirement::Locks) => {
            format!("create another bucket with `quorate bucket create NAME {flag}`")
        }
        (Some(BucketKind::Redis), _) => "use a Redis client".to_owned(),
        (Some(kind), _) => format!("use `quorate {kind}`"),
    }
}

fn blocker_hint(blocker: &ChangeBlocker) -> String {
    let hint = match blocker {
        ChangeBlocker::InheritedReplication(keyspace) => {
            return format!(
                "run `quorate keyspace alter {}` (affects all buckets in the keyspace)",
                shell_word(keyspace)
            );
        }
        ChangeBlocker::StaleLayout => "run `quorate cluster plan` again",
        ChangeBlocker::ChangeInProgress => {
            "retry after the layout change completes (see `quorate cluster progress`)"
        }
        ChangeBlocker::FeatureLevel => "run `quorate cluster upgrade` once all nodes are updated",
        ChangeBlocker::MissingVoters => {
            "start all nodes, or remove permanently lost ones with --dead and --accept-loss, which \
             may discard an earlier layout change"
        }
        ChangeBlocker::DataLoss => {
            "restart the nodes, or use --accept-loss for permanently lost nodes"
        }
        ChangeBlocker::BucketQuorum => "lower the quorum first, or use --override-buckets",
        ChangeBlocker::LastRegion => {
            "keep at least one node in the region, or drop the affected buckets with `quorate \
             cluster apply --override-buckets --accept-loss`"
        }
    };
    hint.to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hints_name_the_command_to_run() {
        let missing = Rejection::BucketMismatch(Box::new(BucketMismatch {
            bucket: "hits".to_owned(),
            actual: None,
            required: BucketRequirement::Kind(BucketKind::Counter),
        }));
        let inherited = ChangeBlocker::InheritedReplication("shop".to_owned());
        let blocked = |blocker| Rejection::blocked(blocker, String::new());
        for (rejection, command) in [
            (missing, "`quorate bucket create hits --kind counter`"),
            (blocked(inherited), "`quorate keyspace alter shop`"),
            (blocked(ChangeBlocker::DataLoss), "--accept-loss"),
        ] {
            let hint = rejection_hint(&rejection).unwrap();
            assert!(hint.contains(command), "{hint}");
        }
    }
}

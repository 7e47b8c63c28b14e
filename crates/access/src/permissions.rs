//! Authorization rules: the permission that each request requires.

use quorate_protocol::{BucketAction, CLUSTER_BUCKET, NotifyAction, RESERVED_PREFIX, Request};

use crate::ACCESS_KEY;
use crate::role::Role;

/// The permissions that a request requires.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct RequiredPermission<'a> {
    /// Any one of these roles is sufficient.
    pub(crate) roles: &'static [Role],
    pub(crate) scope: Scope<'a>,
}

/// The scope of a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Scope<'a> {
    Bucket(&'a str),
    AllBuckets,
    Cluster,
}

impl RequiredPermission<'_> {
    fn cluster_wide(roles: &'static [Role]) -> Self {
        RequiredPermission {
            roles,
            scope: Scope::Cluster,
        }
    }
}

/// The permissions that a request requires, all of which must be granted. Empty if unrestricted.
pub(crate) fn required_permissions(request: &Request) -> Vec<RequiredPermission<'_>> {
    let roles: &[Role] = match request {
        // Require no role, because every client needs the layout to find the nodes.
        Request::Describe => return Vec::new(),
        // Let the `metrics` role read the access table too: gateways need the table to authenticate
        // their clients, and it holds only token hashes. `Operator` is listed first because a
        // rejection names the first role, and commands like `access create` need `Operator`.
        Request::Get(get) if (&*get.bucket, &*get.key) == (CLUSTER_BUCKET, ACCESS_KEY) => {
            return vec![RequiredPermission::cluster_wide(&[
                Role::Operator,
                Role::Metrics,
            ])];
        }
        // A read that takes a reservation delays other clients' writes, so it needs the write role.
        Request::Get(get) if get.options.reservation.is_some() => &[Role::Write],
        Request::Get(_) | Request::List(_) => &[Role::Read],
        Request::Write(_) => &[Role::Write],
        Request::Notify(notify) if matches!(notify.action, NotifyAction::Append(..)) => {
            &[Role::Write]
        }
        Request::Notify(_) => &[Role::Read],
        Request::Bucket(bucket) if bucket.action == BucketAction::Show => {
            &[Role::Read, Role::Write, Role::Buckets]
        }
        Request::Bucket(_) => &[Role::Buckets],
        // Also allow operators, who need the bucket list to show and alter keyspaces.
        Request::Buckets => {
            return vec![RequiredPermission {
                roles: &[Role::Buckets, Role::Operator],
                scope: Scope::AllBuckets,
            }];
        }
        Request::Revocations => {
            return vec![RequiredPermission::cluster_wide(&[
                Role::Operator,
                Role::Metrics,
            ])];
        }
        Request::Revoke(_) => return vec![RequiredPermission::cluster_wide(&[Role::Operator])],
        Request::Status | Request::Layouts | Request::Top(_) => {
            return vec![RequiredPermission::cluster_wide(&[Role::Metrics])];
        }
        Request::Repair(_) | Request::Apply(_) | Request::SetThrottle(_) | Request::Erase(_) => {
            return vec![RequiredPermission::cluster_wide(&[Role::Operator])];
        }
    };
    let per_bucket = request.buckets().map(|bucket| {
        if bucket.starts_with(RESERVED_PREFIX) {
            // Require the `operator` role, because the cluster stores its own data, such as the
            // credentials, in these buckets.
            RequiredPermission::cluster_wide(&[Role::Operator])
        } else {
            RequiredPermission {
                roles,
                scope: Scope::Bucket(bucket),
            }
        }
    });
    let mut required: Vec<_> = per_bucket.collect();
    let options = match request {
        Request::List(list) => Some(&list.options),
        _ => request.options(),
    };
    let is_restore = options.is_some_and(|options| options.closed_generation.is_some());
    if is_restore || matches!(request, Request::Write(write) if write.options.allow_oversized) {
        required.extend(request.buckets().map(|bucket| RequiredPermission {
            roles: &[Role::Buckets],
            scope: Scope::Bucket(bucket),
        }));
    }
    required
}

//! Authorization rules: the permission that each request requires.

use quorate_protocol::{BucketAction, CLUSTER_BUCKET, NotifyAction, RESERVED_PREFIX, Request};

use crate::ACCESS_KEY;
use crate::role::Role;

/// The permissions that a request requires.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct RequiredPermission<'a> {
    /// One of these roles is enough.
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

/// The permissions that a request requires, all of which must be granted. Empty if unrestricted.
pub(crate) fn required_permissions(request: &Request) -> Vec<RequiredPermission<'_>> {
    let of_cluster = |roles| RequiredPermission {
        roles,
        scope: Scope::Cluster,
    };
    let roles: &[Role] = match request {
        // Clients need the layout to find the nodes.
        Request::Describe => return Vec::new(),
        // Gateways read the credentials, to check the tokens of their clients. The table has only
        // the hashes of tokens. A rejection names the first role, which commands like
        // `access create` need.
        Request::Get(get) if (&*get.bucket, &*get.key) == (CLUSTER_BUCKET, ACCESS_KEY) => {
            return vec![of_cluster(&[Role::Operator, Role::Metrics])];
        }
        // A reservation delays the writes of others.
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
        // Operators need the list to show and alter keyspaces.
        Request::Buckets => {
            return vec![RequiredPermission {
                roles: &[Role::Buckets, Role::Operator],
                scope: Scope::AllBuckets,
            }];
        }
        Request::Revocations => return vec![of_cluster(&[Role::Operator, Role::Metrics])],
        Request::Revoke(_) => return vec![of_cluster(&[Role::Operator])],
        Request::Status | Request::Layouts => return vec![of_cluster(&[Role::Metrics])],
        Request::Repair(_) | Request::Apply(_) | Request::SetThrottle(_) => {
            return vec![of_cluster(&[Role::Operator])];
        }
    };
    let of_buckets = request.buckets().map(|bucket| {
        if bucket.starts_with(RESERVED_PREFIX) {
            // The cluster stores its own data in these buckets, such as the credentials.
            of_cluster(&[Role::Operator])
        } else {
            RequiredPermission {
                roles,
                scope: Scope::Bucket(bucket),
            }
        }
    });
    let mut required: Vec<_> = of_buckets.collect();
    if matches!(request, Request::Write(write) if write.options.allow_oversized) {
        required.extend(request.buckets().map(|bucket| RequiredPermission {
            roles: &[Role::Buckets],
            scope: Scope::Bucket(bucket),
        }));
    }
    required
}

//! Builds client requests and their options.

use bytes::Bytes;
use quorate_protocol::{
    Action, ApplyLayoutRequest, BucketAction, BucketKind, BucketRequest, Condition, Get, Header,
    KeyWrite, ListRequest, Options, PropertyChanges, Quorum, Request, Value, Write,
};
use quorate_ring::NodeId;

use super::*;

pub(crate) fn write_key(key: &str, action: Action) -> Request {
    Request::Write(Write::one(KeyWrite::new(BUCKET, key, action)))
}

pub(crate) fn put(key: &str, value: &str) -> Request {
    write_key(key, Action::put(Value::new(value.to_owned())))
}

pub(crate) fn delete(key: &str) -> Request {
    write_key(key, Action::Delete)
}

pub(crate) fn get(key: &str) -> Request {
    Request::Get(Get::new(BUCKET, key, Options::default()))
}

/// Combines the keys of several writes into one batch.
pub(crate) fn batch(writes: &[Request]) -> Request {
    let keys = writes.iter().flat_map(|request| match request {
        Request::Write(write) => write.keys.clone(),
        other => panic!("{other:?} is no write"),
    });
    Request::Write(Write {
        keys: keys.collect(),
        options: Options::default(),
    })
}

/// A listing of the bucket.
pub(crate) fn list(prefix: &str, limit: u32) -> ListRequest {
    ListRequest {
        bucket: BUCKET.to_owned(),
        prefix: prefix.to_owned(),
        limit,
        ..ListRequest::default()
    }
}

// ---- Buckets ----

pub(crate) fn bucket(name: &str, action: BucketAction) -> Request {
    Request::Bucket(BucketRequest {
        bucket: name.to_owned(),
        action,
    })
}

pub(crate) fn drop_bucket() -> Request {
    bucket(BUCKET, BucketAction::Drop)
}

/// Changes to some properties of a bucket.
pub(crate) fn properties(change: impl FnOnce(&mut PropertyChanges)) -> PropertyChanges {
    let mut changes = PropertyChanges::default();
    change(&mut changes);
    changes
}

pub(crate) fn with_kind(kind: BucketKind) -> PropertyChanges {
    properties(|p| p.kind = Some(kind))
}

pub(crate) fn group_by(separator: &str) -> Request {
    let changes = properties(|p| p.group_by = Some(separator.to_owned()));
    bucket(BUCKET, BucketAction::Set(changes))
}

// ---- Layouts ----

/// A layout with these nodes, all in one region. It declares the nodes in `dead` dead.
pub(crate) fn layout(
    version: u64,
    nodes: impl IntoIterator<Item = usize>,
    dead: &[usize],
) -> ApplyLayoutRequest {
    ApplyLayoutRequest {
        version,
        nodes: nodes.into_iter().map(|i| node_spec(i, "here")).collect(),
        dead: dead.iter().map(|i| NodeId(*i as u64)).collect(),
        accept_loss: false,
        override_buckets: false,
        feature_level: None,
        alterations: Vec::new(),
    }
}

/// Builds a request to apply a [`layout`].
pub(crate) fn layout_of(
    version: u64,
    nodes: impl IntoIterator<Item = usize>,
    dead: &[usize],
) -> Request {
    Request::Apply(Box::new(layout(version, nodes, dead)))
}

/// The header of an operator command, which may access internal buckets.
pub(crate) fn as_admin() -> Header {
    Header {
        is_admin: true,
        ..Header::default()
    }
}

// ---- Request modifiers ----

/// Builder methods for requests.
pub(crate) trait RequestExt: Sized {
    /// Changes all keys of a write.
    fn with_keys(self, change: impl Fn(&mut KeyWrite)) -> Self;
    fn in_bucket(self, bucket: &str) -> Self;
    /// Replaces all options.
    fn with(self, options: Options) -> Self;
    fn explained(self) -> Self;
    /// Allows a layout change to lose data.
    fn accepting_loss(self) -> Self;

    fn with_context(self, context: &Bytes) -> Self {
        self.with_keys(|key| key.context = Some(context.clone()))
    }

    /// Sets an empty context, so that the write replaces no value.
    fn with_empty_context(self) -> Self {
        self.with_context(&Bytes::new())
    }

    fn on_condition(self, condition: Condition) -> Self {
        self.with_keys(|key| key.condition = Some(condition.clone()))
    }
}

fn options(request: &mut Request) -> &mut Options {
    match request {
        Request::Write(Write { options, .. })
        | Request::Get(Get { options, .. })
        | Request::List(ListRequest { options, .. }) => options,
        other => panic!("{other:?} has no options"),
    }
}

impl RequestExt for Request {
    fn with_keys(mut self, change: impl Fn(&mut KeyWrite)) -> Self {
        match &mut self {
            Request::Write(write) => write.keys.iter_mut().for_each(change),
            other => panic!("{other:?} is no write"),
        }
        self
    }

    fn in_bucket(self, bucket: &str) -> Self {
        match self {
            Request::Get(get) => Request::Get(Get {
                bucket: bucket.to_owned(),
                ..get
            }),
            write => write.with_keys(|key| bucket.clone_into(&mut key.bucket)),
        }
    }

    fn with(mut self, with: Options) -> Self {
        *options(&mut self) = with;
        self
    }

    fn explained(mut self) -> Self {
        options(&mut self).explain = true;
        self
    }

    fn accepting_loss(mut self) -> Self {
        match &mut self {
            Request::Apply(apply) => apply.accept_loss = true,
            other => panic!("{other:?} is no layout"),
        }
        self
    }
}

// ---- Options ----

/// The size of a quorum: a number of replicas, or a [`Quorum`].
pub(crate) trait IntoQuorum {
    fn quorum(self) -> Option<Quorum>;
}

impl IntoQuorum for u8 {
    fn quorum(self) -> Option<Quorum> {
        Some(Quorum::Count(self))
    }
}

impl IntoQuorum for Quorum {
    fn quorum(self) -> Option<Quorum> {
        Some(self)
    }
}

pub(crate) fn r(size: impl IntoQuorum) -> Options {
    Options::default().r(size)
}

pub(crate) fn w(size: impl IntoQuorum) -> Options {
    Options::default().and(|options| options.w = size.quorum())
}

pub(crate) fn with_body() -> Options {
    Options::default().return_body()
}

/// Options that need only one replica, for requests to a disconnected node.
pub(crate) fn single_replica() -> Options {
    w(1).r(1).sloppy(false)
}

/// Chains options, as in `w(3).pw(2)`.
pub(crate) trait OptionsExt: Sized {
    fn and(self, change: impl FnOnce(&mut Options)) -> Options;

    fn r(self, size: impl IntoQuorum) -> Options {
        self.and(|options| options.r = size.quorum())
    }

    fn pr(self, size: impl IntoQuorum) -> Options {
        self.and(|options| options.pr = size.quorum())
    }

    fn pw(self, size: impl IntoQuorum) -> Options {
        self.and(|options| options.pw = size.quorum())
    }

    fn dw(self, size: impl IntoQuorum) -> Options {
        self.and(|options| options.dw = size.quorum())
    }

    fn sloppy(self, is_sloppy: bool) -> Options {
        self.and(|options| options.sloppy = Some(is_sloppy))
    }

    fn return_body(self) -> Options {
        self.and(|options| options.return_body = true)
    }
}

impl OptionsExt for Options {
    fn and(mut self, change: impl FnOnce(&mut Options)) -> Options {
        change(&mut self);
        self
    }
}

/// The header of a request authenticated with these credentials, each given as a space-separated
/// list of bucket patterns.
pub(crate) fn with_principals(credentials: &[&str]) -> Header {
    let principals = credentials
        .iter()
        .map(|patterns| quorate_protocol::Principal {
            name: "tenant".to_owned(),
            buckets: patterns.split_whitespace().map(str::to_owned).collect(),
            is_operator: false,
        })
        .collect();
    Header {
        principals,
        ..Header::default()
    }
}

//! The bucket handle.

use crate::client::Client;

/// A handle to a bucket: a named collection of keys of one [`Kind`](crate::Kind). Cloning is cheap.
///
/// - Bytes and strings: [`get`](Self::get), [`put`](Self::put), [`delete`](Self::delete)
/// - JSON: [`get_json`](Self::get_json), [`put_json`](Self::put_json),
///   [`update_json`](Self::update_json)
/// - CRDTs: [`counter`](Self::counter), [`set`](Self::set), [`map`](Self::map)
/// - Several keys: [`get_all`](Self::get_all), [`keys`](Self::keys), [`range`](Self::range),
///   [`batch`](Self::batch), [`count`](Self::count), [`delete_prefix`](Self::delete_prefix)
/// - Coordination: [`lock`](Self::lock), [`watch`](Self::watch), [`mirror`](Self::mirror)
///
/// [Options](crate#request-options) such as `r` and `timeout` are set per request. To create or
/// reconfigure a bucket, use [`Client::ensure_bucket`].
#[derive(Clone, Debug)]
pub struct Bucket {
    pub(crate) client: Client,
    pub(crate) name: String,
}

impl Bucket {
    /// Returns the bucket name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }
}

impl Client {
    /// Returns a handle to a bucket without sending a request.
    ///
    /// A bucket that was never created stores bytes or JSON with the cluster's default properties.
    /// Counters, sets, maps and locks need [`ensure_bucket`](Self::ensure_bucket) first.
    #[must_use]
    pub fn bucket(&self, name: impl Into<String>) -> Bucket {
        Bucket {
            client: self.clone(),
            name: name.into(),
        }
    }
}

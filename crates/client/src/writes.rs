//! Puts, deletes and TTL changes.

use quorate_protocol::{Action, ExpirySpec, KeyResponse, KeyWrite, Value, Write};
use serde::Serialize;

use crate::bucket::Bucket;
use crate::context::Context;
use crate::explain::ExplainOutput;
use crate::fencing::impl_write_request;
use crate::options::{
    condition_options, context_option, if_match_option, metadata_options, ttl_options,
    write_options,
};
use crate::requests::RequestBuilder;
use crate::ttl::Ttl;
use crate::value::IntoBytes;

impl Bucket {
    /// Stores a string or bytes. Resolves to the [`Context`] of the new version.
    ///
    /// The value replaces the versions on the coordinating replica; concurrent puts may leave
    /// siblings. To never overwrite a version that you have not read, pass the
    /// [context](PutRequest::context) of a read:
    ///
    /// ```no_run
    /// # async fn example(users: quorate_client::Bucket) -> quorate_client::Result<()> {
    /// let context = users.get("ada").await?.map(|object| object.context);
    /// users.put("ada", "countess").context(context).await?;
    /// # Ok(())
    /// # }
    /// ```
    #[doc(alias = "insert")]
    pub fn put(&self, key: impl Into<String>, value: impl IntoBytes) -> PutRequest {
        let builder = self.write(key, Action::put(Value::new(value.into_bytes())));
        PutRequest { builder }
    }

    /// Deletes a key in a bucket of any kind. Deleting an absent key succeeds.
    #[doc(alias = "remove")]
    pub fn delete(&self, key: impl Into<String>) -> DeleteRequest {
        let builder = self.write(key, Action::Delete);
        DeleteRequest { builder }
    }

    /// Sets the TTL of a key, including all its siblings, without rewriting the value. Takes a
    /// `Duration` from 1 second to 10 years, or a [`Ttl`]. Resolves to whether the key exists.
    ///
    /// ```no_run
    /// # async fn example(carts: quorate_client::Bucket) -> quorate_client::Result<()> {
    /// use std::time::Duration;
    ///
    /// if !carts.expire("ada", Duration::from_secs(24 * 3600)).await? {
    ///     println!("ada has no cart");
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn expire(&self, key: impl Into<String>, ttl: impl Into<Ttl>) -> ExpireRequest {
        let builder = self.write(key, Action::Expire(ttl.into().0));
        ExpireRequest { builder }
    }

    /// Removes the TTL of a key. Resolves to whether the key exists.
    pub fn persist(&self, key: impl Into<String>) -> ExpireRequest {
        self.expire(key, Ttl::UNLIMITED)
    }

    pub(crate) fn write(&self, key: impl Into<String>, action: Action) -> RequestBuilder<Write> {
        let write = Write::one(KeyWrite::new(&self.name, key, action));
        RequestBuilder::new(&self.client, write)
    }
}

/// A put, created by [`Bucket::put`] or [`Bucket::put_json`]. Await it to get a [`Context`] that
/// covers only this write.
#[must_use = "requests do nothing unless awaited"]
#[derive(Clone, Debug)]
pub struct PutRequest {
    pub(crate) builder: RequestBuilder<Write>,
}

impl PutRequest {
    write_options!();
    context_option!();
    condition_options!();
    if_match_option!();
    ttl_options!();
    metadata_options!();

    /// Replaces the data with the JSON encoding of `value`.
    pub(crate) fn json(mut self, value: &(impl Serialize + ?Sized)) -> Self {
        match serde_json::to_vec(value) {
            Ok(json) => self.builder.value().data = json.into(),
            Err(error) => self
                .builder
                .invalidate(format!("JSON serialization failed: {error}")),
        }
        let content_type = &mut self.builder.value().content_type;
        content_type.get_or_insert_with(|| "application/json".to_owned());
        self
    }

    pub(crate) async fn run(self) -> ExplainOutput<Context> {
        let output = self.builder.send_write().await;
        output.and_then(|response| Ok(response.context().clone().into()))
    }
}

impl_write_request!(PutRequest => Context);

/// A delete, created by [`Bucket::delete`]. Await it to send it.
#[must_use = "requests do nothing unless awaited"]
#[derive(Clone, Debug)]
pub struct DeleteRequest {
    pub(crate) builder: RequestBuilder<Write>,
}

impl DeleteRequest {
    write_options!();
    context_option!();
    condition_options!();
    if_match_option!();

    async fn run(self) -> ExplainOutput<()> {
        self.builder.send_write().await.and_then(|_| Ok(()))
    }
}

impl_write_request!(DeleteRequest => ());

/// A TTL change, created by [`Bucket::expire`] or [`Bucket::persist`]. Await it to get whether the
/// key exists.
#[must_use = "requests do nothing unless awaited"]
#[derive(Clone, Debug)]
pub struct ExpireRequest {
    builder: RequestBuilder<Write>,
}

impl ExpireRequest {
    write_options!();

    /// Only extends the TTL: a key that expires later, or never, is unchanged. Cannot be combined
    /// with [`Ttl::until_ms`].
    pub fn extend_only(mut self) -> Self {
        self.builder.mark_set("extend_only");
        match self.builder.key().action {
            Action::Expire(ExpirySpec::Ms(ms)) => self.builder.set_ttl(ExpirySpec::MsAtLeast(ms)),
            Action::Expire(ExpirySpec::Until(_)) => {
                self.builder
                    .invalidate("extend_only requires a duration, not a timestamp");
            }
            _ => {}
        }
        self
    }

    async fn run(self) -> ExplainOutput<bool> {
        let output = self.builder.send_write().await;
        output.and_then(|response| Ok(response != KeyResponse::Absent))
    }
}

impl_write_request!(ExpireRequest => bool);

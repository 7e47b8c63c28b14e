//! Consistency levels: quorums, and conversions to them.

/// How many replicas must take part in a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Quorum {
    /// This number of replicas, in any region.
    Count(u8),
    /// More than half of all replicas.
    Majority,
    /// Every replica.
    All,
    /// More than half of the replicas in the region of the node that handles the request.
    Local,
    /// More than half of the replicas in each region.
    Each,
}

/// A quorum as a number of replicas, by its name, or as a [`Quorum`].
///
/// The names are `one`, `quorum`, `all`, `local_quorum` and `each_quorum`. A request with another
/// name fails with [`Error::InvalidRequest`](crate::Error::InvalidRequest), and is not sent.
///
/// ```no_run
/// # async fn example(users: quorate_client::Bucket) -> Result<(), quorate_client::Error> {
/// users.put("ada", "countess").w(2).await?;
/// users.get("ada").r("quorum").await?;
/// # Ok(())
/// # }
/// ```
pub trait IntoQuorum {
    /// Converts it, or returns a sentence if there is no quorum of this name.
    #[doc(hidden)]
    fn into_quorum(self) -> Result<quorate_protocol::Quorum, String>;
}

impl IntoQuorum for Quorum {
    fn into_quorum(self) -> Result<quorate_protocol::Quorum, String> {
        Ok(match self {
            Quorum::Count(count) => quorate_protocol::Quorum::Count(count),
            Quorum::Majority => quorate_protocol::Quorum::Majority,
            Quorum::All => quorate_protocol::Quorum::All,
            Quorum::Local => quorate_protocol::Quorum::Local,
            Quorum::Each => quorate_protocol::Quorum::Each,
        })
    }
}

impl IntoQuorum for u8 {
    fn into_quorum(self) -> Result<quorate_protocol::Quorum, String> {
        Ok(quorate_protocol::Quorum::Count(self))
    }
}

impl IntoQuorum for &str {
    fn into_quorum(self) -> Result<quorate_protocol::Quorum, String> {
        self.parse()
    }
}

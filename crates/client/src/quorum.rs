//! Consistency levels: quorums, and conversions to them.

use sealed::Sealed;

/// A consistency level: how many replicas must respond to a request.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum Quorum {
    /// This number of replicas, in any region.
    Count(u8),
    /// A majority of all replicas (`"quorum"` or `"majority"`).
    Majority,
    /// Every replica (`"all"`).
    All,
    /// A majority in the coordinator's region (`"local_quorum"`).
    Local,
    /// A majority in every region (`"each_quorum"`).
    Each,
}

/// A quorum argument: a replica count, a name, or a [`Quorum`]. This trait is sealed.
///
/// The names are `one`, `quorum` (or `majority`), `all`, `local_quorum` and `each_quorum`. Any
/// other name fails the request with [`Error::InvalidRequest`](crate::Error::InvalidRequest).
///
/// ```no_run
/// # async fn example(users: quorate_client::Bucket) -> quorate_client::Result<()> {
/// users.put("ada", "countess").w(2).await?;
/// users.get("ada").r("quorum").await?;
/// # Ok(())
/// # }
/// ```
pub trait IntoQuorum: Sealed {}

impl IntoQuorum for Quorum {}
impl IntoQuorum for u8 {}
impl IntoQuorum for &str {}
impl IntoQuorum for &String {}
impl IntoQuorum for String {}
#[doc(hidden)]
impl IntoQuorum for quorate_protocol::Quorum {}

mod sealed {
    pub trait Sealed {
        fn into_quorum(self) -> Result<quorate_protocol::Quorum, String>;
    }
}

impl Sealed for Quorum {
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

impl Sealed for u8 {
    fn into_quorum(self) -> Result<quorate_protocol::Quorum, String> {
        Ok(quorate_protocol::Quorum::Count(self))
    }
}

impl Sealed for &str {
    fn into_quorum(self) -> Result<quorate_protocol::Quorum, String> {
        if self.eq_ignore_ascii_case("majority") {
            return Ok(quorate_protocol::Quorum::Majority);
        }
        self.parse()
    }
}

impl Sealed for &String {
    fn into_quorum(self) -> Result<quorate_protocol::Quorum, String> {
        self.as_str().into_quorum()
    }
}

impl Sealed for String {
    fn into_quorum(self) -> Result<quorate_protocol::Quorum, String> {
        self.as_str().into_quorum()
    }
}

impl Sealed for quorate_protocol::Quorum {
    fn into_quorum(self) -> Result<quorate_protocol::Quorum, String> {
        Ok(self)
    }
}

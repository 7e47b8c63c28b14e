//! Fencing tokens (Kleppmann, 2016): writes that return their position in the order of their key.

use crate::explain::ExplainOutput;

/// The result of a write, with its fencing token. The method `fenced` of each write returns it.
///
/// ```no_run
/// # async fn example(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
/// let leaders = client.bucket("leaders");
/// let elected = leaders.put("billing", "ada").if_absent().fenced().await?;
/// println!("ada leads with the token {:?}", elected.fencing_token());
/// # Ok(())
/// # }
/// ```
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FencedOutput<T> {
    /// The result that the same write has without `fenced`.
    pub value: T,
    token: Option<u64>,
}

impl<T> FencedOutput<T> {
    /// The fencing token. It is greater than that of each earlier write to the same key, also
    /// across deletes. `None` unless the bucket is
    /// [linearizable](crate::Consistency::Linearizable).
    #[must_use]
    pub fn fencing_token(&self) -> Option<u64> {
        self.token
    }
}

impl<T> ExplainOutput<T> {
    /// Adds the fencing token to the result.
    pub(crate) fn fenced(self) -> ExplainOutput<FencedOutput<T>> {
        let token = self.token;
        self.and_then(|value| Ok(FencedOutput { value, token }))
    }
}

/// A write that also returns its fencing token, under construction: await it to send it.
#[must_use = "a request is sent when it is awaited"]
#[derive(Clone, Debug)]
pub struct FencedRequest<R>(pub(crate) R);

/// Lets a write return its fencing token. The write has the methods `run` and `explain`.
macro_rules! fenced {
    ($name:ty => $result:ty) => {
        impl $name {
            /// Also returns the [fencing token](crate::FencedOutput::fencing_token) of the
            /// write. Call
            /// this after all options.
            pub fn fenced(self) -> crate::fencing::FencedRequest<Self> {
                crate::fencing::FencedRequest(self)
            }
        }

        impl crate::fencing::FencedRequest<$name> {
            /// Also returns an explanation of how the request was carried out.
            pub fn explain(self) -> crate::explain::ExplainRequest<Self> {
                crate::explain::ExplainRequest(self.0.explain().0.fenced())
            }
        }

        impl std::future::IntoFuture for crate::fencing::FencedRequest<$name> {
            type Output = Result<crate::fencing::FencedOutput<$result>, crate::error::Error>;
            type IntoFuture = crate::requests::Pending<'static, Self::Output>;

            fn into_future(self) -> Self::IntoFuture {
                Box::pin(async move { self.0.run().await.fenced().result })
            }
        }

        impl std::future::IntoFuture
            for crate::explain::ExplainRequest<crate::fencing::FencedRequest<$name>>
        {
            type Output = crate::explain::ExplainOutput<crate::fencing::FencedOutput<$result>>;
            type IntoFuture = crate::requests::Pending<'static, Self::Output>;

            fn into_future(self) -> Self::IntoFuture {
                let write = self.0.0;
                Box::pin(async move { write.run().await.fenced() })
            }
        }
    };
}

pub(crate) use fenced;

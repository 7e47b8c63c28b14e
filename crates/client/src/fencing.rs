//! Fencing tokens (Kleppmann, 2016): numbers that increase with every write to a key.

use crate::explain::ExplainOutput;

/// The result of a write with its fencing token, requested by
/// [`return_fencing_token`](crate::PutRequest::return_fencing_token).
///
/// ```no_run
/// # async fn example(client: quorate_client::Client) -> quorate_client::Result<()> {
/// use quorate_client::Consistency;
///
/// let leaders = client.ensure_bucket("leaders").consistency(Consistency::Linearizable).await?;
/// let claim = leaders.put("billing", "ada").if_absent();
/// let elected = claim.return_fencing_token().await?;
/// println!("ada leads with the token {:?}", elected.fencing_token());
/// # Ok(())
/// # }
/// ```
#[must_use = "fencing tokens must be checked by the protected resource"]
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FencedOutput<T> {
    /// The regular result of the write.
    pub value: T,
    token: Option<u64>,
}

impl<T> FencedOutput<T> {
    /// Returns the fencing token, which increases with every write to the key, even across deletes.
    /// It is `None` if the bucket is not [linearizable](crate::Consistency::Linearizable), or if
    /// nothing was written.
    #[must_use]
    pub fn fencing_token(&self) -> Option<u64> {
        self.token
    }
}

impl<T> ExplainOutput<T> {
    /// Adds the fencing token to the result.
    pub(crate) fn with_fencing_token(self) -> ExplainOutput<FencedOutput<T>> {
        let token = self.token;
        self.and_then(|value| Ok(FencedOutput { value, token }))
    }
}

/// A write that resolves to a [`FencedOutput`].
#[must_use = "requests do nothing unless awaited"]
#[derive(Clone, Debug)]
pub struct FencedRequest<R>(pub(crate) R);

/// Like `impl_request`, and also implements `return_fencing_token`.
macro_rules! impl_write_request {
    ([$($generics:tt)*] $life:lifetime, $name:ty => $output:ty) => {
        crate::requests::impl_request!([$($generics)*] $life, $name => $output);

        impl<$($generics)*> $name {
            /// Also returns the write's [fencing token](crate::FencedOutput::fencing_token). Call
            /// this after all options.
            ///
            /// This does not make the write conditional. To reject writes from a stale lock holder,
            /// see [`Lock::fencing_token`](crate::Lock::fencing_token).
            pub fn return_fencing_token(self) -> crate::fencing::FencedRequest<Self> {
                crate::fencing::FencedRequest(self)
            }
        }

        impl<$($generics)*> crate::fencing::FencedRequest<$name> {
            /// Also returns an execution trace, even if the request fails.
            pub fn explain(self) -> crate::explain::ExplainRequest<Self> {
                crate::explain::ExplainRequest(self.0.explain().0.return_fencing_token())
            }
        }

        impl<$($generics)*> IntoFuture for crate::fencing::FencedRequest<$name> {
            type Output = Result<crate::fencing::FencedOutput<$output>, crate::error::Error>;
            type IntoFuture = crate::requests::BoxFuture<$life, Self::Output>;

            fn into_future(self) -> Self::IntoFuture {
                Box::pin(async move { self.0.run().await.with_fencing_token().result })
            }
        }

        impl<$($generics)*> IntoFuture
            for crate::explain::ExplainRequest<crate::fencing::FencedRequest<$name>>
        {
            type Output = crate::explain::ExplainOutput<crate::fencing::FencedOutput<$output>>;
            type IntoFuture = crate::requests::BoxFuture<$life, Self::Output>;

            fn into_future(self) -> Self::IntoFuture {
                let write = self.0.0;
                Box::pin(async move { write.run().await.with_fencing_token() })
            }
        }
    };
    ($name:ty => $output:ty) => {
        crate::fencing::impl_write_request!([] 'static, $name => $output);
    };
}

pub(crate) use impl_write_request;

//! Logging with `tracing`: macros that name the node, a rate limit for warnings, and the text of
//! failure causes.
//!
//! Logging is write-only: no decision, random number or output depends on it. Warnings are for
//! conditions that a healthy cluster never has, even during restarts. Everything else is `debug`.
//!
//! *Invariant:* a line never contains a key or a value. The messages of [`Rejection`] and
//! [`StorageError`] may contain keys, so log them only as a [`Cause`], and a key only as its
//! [`key_hash`].

use std::borrow::Cow;
use std::time::Duration;

use quorate_protocol::Rejection;
use quorate_storage::StorageError;

/// Each warning is logged at most this often per rate limit window. Otherwise a damaged file could
/// cause a warning for each of millions of keys.
pub(crate) const WARNINGS_PER_WINDOW: u32 = 10;
pub(crate) const WARNING_WINDOW: Duration = Duration::from_secs(60);

/// Logs at `debug`: `log_debug!(cx, "message", field = value)`. Evaluates the values only if the
/// level is enabled, so they must have no side effects.
macro_rules! log_debug {
    ($cx:expr, $message:literal $(, $field:ident = $value:expr)* $(,)?) => {
        tracing::debug!(node = $cx.name_of($cx.config.me), $($field = $value,)* $message)
    };
}

/// Like [`log_debug`], but logs a warning. Lines over the rate limit are demoted to `debug`.
macro_rules! log_warn {
    ($cx:expr, $message:literal $(, $field:ident = $value:expr)* $(,)?) => {
        if let Some(suppressed) = $cx
            .warning_limiter
            .admit($message, std::time::Duration::from_micros($cx.now.0))
        {
            tracing::warn!(
                node = $cx.name_of($cx.config.me),
                $($field = $value,)*
                suppressed = (suppressed > 0).then_some(suppressed),
                $message
            )
        } else {
            $crate::logging::log_debug!($cx, $message $(, $field = $value)*)
        }
    };
}

/// Logs a failure with its [`Cause`]: `log_failure!(cx, cause, "message", field = value)`. The line
/// is a warning if the cause is abnormal, and `debug` otherwise.
macro_rules! log_failure {
    ($cx:expr, $cause:expr, $message:literal $(, $field:ident = $value:expr)* $(,)?) => {{
        let cause: &$crate::logging::Cause = &$cause;
        if cause.is_abnormal() {
            $crate::logging::log_warn!($cx, $message $(, $field = $value)*, cause = cause.text())
        } else {
            $crate::logging::log_debug!($cx, $message $(, $field = $value)*, cause = cause.text())
        }
    }};
}

pub(crate) use {log_debug, log_failure, log_warn};

/// Identifies a key in the log: the first 8 bytes of its BLAKE3 hash, as `b3sum --length 8` prints.
pub(crate) fn key_hash(key: &[u8]) -> String {
    blake3::hash(key).to_hex()[..16].to_owned()
}

/// Why an operation failed, in text that is safe to log.
#[derive(Clone, Debug)]
pub(crate) struct Cause {
    text: Cow<'static, str>,
    is_abnormal: bool,
}

impl Cause {
    /// A cause that also occurs in a healthy cluster, such as a restart or a layout change.
    pub(crate) fn expected(text: impl Into<Cow<'static, str>>) -> Self {
        Cause {
            text: text.into(),
            is_abnormal: false,
        }
    }

    /// A cause that an operator should know about.
    pub(crate) fn abnormal(text: impl Into<Cow<'static, str>>) -> Self {
        Cause {
            text: text.into(),
            is_abnormal: true,
        }
    }

    /// Prefixes the cause with the name of the node on which the failure occurred.
    pub(crate) fn on_node(self, name: &str) -> Self {
        Cause {
            text: format!("{name}: {}", self.text).into(),
            ..self
        }
    }

    /// Makes an expected cause abnormal if it has lasted too long.
    pub(crate) fn abnormal_if(mut self, is_persistent: bool) -> Self {
        self.is_abnormal |= is_persistent;
        self
    }

    pub(crate) fn text(&self) -> &str {
        &self.text
    }

    pub(crate) fn is_abnormal(&self) -> bool {
        self.is_abnormal
    }
}

impl From<&Rejection> for Cause {
    fn from(rejection: &Rejection) -> Self {
        // `Rejection::with_key_prefix` puts the quoted key in front of a message.
        let has_key = |message: &str| message.starts_with('\'');
        match rejection {
            Rejection::Corrupt(_) => Cause::abnormal("corrupt data"),
            Rejection::ReadFailed(message) if has_key(message) => {
                Cause::abnormal("disk read failed")
            }
            Rejection::ClockSkew(message) if has_key(message) => {
                Cause::abnormal("clock not synchronized")
            }
            Rejection::Recovering(message) if has_key(message) => Cause::expected("node not ready"),
            Rejection::ReadFailed(_)
            | Rejection::ClockSkew(_)
            | Rejection::DiskFailed(_)
            | Rejection::DiskFull { .. }
            | Rejection::HintsFull { .. }
            | Rejection::TooLarge { .. }
            | Rejection::TooManySiblings { .. }
            | Rejection::SiblingsTooLarge { .. } => Cause::abnormal(rejection.to_string()),
            Rejection::Recovering(_)
            | Rejection::Unavailable { .. }
            | Rejection::Overloaded
            | Rejection::Draining
            | Rejection::NodeRemoved
            | Rejection::LayoutMismatch { .. }
            | Rejection::BucketChanged(_)
            | Rejection::BucketClosed(_)
            | Rejection::SessionNotSatisfied => Cause::expected(rejection.to_string()),
            // The remaining messages may quote the request.
            Rejection::Malformed(_) | Rejection::BadContext(_) | Rejection::InvalidArgument(_) => {
                Cause::abnormal("invalid request")
            }
            Rejection::PermissionDenied(_) => Cause::abnormal("permission denied"),
            Rejection::NoReplicas(_) => Cause::expected("keyspace has no replicas"),
            Rejection::NotFound(_) => Cause::expected("not found"),
            Rejection::LimitExceeded(_) => Cause::expected("limit exceeded"),
            Rejection::Unknown(_) => Cause::abnormal("rejected by a node of a later version"),
            Rejection::ConditionFailed(_)
            | Rejection::Conflict(_)
            | Rejection::BucketMismatch(_)
            | Rejection::ChangeBlocked(_) => Cause::expected("conflict"),
        }
    }
}

impl From<Rejection> for Cause {
    fn from(rejection: Rejection) -> Self {
        Cause::from(&rejection)
    }
}

impl From<&StorageError> for Cause {
    fn from(error: &StorageError) -> Self {
        Cause::abnormal(match error {
            StorageError::Corrupt { family, reason, .. } => {
                format!("corrupt data in {}: {reason}", family.name())
            }
            StorageError::Io { .. } | StorageError::DiskFailed { .. } => error.to_string(),
        })
    }
}

//! A fixed-window rate limit for failures and bucket changes in the audit log.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

use super::{Actor, Outcome, Protocol, TARGET, bounded};
use crate::has_all_roles;

const WINDOW: Duration = Duration::from_secs(60);

/// The maximum number of audit log lines per client and [`ThrottleClass`] in one rate limit window.
const LINES_MAX: u64 = 10;

/// Replaces [`LINES_MAX`] for bucket changes that may have taken effect.
const CHANGE_LINES_MAX: u64 = 1_000;

/// The maximum number of clients that are counted separately per [`ThrottleClass`] and window.
/// Additional clients share the default [`AuditThrottleKey`].
const SOURCES_MAX: usize = 128;

/// The maximum number of separate counters per credential. Further clients of that credential share
/// one counter, so that one credential cannot use up the counters of all others.
const CREDENTIAL_SOURCES_MAX: usize = 8;

/// A category of audit log lines. Each class has its own rate limit, so that handshakes from
/// spoofed addresses cannot suppress invalid-token lines, and anonymous clients cannot suppress the
/// failures of known credentials.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct ThrottleClass {
    protocol: Protocol,
    outcome: Outcome,
    has_credential: bool,
    /// The kind of bucket change, if any. Each kind has its own limit, so that a flood of bucket
    /// creations cannot suppress the log line for a dropped bucket.
    change: Option<&'static str>,
}

impl ThrottleClass {
    /// Classifies a line. Returns `None` if the line is never suppressed.
    fn classify(actor: Actor<'_>, action: &'static str, outcome: Outcome) -> Option<ThrottleClass> {
        let is_change = matches!(outcome, Outcome::Ok | Outcome::Unknown);
        let is_exempt =
            !action.starts_with("bucket.") || actor.credential.is_some_and(has_all_roles);
        (!(is_change && is_exempt)).then_some(ThrottleClass {
            protocol: actor.protocol,
            outcome,
            has_credential: actor.credential.is_some(),
            change: is_change.then_some(action),
        })
    }

    fn lines_max(self) -> u64 {
        self.change.map_or(LINES_MAX, |_| CHANGE_LINES_MAX)
    }
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
struct AuditThrottleKey {
    credential: Option<String>,
    on_behalf_of: Option<String>,
    /// An IPv4 address, or the /64 network of an IPv6 address.
    network: Option<IpAddr>,
}

impl AuditThrottleKey {
    fn new(actor: Actor<'_>, on_behalf_of: Option<&str>) -> AuditThrottleKey {
        AuditThrottleKey {
            credential: actor.credential.map(bounded),
            on_behalf_of: on_behalf_of.map(str::to_owned),
            network: actor.address.map(|ip| match ip.to_canonical() {
                IpAddr::V6(ip) => IpAddr::V6((ip.to_bits() >> 64 << 64).into()),
                v4 => v4,
            }),
        }
    }
}

/// The line counts of the current window.
struct Window {
    counts: BTreeMap<ThrottleClass, BTreeMap<AuditThrottleKey, u64>>,
    has_timer: bool,
}

impl Window {
    const EMPTY: Window = Window {
        counts: BTreeMap::new(),
        has_timer: false,
    };

    /// Counts a line, and returns whether to log it.
    fn admit_line(&mut self, class: ThrottleClass, mut source: AuditThrottleKey) -> bool {
        let sources = self.counts.entry(class).or_default();
        if class.has_credential && !sources.contains_key(&source) {
            let own = sources.keys().filter(|s| s.credential == source.credential);
            if own.count() >= CREDENTIAL_SOURCES_MAX {
                source.on_behalf_of = None;
                source.network = None;
            }
        }
        if sources.len() >= SOURCES_MAX && !sources.contains_key(&source) {
            source = AuditThrottleKey::default();
        }
        let count = sources.entry(source).or_default();
        *count += 1;
        *count <= class.lines_max()
    }

    fn suppressed_line_counts(
        &self,
    ) -> impl Iterator<Item = (&ThrottleClass, &AuditThrottleKey, u64)> {
        self.counts.iter().flat_map(|(class, sources)| {
            let max = class.lines_max();
            let over_limit = sources.iter().filter(move |(_, count)| **count > max);
            over_limit.map(move |(source, count)| (class, source, count - max))
        })
    }
}

fn lock_current_window() -> MutexGuard<'static, Window> {
    static CURRENT: Mutex<Window> = Mutex::new(Window::EMPTY);
    CURRENT.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Counts a line, and returns whether to log it. The first counted line begins a window.
pub(super) fn should_log_line(
    actor: Actor<'_>,
    on_behalf_of: Option<&str>,
    action: &'static str,
    outcome: Outcome,
) -> bool {
    let Some(class) = ThrottleClass::classify(actor, action, outcome) else {
        return true;
    };
    let mut window = lock_current_window();
    if !window.has_timer {
        // Start a timer, because the number of suppressed lines must be logged even if no further
        // failure follows. The timer is a thread, because the window outlives the runtime of any
        // one node.
        let timer = thread::Builder::new().name("audit".to_owned()).spawn(|| {
            thread::sleep(WINDOW);
            flush();
        });
        window.has_timer = timer.is_ok();
    }
    window.admit_line(class, AuditThrottleKey::new(actor, on_behalf_of))
}

/// Logs how many lines were suppressed, and resets the rate limit. Call it before the process ends.
pub fn flush() {
    let window = std::mem::replace(&mut *lock_current_window(), Window::EMPTY);
    for (class, source, suppressed) in window.suppressed_line_counts() {
        tracing::warn!(
            target: TARGET,
            credential = source.credential.as_deref(),
            on_behalf_of = source.on_behalf_of.as_deref(),
            address = source.network.map(tracing::field::display),
            action = class.change,
            protocol = class.protocol.name(),
            outcome = class.outcome.name(),
            suppressed,
            "audit lines suppressed"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count_auth_failure(window: &mut Window, credential: Option<&str>, address: IpAddr) -> bool {
        let actor = Actor {
            credential,
            address: Some(address),
            protocol: Protocol::Http,
        };
        let class = ThrottleClass::classify(actor, "authenticate", Outcome::Unauthenticated);
        window.admit_line(class.unwrap(), AuditThrottleKey::new(actor, None))
    }

    #[test]
    fn flooding_source_does_not_suppress_other_sources() {
        let mut window = Window::EMPTY;
        for host in 0..1_000_u16 {
            let is_logged = u64::from(host) < LINES_MAX;
            let same_network = IpAddr::from([0x2001, 0xdb8, 0, 0, 0, 0, 0, host]);
            assert_eq!(
                count_auth_failure(&mut window, None, same_network),
                is_logged
            );
            let is_logged = u64::from(host) < CREDENTIAL_SOURCES_MAX as u64 + LINES_MAX;
            let anywhere = IpAddr::V4(u32::from(host).into());
            assert_eq!(
                count_auth_failure(&mut window, Some("shop"), anywhere),
                is_logged
            );
        }
        let other = IpAddr::V4(1_u32.into());
        assert!(count_auth_failure(&mut window, None, other));
        assert!(count_auth_failure(&mut window, Some("importer"), other));
        let counts: Vec<_> = window
            .suppressed_line_counts()
            .map(|(_, _, count)| count)
            .collect();
        assert_eq!(counts, [990, 982]);
    }

    #[test]
    fn many_addresses_are_counted_in_bounded_memory() {
        let mut window = Window::EMPTY;
        let addresses = (0..10_000_u32).map(|bits| IpAddr::V4(bits.into()));
        let logged = addresses
            .filter(|ip| count_auth_failure(&mut window, None, *ip))
            .count();
        let suppressed: u64 = window
            .suppressed_line_counts()
            .map(|(_, _, count)| count)
            .sum();
        assert_eq!(logged as u64 + suppressed, 10_000);
        let sources: usize = window.counts.values().map(BTreeMap::len).sum();
        assert_eq!(sources, SOURCES_MAX + 1);
        assert!(count_auth_failure(
            &mut window,
            Some("shop"),
            IpAddr::V4(1_u32.into())
        ));
    }
}

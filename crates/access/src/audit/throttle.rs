//! A fixed-window rate limit for failures in the audit log.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

use super::{Actor, Outcome, Protocol, TARGET, bounded};

const WINDOW: Duration = Duration::from_secs(60);

/// The lines per source, class and window.
const LINES_MAX: u64 = 10;

/// The sources per class and window. Further ones share [`Source::Other`].
const SOURCES_MAX: usize = 128;

/// Classes have separate limits. So handshakes from forged addresses hide no wrong tokens, and
/// anonymous clients hide no failures of credentials.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Class {
    protocol: Protocol,
    outcome: Outcome,
    has_credential: bool,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Source {
    Credential(String),
    /// An IPv4 address, or the /64 network of an IPv6 address.
    Network(IpAddr),
    Other,
}

impl Source {
    fn of(actor: Actor<'_>) -> Source {
        match (actor.credential, actor.address.map(|ip| ip.to_canonical())) {
            (Some(name), _) => Source::Credential(bounded(name)),
            (None, Some(IpAddr::V6(ip))) => {
                Source::Network(IpAddr::V6((ip.to_bits() >> 64 << 64).into()))
            }
            (None, Some(ip)) => Source::Network(ip),
            (None, None) => Source::Other,
        }
    }
}

/// The failure counts of the current window.
struct Window {
    counts: BTreeMap<Class, BTreeMap<Source, u64>>,
    has_timer: bool,
}

impl Window {
    const EMPTY: Window = Window {
        counts: BTreeMap::new(),
        has_timer: false,
    };

    /// Counts a failure, and returns whether to log it.
    fn count(&mut self, actor: Actor<'_>, outcome: Outcome) -> bool {
        let class = Class {
            protocol: actor.protocol,
            outcome,
            has_credential: actor.credential.is_some(),
        };
        let sources = self.counts.entry(class).or_default();
        let mut source = Source::of(actor);
        if sources.len() >= SOURCES_MAX && !sources.contains_key(&source) {
            source = Source::Other;
        }
        let count = sources.entry(source).or_default();
        *count += 1;
        *count <= LINES_MAX
    }

    fn suppressed(&self) -> impl Iterator<Item = (&Class, &Source, u64)> {
        self.counts.iter().flat_map(|(class, sources)| {
            let over_limit = sources.iter().filter(|(_, count)| **count > LINES_MAX);
            over_limit.map(move |(source, count)| (class, source, count - LINES_MAX))
        })
    }
}

fn current() -> MutexGuard<'static, Window> {
    static CURRENT: Mutex<Window> = Mutex::new(Window::EMPTY);
    CURRENT.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Counts a failure, and returns whether to log it. The first failure begins a window.
pub(super) fn allows(actor: Actor<'_>, outcome: Outcome) -> bool {
    let mut window = current();
    if !window.has_timer {
        // The counts must be logged even if no further failure follows. The timer is a thread,
        // because the window outlives the runtime of any one node.
        let timer = thread::Builder::new().name("audit".to_owned()).spawn(|| {
            thread::sleep(WINDOW);
            flush();
        });
        window.has_timer = timer.is_ok();
    }
    window.count(actor, outcome)
}

/// Logs how many lines were suppressed, and resets the rate limit. Call it before the process ends.
pub fn flush() {
    let window = std::mem::replace(&mut *current(), Window::EMPTY);
    for (class, source, suppressed) in window.suppressed() {
        let (credential, address) = match source {
            Source::Credential(name) => (Some(name.as_str()), None),
            Source::Network(address) => (None, Some(tracing::field::display(address))),
            Source::Other => (None, None),
        };
        tracing::warn!(
            target: TARGET,
            credential,
            address,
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

    fn fail(window: &mut Window, credential: Option<&str>, address: IpAddr) -> bool {
        let actor = Actor {
            credential,
            address: Some(address),
            protocol: Protocol::Http,
        };
        window.count(actor, Outcome::Unauthenticated)
    }

    #[test]
    fn one_flooder_hides_nobody_else() {
        let mut window = Window::EMPTY;
        for host in 0..1_000_u16 {
            let is_logged = u64::from(host) < LINES_MAX;
            let same_network = IpAddr::from([0x2001, 0xdb8, 0, 0, 0, 0, 0, host]);
            assert_eq!(fail(&mut window, None, same_network), is_logged);
            let anywhere = IpAddr::V4(u32::from(host).into());
            assert_eq!(fail(&mut window, Some("shop"), anywhere), is_logged);
        }
        let other = IpAddr::V4(1_u32.into());
        assert!(fail(&mut window, None, other));
        assert!(fail(&mut window, Some("importer"), other));
        let counts = Vec::from_iter(window.suppressed().map(|(_, _, count)| count));
        assert_eq!(counts, [990, 990]);
    }

    #[test]
    fn many_addresses_are_counted_in_bounded_memory() {
        let mut window = Window::EMPTY;
        let addresses = (0..10_000_u32).map(|bits| IpAddr::V4(bits.into()));
        let logged = addresses.filter(|ip| fail(&mut window, None, *ip)).count();
        let suppressed: u64 = window.suppressed().map(|(_, _, count)| count).sum();
        assert_eq!(logged as u64 + suppressed, 10_000);
        let sources: usize = window.counts.values().map(BTreeMap::len).sum();
        assert_eq!(sources, SOURCES_MAX + 1);
        assert!(fail(&mut window, Some("shop"), IpAddr::V4(1_u32.into())));
    }
}

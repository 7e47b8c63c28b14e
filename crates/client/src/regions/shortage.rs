//! Which refusals can mean that a region is down, and which requests they concern.

use quorate_protocol::{Options, Refusal, Request};

/// What the nodes of a region lack.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Shortage {
    Replicas,
    Room,
    Clock,
}

impl Shortage {
    /// The first shortage in the refusals of a request. `None` if any node had another reason, such
    /// as overload.
    pub(super) fn of(refusals: &[Refusal], region: &str) -> Option<Shortage> {
        let of_one = |refusal: &Refusal| match refusal {
            // A request with `r=all` or `each_quorum` is also refused in a healthy region.
            Refusal::Unavailable { regions, .. } => regions
                .iter()
                .any(|one| one.region == region && one.answered <= one.replicas / 2)
                .then_some(Shortage::Replicas),
            Refusal::Recovering(_) | Refusal::Draining => Some(Shortage::Replicas),
            Refusal::DiskFull { .. } | Refusal::HintsFull { .. } | Refusal::DiskFailed(_) => {
                Some(Shortage::Room)
            }
            Refusal::ClockOff(_) => Some(Shortage::Clock),
            _ => None,
        };
        let first = of_one(refusals.first()?)?;
        let mut all = refusals.iter().map(of_one);
        all.all(|shortage| shortage.is_some()).then_some(first)
    }

    /// The reason for a move, for the log.
    pub(super) fn text(self) -> &'static str {
        match self {
            Shortage::Replicas => "its nodes lack replicas",
            Shortage::Room => "its nodes lack room on their disks",
            Shortage::Clock => "its nodes lack a right clock",
        }
    }
}

/// Requests that need the same from a region. A region without room still serves reads and deletes,
/// and one with a single replica still serves `r=1`. So only a success in the same class shows that
/// a shortage has ended.
#[derive(Debug)]
pub(super) struct RequestClass {
    bucket: String,
    needs: Needs,
}

#[derive(PartialEq, Eq, Debug)]
struct Needs {
    writes: bool,
    adds_data: bool,
    quorums: Options,
}

impl Needs {
    /// `None` for requests that neither read nor write keys.
    fn of(request: &Request) -> Option<Needs> {
        if !matches!(
            request,
            Request::Get(_) | Request::Write(_) | Request::List(_)
        ) {
            return None;
        }
        let options = request.options().copied().unwrap_or_default();
        Some(Needs {
            writes: request.is_write(),
            adds_data: request.is_write() && request.bytes() > 0,
            quorums: Options {
                r: options.r,
                w: options.w,
                pr: options.pr,
                pw: options.pw,
                dw: options.dw,
                sloppy: options.sloppy,
                ..Options::default()
            },
        })
    }
}

impl RequestClass {
    pub(super) fn of(request: &Request) -> Option<RequestClass> {
        Some(RequestClass {
            needs: Needs::of(request)?,
            bucket: request.buckets().next()?.to_owned(),
        })
    }

    pub(super) fn has(&self, request: &Request) -> bool {
        request.buckets().next() == Some(&self.bucket)
            && Needs::of(request).as_ref() == Some(&self.needs)
    }
}

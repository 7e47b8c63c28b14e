//! Lets a client read a busy key and write it, while other clients wait.
//!
//! A script reads its key, and then writes on condition that the key is unchanged. If other clients
//! write the key all the time, the condition never holds. So the next attempt takes a *turn*
//! ([`Options::turn`](quorate_protocol::Options::turn)): between its read and its write, the
//! coordinator holds back all other exclusive requests for the group of the key.
//!
//! *Invariant:* a turn is only a hint. The condition of the write is checked as always. A request
//! that is held back has not begun, and is like one that the network has delayed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate_protocol::{BucketId, Header, Refusal, Request, RequestId};

use crate::cluster::target::Target;
use crate::context::{Local, NodeContext, ReplyTo, remaining_ms};
use crate::coordinator::write::leads::lead_of;
use crate::coordinator::write::plan::Decoded;
use crate::coordinator::{Accepted, Coordinator, Timer};
use crate::replica::session::Session;
use crate::time::Time;

/// The longest turn. It is enough for a read, for scripts of 50 ms, and for the way back. If a
/// client is lost during its turn, the other clients of the key wait so long.
const TURN_MAX: Duration = Duration::from_millis(250);

/// The maximum number of turns, and of the requests that wait for one turn. Further requests go on
/// without a turn, and without waiting.
const TURNS_MAX: usize = 256;
const WAITING_MAX: usize = 512;
/// The maximum size of all requests that wait, in bytes.
const WAITING_BYTES_MAX: usize = 16 << 20;

/// The turns that this node has given.
#[derive(Default)]
pub(crate) struct Turns {
    by_group: BTreeMap<(BucketId, Vec<u8>), Turn>,
    /// The size of the requests that wait, in bytes.
    bytes: usize,
}

struct Turn {
    /// The number that the client has chosen.
    number: u32,
    /// When the turn ends at the latest, and the id of that timer.
    timer: (Time, RequestId),
    waiting: Vec<Waiting>,
}

struct Waiting {
    reply_to: ReplyTo,
    deadline: Time,
    header: Header,
    request: Request,
}

impl Turns {
    /// Whether no client has a turn. Then no request waits for one.
    pub(crate) fn is_empty(&self) -> bool {
        self.by_group.is_empty()
    }

    /// Forgets the requests whose clients are gone.
    pub(crate) fn abandon(&mut self, is_gone: impl Fn(ReplyTo) -> bool) {
        for turn in self.by_group.values_mut() {
            for gone in turn.waiting.extract_if(.., |one| is_gone(one.reply_to)) {
                self.bytes -= gone.request.bytes();
            }
        }
    }
}

impl Coordinator {
    /// Coordinates an exclusive request, unless another client has the turn for its group.
    pub(crate) fn coordinate_in_turn(
        &mut self,
        cx: &mut NodeContext,
        (accepted, header): (Accepted, Header),
        target: Target,
        session: Option<Arc<Session>>,
        (request, operations): (Request, Decoded),
    ) -> Result<(), Refusal> {
        let number = request.options().and_then(|options| options.turn);
        if number.is_none() && self.turns.by_group.is_empty() {
            return self.coordinate(cx, accepted, target, session, (request, operations));
        }
        let group = target.policy.grouping.group_of(&target.key).into_owned();
        let (key, turns) = ((target.id, group), &mut self.turns);
        // Writes that wait for the lead may already have waited for a turn. A new one would hold
        // them back again.
        let may_begin = !request.is_write()
            && turns.by_group.len() < TURNS_MAX
            && !self.leads.is_awaited(lead_of(&target));
        let mut ends = None;
        match (turns.by_group.get_mut(&key), number) {
            (Some(turn), _) if number == Some(turn.number) => {
                ends = request.is_write().then_some(turn.timer.1);
            }
            (Some(turn), _) => {
                let has_time = accepted.deadline > turn.timer.0.after(TURN_MAX);
                let bytes = turns.bytes + request.bytes();
                if has_time && turn.waiting.len() < WAITING_MAX && bytes <= WAITING_BYTES_MAX {
                    turns.bytes = bytes;
                    turn.waiting.push(Waiting {
                        reply_to: accepted.reply_to,
                        deadline: accepted.deadline,
                        header,
                        request,
                    });
                    return Ok(());
                }
            }
            (None, Some(number)) if may_begin => {
                let timer = (cx.now.after(TURN_MAX), cx.fresh_id());
                self.timers.insert((timer.0, timer.1, Timer::Turn));
                let turn = Turn {
                    number,
                    timer,
                    waiting: Vec::new(),
                };
                turns.by_group.insert(key, turn);
            }
            (None, _) => {}
        }
        let begun = self.coordinate(cx, accepted, target, session, (request, operations));
        if let Some(id) = ends {
            self.end_turn(cx, id);
        }
        begun
    }

    /// Ends the turn with this timer. The writes that have waited for it begin before the next
    /// turn. So they wait for only one turn, however many clients ask for one.
    pub(crate) fn end_turn(&mut self, cx: &mut NodeContext, id: RequestId) {
        let mut turns = self.turns.by_group.iter();
        let key = turns.find_map(|(key, turn)| (turn.timer.1 == id).then(|| key.clone()));
        let Some(mut turn) = key.and_then(|key| self.turns.by_group.remove(&key)) else {
            return;
        };
        self.timers.remove(&(turn.timer.0, id, Timer::Turn));
        turn.waiting.sort_by_key(|one| !one.request.is_write());
        for waiting in turn.waiting {
            self.turns.bytes -= waiting.request.bytes();
            let header = Header {
                timeout_ms: remaining_ms(cx.now, waiting.deadline),
                ..waiting.header
            };
            let request = Box::new((header, waiting.request));
            cx.enqueue(Local::Request(waiting.reply_to, request));
        }
    }
}

//! The requests of the CRDT clients, and how these clients handle the responses.

use quorate_protocol::Get;
use rand::seq::IndexedRandom;

use super::*;
use crate::requests::write_one;

/// Maximum number of times that a client sends an increment whose outcome is unknown.
const ATTEMPTS_MAX: u32 = 5;
/// The number of reads that a client remembers.
const READS_KEPT: usize = 4;

/// Wraps an operation so that it applies to a nested field of a map.
fn nested(fields: &[&str], operation: Operation) -> Operation {
    fields
        .iter()
        .rev()
        .fold(operation, |operation, field| Operation::Update {
            update: [(field.parse().expect("a field"), operation)].into(),
            remove: Vec::new(),
        })
}

/// Removes a field of a map.
fn without(field: &str) -> Operation {
    Operation::Update {
        update: BTreeMap::new(),
        remove: vec![field.parse().expect("a field")],
    }
}

fn change(id: u64, operations: &[Operation]) -> Action {
    Action::Change(Change {
        operations: operations.iter().map(Operation::encode).collect(),
        op_id: Some(format!("operation {id}")),
        retry: false,
        lifetime: None,
    })
}

impl CrdtWorkload {
    /// Draws a client's next operation. Returns the operation and its request.
    pub(super) fn next(&mut self, client: usize, now: u64) -> (CrdtEvent, Request) {
        let kind = *self
            .created
            .choose(&mut self.rng)
            .expect("a bucket was created");
        let number = self.key_number.get(&kind).copied().unwrap_or(0);
        let key = format!("{kind}-{number}");
        let id = self.next_id;
        self.next_id += 1;
        let reads = self.clients[client].reads.iter().rev();
        let mut reads = reads.filter(|(of, ..)| *of == key);
        let read = reads.next().cloned();
        let read = read.filter(|_| self.rng.random_bool(0.7));
        let (context, seen) = read.map(|(_, context, seen)| (context, seen)).unzip();
        let action = self.rng.random_range(0..100);
        let (object, effect, action) = match action {
            _ if action < self.mix.reads_percent => {
                let nothing = Snapshot {
                    start: now,
                    end: now,
                    strict: false,
                    session: None,
                    shown: [(key.clone(), Names::new())].into(),
                };
                (key.clone(), Effect::Read(Rc::new(nothing)), None)
            }
            _ => {
                let removes = action >= 100 - self.mix.removals_percent;
                let (object, effect, action) = self.change(kind, &key, id, removes, seen);
                (object, effect, Some(action))
            }
        };
        let mut done = CrdtEvent {
            id,
            object,
            effect,
            start: now,
            end: now,
            outcome: Outcome::Unknown,
            attempts: 1,
            strict: !self.sloppy && self.quorums_overlap,
            fragile: false,
            session: self.clients[client].session.as_ref().map(Session::number),
        };
        let (bucket, mut options) = (bucket_of(kind), self.options());
        if let (Effect::Read(_), Some(_)) = (&done.effect, done.session) {
            done.strict = false;
            options.r = Some(Quorum::Count(1));
        }
        let Some(action) = action else {
            let get = Get::new(bucket, key, options);
            return (done, Request::Get(get));
        };
        let context = context.filter(|_| matches!(done.effect, Effect::Remove(..)));
        let is_exclusive = context.is_some() && self.rng.random_bool(0.2);
        let write = KeyWrite {
            context,
            condition: is_exclusive.then_some(Condition::Unchanged),
            ..KeyWrite::new(bucket, key, action)
        };
        (done, write_one(write, options))
    }

    /// Draws a change of a key. Returns the object that it affects, its effect, and the action to
    /// send. `seen` is the client's last read of the key.
    fn change(
        &mut self,
        kind: BucketKind,
        key: &str,
        id: u64,
        removes: bool,
        seen: Option<Rc<Snapshot>>,
    ) -> (String, Effect, Action) {
        let fields: &[&str] = match kind {
            BucketKind::Map => {
                self.mix.map_fields[self.rng.random_range(0..self.mix.map_fields.len())]
            }
            _ => &[],
        };
        let object = [&[key], fields].concat().join("/");
        let last = fields.last().copied().unwrap_or(key);
        if removes {
            let is_set = last.ends_with("set") || last.starts_with("set");
            if is_set && self.rng.random_bool(0.7) {
                let element = self.element(id);
                let removal = Operation::Change {
                    add: Vec::new(),
                    remove: vec![element.clone()],
                };
                let effect = Effect::Remove(Some(element), seen);
                return (object, effect, change(id, &[nested(fields, removal)]));
            }
            // Remove the whole key, or one of the fields that lead to the object.
            let depth = self.rng.random_range(0..=fields.len());
            let object = [&[key], &fields[..depth]].concat().join("/");
            let action = match fields[..depth].split_last() {
                None => Action::Delete,
                Some((field, above)) => change(id, &[nested(above, without(field))]),
            };
            return (object, Effect::Remove(None, seen), action);
        }
        let text = format!("w{id}");
        if kind == BucketKind::Lww {
            let action = Action::put(quorate_protocol::Value::new(text.clone()));
            return (object, Effect::Add(text), action);
        }
        let (name, operation) = match last.rsplit('_').next().unwrap_or_default() {
            "flag" => ("on".to_owned(), Operation::Flag(true)),
            "register" => (text.clone(), Operation::Assign(text)),
            "counter" => self.increment(kind, &object),
            _ if kind == BucketKind::Counter => self.increment(kind, &object),
            _ => {
                let element = self.element(id);
                let (add, remove) = (vec![element.clone()], Vec::new());
                (element, Operation::Change { add, remove })
            }
        };
        let mut operations = vec![nested(fields, operation)];
        // Sometimes also remove a field that does not exist. The coordinator then bases all changes
        // of the request on what a read quorum shows.
        if kind == BucketKind::Map && self.rng.random_bool(0.3) {
            operations.push(without("never_flag"));
        }
        (object, Effect::Add(name), change(id, &operations))
    }

    /// An element of a set: one of a few that are often added and removed, or a new one.
    fn element(&mut self, id: u64) -> String {
        match self.rng.random_range(0..6) {
            common @ 0..3 => format!("e{common}"),
            _ => format!("x{}", id - id % 4),
        }
    }

    /// The next increment of a counter, with its name.
    fn increment(&mut self, kind: BucketKind, counter: &str) -> (String, Operation) {
        let slots = self.slots.entry(counter.to_owned()).or_default();
        let slot = *slots;
        *slots += 1;
        if *slots == SLOTS {
            *self.key_number.entry(kind).or_default() += 1;
        }
        (slot.to_string(), Operation::Increment(amount(slot)))
    }

    /// Removes the session state from a response and stores it in the client's session.
    fn open_session(
        &mut self,
        client: usize,
        request: &Request,
        response: Option<Response>,
    ) -> Option<Response> {
        let Some(session) = &mut self.clients[client].session else {
            return response;
        };
        match response {
            Some(Response::InSession(session_data)) => {
                let (response, session_data) =
                    session_data.open().expect("nodes send valid responses");
                let (_, key) = request.target().expect("every request has a key");
                session.observe(key, session_data);
                Some(response)
            }
            Some(Response::Rejected(Rejection::SessionNotSatisfied)) => {
                session.was_rejected();
                response
            }
            response => response,
        }
    }

    /// Handles the response to a request. Returns the request if the client is to send it again.
    pub(super) fn end(
        &mut self,
        client: usize,
        request: Request,
        now: u64,
        mut response: Option<Response>,
    ) -> Option<Request> {
        let mut done = self.clients[client].busy.take()?;
        done.end = now;
        if self.mix.lost_responses > 0.0
            && matches!(done.effect, Effect::Add(_))
            && self.rng.random_bool(self.mix.lost_responses)
        {
            response = None;
        }
        let response = self.open_session(client, &request, response);
        let outcome = response.as_ref().map_or(Outcome::Unknown, Outcome::from);
        if let (Effect::Read(nothing), Outcome::Ok) = (&done.effect, outcome) {
            let mut seen = Snapshot::clone(nothing);
            seen.end = now;
            seen.strict = done.strict;
            seen.session = done.session;
            let context = show(&done.object, response, &mut seen.shown);
            let seen = Rc::new(seen);
            if let Some(context) = context {
                let reads = &mut self.clients[client].reads;
                reads.push((done.object.clone(), context, seen.clone()));
                if reads.len() > READS_KEPT {
                    reads.remove(0);
                }
            }
            done.effect = Effect::Read(seen);
        }
        // If the operation was sent several times, a rejection proves nothing, because an earlier
        // request may have taken effect.
        if outcome == Outcome::Ok || done.attempts == 1 {
            done.outcome = outcome;
        }
        if done.outcome == Outcome::Unknown
            && done.attempts < ATTEMPTS_MAX
            && self.rng.random_bool(0.8)
            && let Request::Write(write) = &request
            && let Some(retry) = write.retry(Operation::tolerates_duplicate)
        {
            done.attempts += 1;
            self.clients[client].busy = Some(done);
            return Some(Request::Write(retry));
        }
        self.done.push(done);
        None
    }
}

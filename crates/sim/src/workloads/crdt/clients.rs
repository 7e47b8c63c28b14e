//! Request generation and response handling for the CRDT clients.

use quorate_protocol::Get;
use rand::seq::IndexedRandom;

use super::*;
use crate::requests::write_one;
use crate::workloads::script::uuid_v7;

/// Maximum number of times that a client sends an increment whose outcome is unknown.
const ATTEMPTS_MAX: u32 = 5;
/// The number of reads that a client remembers.
const READS_KEPT: usize = 4;

/// Wraps an operation so that it applies to a nested field of a map.
fn nest_in_fields(fields: &[&str], operation: Operation) -> Operation {
    fields
        .iter()
        .rev()
        .fold(operation, |operation, field| Operation::Update {
            update: [(field.parse().expect("a field"), operation)].into(),
            remove: Vec::new(),
        })
}

/// Builds an operation that removes a map field.
fn remove_field(field: &str) -> Operation {
    Operation::Update {
        update: BTreeMap::new(),
        remove: vec![field.parse().expect("a field")],
    }
}

fn build_change_action(id: u64, operations: &[Operation]) -> Action {
    Action::Change(Change {
        operations: operations.iter().map(Operation::encode).collect(),
        op_id: Some(match id % 8 {
            0 => format!("operation {id}"),
            _ => uuid_v7(id),
        }),
        retry: false,
        lifetime: None,
    })
}

impl CrdtWorkload {
    /// Draws a client's next operation. Returns the operation and its request.
    pub(super) fn draw_request(&mut self, client: usize, now: u64) -> (CrdtEvent, Request) {
        let kind = *self
            .created
            .choose(&mut self.rng)
            .expect("a bucket was created");
        let number = self.key_number.get(&kind).copied().unwrap_or(0);
        let key = format!("{kind}-{number}");
        let id = self.next_id;
        self.next_id += 1;
        let last_read = self.clients[client]
            .reads
            .iter()
            .rfind(|(read_key, ..)| *read_key == key);
        let (context, seen) = match last_read.cloned() {
            Some((_, context, seen)) if self.rng.random_bool(0.7) => (Some(context), Some(seen)),
            _ => (None, None),
        };
        let action = self.rng.random_range(0..100);
        let (object, effect, action) = match action {
            _ if action < self.mix.reads_percent => {
                let empty = Snapshot {
                    start: now,
                    end: now,
                    strict: false,
                    session: None,
                    shown: [(key.clone(), Names::new())].into(),
                };
                (key.clone(), Effect::Read(Rc::new(empty)), None)
            }
            _ => {
                let removes = action >= 100 - self.mix.removals_percent;
                let (object, effect, action) = self.draw_change(kind, &key, id, removes, seen);
                (object, effect, Some(action))
            }
        };
        let mut event = CrdtEvent {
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
        let bucket = bucket_name(kind);
        let mut options = self.options();
        if let (Effect::Read(_), Some(_)) = (&event.effect, event.session) {
            event.strict = false;
            options.r = Some(Quorum::Count(1));
        }
        let Some(action) = action else {
            let get = Get::new(bucket, key, options);
            return (event, Request::Get(get));
        };
        let context = if matches!(event.effect, Effect::Remove(..)) {
            context
        } else {
            None
        };
        let is_exclusive = context.is_some() && self.rng.random_bool(0.2);
        let write = KeyWrite {
            context,
            condition: is_exclusive.then_some(Condition::Unchanged),
            ..KeyWrite::new(bucket, key, action)
        };
        (event, write_one(write, options))
    }

    /// Draws a change to a key. Returns the affected object, the expected effect, and the action to
    /// send. `seen` is the client's last read of the key.
    fn draw_change(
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
                let element = self.draw_element(id);
                let removal = Operation::Change {
                    add: Vec::new(),
                    remove: vec![element.clone()],
                };
                let effect = Effect::Remove(Some(element), seen);
                return (
                    object,
                    effect,
                    build_change_action(id, &[nest_in_fields(fields, removal)]),
                );
            }
            // Remove the whole key, or one of the fields that lead to the object.
            let depth = self.rng.random_range(0..=fields.len());
            let object = [&[key], &fields[..depth]].concat().join("/");
            let action = match fields[..depth].split_last() {
                None => Action::Delete,
                Some((field, above)) => {
                    build_change_action(id, &[nest_in_fields(above, remove_field(field))])
                }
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
            "counter" => self.next_increment(kind, &object),
            _ if kind == BucketKind::Counter => self.next_increment(kind, &object),
            _ => {
                let element = self.draw_element(id);
                let add = vec![element.clone()];
                let remove = Vec::new();
                (element, Operation::Change { add, remove })
            }
        };
        let mut operations = vec![nest_in_fields(fields, operation)];
        // Sometimes also remove a nonexistent field, which makes the coordinator base all of the
        // request's changes on a quorum read.
        if kind == BucketKind::Map && self.rng.random_bool(0.3) {
            operations.push(remove_field("never_flag"));
        }
        (
            object,
            Effect::Add(name),
            build_change_action(id, &operations),
        )
    }

    /// Draws a set element: either one of a few that are often added and removed, or a new one.
    fn draw_element(&mut self, id: u64) -> String {
        match self.rng.random_range(0..6) {
            common @ 0..3 => format!("e{common}"),
            _ => format!("x{}", id - id % 4),
        }
    }

    /// Returns a counter's next increment: the name by which the checker identifies it, and its
    /// operation.
    fn next_increment(&mut self, kind: BucketKind, counter: &str) -> (String, Operation) {
        let slots = self.slots.entry(counter.to_owned()).or_default();
        let slot = *slots;
        *slots += 1;
        if *slots == SLOTS {
            *self.key_number.entry(kind).or_default() += 1;
        }
        (
            slot.to_string(),
            Operation::Increment(increment_amount(slot)),
        )
    }

    /// Removes the session state from a response and stores it in the client's session.
    fn unwrap_session(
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
                session.record_rejection();
                response
            }
            response => response,
        }
    }

    /// Handles a response or timeout. Returns the request to retry, if any.
    pub(super) fn finish_request(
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
        let response = self.unwrap_session(client, &request, response);
        let outcome = response.as_ref().map_or(Outcome::Unknown, Outcome::from);
        if let (Effect::Read(empty), Outcome::Ok) = (&done.effect, outcome) {
            let mut seen = Snapshot::clone(empty);
            seen.end = now;
            seen.strict = done.strict;
            seen.session = done.session;
            let context = collect_contents(&done.object, response, &mut seen.shown);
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

//! Invariant checks of messages, answers and disks while the cluster runs.

use quorate_causal::Reader;
use quorate_protocol::{ExplainedReplica, KeyChange};

use super::*;

/// The numbers of the puts that wrote these values.
pub(super) fn value_ids<'a>(payloads: impl IntoIterator<Item = &'a Bytes>) -> Vec<u64> {
    let id = |payload: &Bytes| {
        let value = decode_value(payload).ok()?;
        std::str::from_utf8(&value.data).ok()?.parse().ok()
    };
    payloads.into_iter().filter_map(id).collect()
}

impl World {
    /// Checks every record that is sent. No dot may name two values, or be used for two keys.
    pub(super) fn check_dots(&mut self, message: &Message) {
        let changes: Vec<&KeyChange> = match message {
            Message::Replica(_, _, ReplicaRequest::Merge(merge)) => merge.changes.iter().collect(),
            Message::Replica(_, _, ReplicaRequest::Consensus(asked)) => asked.changes().collect(),
            _ => return,
        };
        let siblings = changes.into_iter().map(|change| {
            let record = Record::decode(&change.record).ok()?;
            let live = record.live().to_vec().into_iter();
            Some(live.map(|sibling| (change.key.clone(), sibling)))
        });
        let Some(siblings) = siblings.collect::<Option<Vec<_>>>() else {
            self.violations
                .push("a node sent an invalid record".to_owned());
            return;
        };
        for (key, sibling) in siblings.into_iter().flatten() {
            let named = (key, sibling.payload.clone(), sibling.expiry.at_ms());
            let known = self
                .dots
                .entry(sibling.range.dot)
                .or_insert_with(|| named.clone());
            // Clients may change the expiry time, and the data of an expired value may be gone.
            let is_rest = |rest: &Bytes, of: &Bytes| {
                rest.len() == 1
                    || quorate_crdt::redis::has_no_data(rest)
                    || quorate_crdt::without_data(of).as_ref() == Some(rest)
            };
            let is_same =
                known.1 == named.1 || is_rest(&known.1, &named.1) || is_rest(&named.1, &known.1);
            if known.0 != named.0 || !is_same {
                let dot = sibling.range.dot;
                self.violations.push(format!(
                    "dot {dot} names two writes, so it was generated twice"
                ));
            }
        }
    }

    /// The values that a node stores for its corrupt keys, which it has to repair. Values with a
    /// TTL are left out, because they may expire at any time.
    pub(super) fn values_to_repair(&self, i: usize) -> Vec<(String, Dot)> {
        let Some(node) = &self.hosts[i].node else {
            return Vec::new();
        };
        let mut values = Vec::new();
        for key in self.mix.keys.iter() {
            if !node.inspect().has_corrupt_record(BUCKET, key) {
                continue;
            }
            let stored = node
                .inspect()
                .stored(BUCKET, key)
                .map(|bytes| Record::decode(&bytes));
            let Some(Ok(record)) = stored else { continue };
            let live = record.live().iter().filter(|s| s.expiry.at_ms().is_none());
            values.extend(live.map(|s| (key.clone(), s.range.dot)));
        }
        values
    }

    /// Checks a node's corrupt keys after it has handled a message. `before` has the values that
    /// the node stored for these keys before. The node must still have each value, or a tombstone
    /// for it. Otherwise a repair has lost a write.
    pub(super) fn check_repairs(&mut self, i: usize, before: &[(String, Dot)]) {
        // A drop of the bucket removes the values too.
        if before.is_empty() || self.drops() > 0 {
            return;
        }
        let Some(node) = &self.hosts[i].node else {
            return;
        };
        for (key, dot) in before {
            let stored = node
                .inspect()
                .stored(BUCKET, key)
                .map(|bytes| Record::decode(&bytes));
            let is_known =
                |record: &Record| record.find(*dot).is_some() || record.tombstones().contains(*dot);
            if !matches!(&stored, Some(Ok(record)) if is_known(record)) {
                self.violations.push(format!(
                    "key {key}: node {i} stored {dot}, but a repair has lost it"
                ));
            }
        }
    }

    /// Removes the explanation from an answer and checks it. There must be an explanation exactly
    /// if the client asked for one and the request was accepted. It must match the request. Returns
    /// `None` if the answer cannot be decoded.
    pub(super) fn open_explanation(
        &mut self,
        client: usize,
        id: u64,
        answer: Answer,
    ) -> Option<Answer> {
        let busy = self.clients[client].busy.as_ref().filter(|op| op.id == id);
        let (asked, key) = (self.clients[client].explains, busy.map(|op| op.key.clone()));
        let Answer::Explained(explained) = answer else {
            let is_accepted = matches!(answer, Answer::Keys(_) | Answer::InSession(_));
            if key.is_some() && asked && is_accepted {
                self.violations.push(format!(
                    "operation {id} asked for an explanation and got none"
                ));
            }
            return Some(answer);
        };
        let (answer, explanation) = match explained.open() {
            Ok(opened) => opened,
            Err(why) => {
                self.violations.push(format!("operation {id}: {why}"));
                return None;
            }
        };
        if let Some(key) = key {
            let replicas: Vec<String> = self
                .replicas_of(&key)
                .into_iter()
                .map(|replica| format!("node-{replica}"))
                .collect();
            // Fallbacks are listed after all primaries.
            let primaries = explanation.replicas.iter();
            let primaries = primaries.take_while(|r| r.fallback_for.is_none());
            let named: Vec<&String> = primaries.map(|r| &r.node).collect();
            let others = &explanation.replicas[named.len()..];
            let is_fallback = |r: &ExplainedReplica| {
                let stands_for = |p: &String| replicas.contains(p);
                !replicas.contains(&r.node) && r.fallback_for.as_ref().is_some_and(stands_for)
            };
            let is_in_order = |r: &ExplainedReplica| r.steps.is_sorted_by_key(|s| s.at_us);
            // While the layout changes, the replicas of both layouts are listed, in an order that
            // the simulator does not know.
            let layout_changes = self.profile.changes;
            // An alteration may replace all replicas while the answer is on its way.
            let some_stay = layout_changes && !self.profile.alters_regions();
            if !asked
                || (some_stay && replicas.iter().all(|r| !named.contains(&r)))
                || !layout_changes
                    && (named != replicas.iter().collect::<Vec<_>>()
                        || !others.iter().all(is_fallback))
                || !explanation.replicas.iter().all(is_in_order)
            {
                self.violations.push(format!(
                    "operation {id} got an explanation that does not match it: {explanation:?}"
                ));
            }
        }
        Some(answer)
    }

    /// Separates an answer from its session state. There must be session state exactly if the
    /// operation is part of a session and succeeded. Returns `None` if the answer cannot be
    /// decoded.
    pub(super) fn open_session(
        &mut self,
        client: usize,
        id: u64,
        answer: Answer,
    ) -> Option<(Answer, Option<Bytes>)> {
        let busy = self.clients[client].busy.as_ref().filter(|op| op.id == id);
        let (answer, state) = match answer {
            Answer::InSession(told) => match told.open() {
                Ok((answer, state)) => (answer, Some(state)),
                Err(why) => {
                    self.violations.push(format!("operation {id}: {why}"));
                    return None;
                }
            },
            answer => (answer, None),
        };
        let is_expected =
            |session| session && !matches!(answer, Answer::Refused(_) | Answer::QuorumTimeout(_));
        if busy.is_some_and(|op| is_expected(op.session.is_some()) != state.is_some()) {
            self.violations.push(format!(
                "operation {id}: session state is missing or unexpected: {state:?}"
            ));
        }
        Some((answer, state))
    }

    /// Checks an acknowledged write at the moment of the answer. It must be on the disks of as many
    /// replicas as its client asked for, on as many machines. Each of these replicas must have the
    /// written value, or a tombstone for it, and tombstones for the values that the client had
    /// seen. Clients alone would rarely notice that a copy was counted too early. The copy usually
    /// reaches the disk a moment later, and the power would have to fail in between.
    ///
    /// Of a batch, each write is checked by itself. A fallback may have handed over some of its
    /// hints already.
    pub(super) fn check_copies(&mut self, client: usize, id: u64, answer: &Answer) {
        let client = &self.clients[client];
        let Some(op) = client.busy.as_ref().filter(|op| op.id == id) else {
            return;
        };
        let Answer::Keys(answers) = answer else {
            return;
        };
        let operations: Vec<Operation> = [op].into_iter().chain(&client.batch).cloned().collect();
        for (op, answer) in operations.iter().zip(answers) {
            if let Some(holders) = self.holders_of(op, answer) {
                self.check_holders(op, &holders);
            }
        }
    }

    /// The nodes that have an acknowledged write on disk, as a primary or as a hint. `None` if the
    /// disks do not show it.
    fn holders_of(&mut self, op: &Operation, answer: &KeyAnswer) -> Option<Vec<usize>> {
        let id = op.id;
        // The context of the written values. `None` if only removals are checked.
        let written = match (&op.kind, answer) {
            (Kind::Put, KeyAnswer::Written { context }) => {
                let secret = ContextKey::new(&SECRET);
                let open = |generation| {
                    let bucket = BucketId::new(BUCKET, generation).0;
                    let body = secret.open(bucket, op.key.as_bytes(), context).ok()?;
                    // The encoding begins with the format, and then has the dots.
                    Reader::new(body.get(1..)?).dots().ok()
                };
                // The context belongs to some generation of the bucket.
                let latest = self.generation();
                let opened = self
                    .possible_generations(BUCKET)
                    .find_map(|generation| Some((generation, open(generation)?)));
                match opened {
                    // Nodes may have deleted the data of a dropped generation. Or the nodes that
                    // know of a later generation may be down.
                    Some((generation, _)) if generation != latest => return None,
                    Some((_, written)) => Some(written),
                    None => {
                        self.violations.push(format!(
                            "put {id} was answered with a context that does not open"
                        ));
                        return None;
                    }
                }
            }
            // The context in this answer also covers other values of the key, which may have fewer
            // copies. So only the removals are checked.
            (Kind::Put | Kind::Delete, _) => None,
            _ => return None,
        };
        // Under `durability = "os"`, a copy need not be on disk. If a record was corrupted or lost,
        // it differs from what was written.
        let is_lost = |loss: &Loss| loss.key.as_ref().is_none_or(|key| *key == op.key);
        // If the clock of a vnode was corrupted, the disk does not show which values were removed.
        if self.faults.os_durability
            || !self.lost_disks.is_empty()
            || self.losses.iter().any(is_lost)
        {
            return None;
        }
        // If the value may have expired by now, it need not be on disk.
        let may_have_expired = |(absent, _)| absent <= self.now || !self.clocks_jumped.is_empty();
        if op.ends.is_some_and(may_have_expired) {
            return None;
        }
        let key = op.key.clone();
        let mut seen = op.seen.clone().unwrap_or_default();
        // If the write read first, it must have found these puts. So their values are removed now,
        // by this write or by an earlier one.
        if op.reads_first() {
            let puts = self.history.iter().filter(|put| {
                let must_be_found = put.is_met_by(op, op.end, self.n());
                put.kind == Kind::Put
                    && put.key == op.key
                    && put.acknowledged()
                    && put.end < op.start
                    && must_be_found
            });
            seen.extend(puts.map(|put| put.id));
        }
        // If a value was seen in one generation of the bucket, it need not be removed from the
        // next.
        if self.drops() > 0 {
            seen.clear();
        }
        // The dots that must be removed, and whether each value may have expired by now.
        let mut removed: Vec<(Dot, bool)> = Vec::new();
        for (dot, (at, payload, expires)) in &self.dots {
            let was_seen = value_ids([payload])
                .iter()
                .any(|value| seen.contains(value));
            if was_seen && at == key.as_bytes() {
                removed.push((*dot, expires.is_some_and(|e| self.may_have_expired(e))));
            }
        }
        let replicas = self.replicas_of(&key);
        let generation = self.generation();
        let nodes = 0..self.hosts.len();
        let on_disks: Vec<_> = nodes
            .map(|node| {
                (self.hosts[node].epoch > 0).then(|| self.on_disk(node, generation, &key))?
            })
            .collect();
        // The context also has the counters before each written value that belong to other keys.
        // The last one is a written value, and so is each one that was sent.
        let written = written.map(|written: DotSet| {
            let last = written.iter().filter_map(|(actor, counters)| {
                let counter = counters.max()?;
                Some(Dot { actor, counter })
            });
            let is_written = |dot: &Dot, at: &Bytes| at == key.as_bytes() && written.contains(*dot);
            let sent = self.dots.iter();
            let sent = sent.filter(|(dot, (at, ..))| is_written(dot, at));
            last.chain(sent.map(|(dot, _)| *dot)).collect::<Vec<Dot>>()
        });
        let is_live = |record: &Record, dot: Dot| record.live().iter().any(|s| s.range.dot == dot);
        // If the clock contains a dot, but its value is not there, the value was removed and its
        // tombstone was garbage-collected.
        let is_removed = |(record, seen): &(Record, DotSet), dot: Dot| {
            record.tombstones().contains(dot) || (seen.contains(dot) && !is_live(record, dot))
        };
        // A hint on a fallback need not contain a removal that all primaries know of. Replicas that
        // a later layout has added may not know of a removal whose tombstone was garbage-collected
        // before. It is enough if they do not have the value.
        let partition = self.settled_layout.partition_of(BUCKET, key.as_bytes());
        let first = self.layouts().into_iter().next();
        let first_replicas = first
            .as_ref()
            .map_or_else(Vec::new, |first| self.replicas_in(first, partition));
        let is_removed_from_all = |dot: Dot| {
            replicas.iter().all(|replica| {
                let has_not = |on: &(Record, DotSet)| {
                    !first_replicas.contains(replica) && !is_live(&on.0, dot)
                };
                on_disks[*replica]
                    .as_ref()
                    .is_some_and(|on| is_removed(on, dot) || has_not(on))
            })
        };
        let holds = |on: &(Record, DotSet)| {
            let is_removed = |dot: Dot| is_removed(on, dot) || is_removed_from_all(dot);
            // If a value has expired, the write need not have removed it, because no node shows it
            // any more.
            let is_gone = |(dot, expired): &(Dot, bool)| *expired || is_removed(*dot);
            let has = |dot: &Dot| is_live(&on.0, *dot) || is_removed(*dot);
            written.iter().flatten().all(has) && removed.iter().all(is_gone)
        };
        let has = |node: &usize| on_disks[*node].as_ref().is_some_and(holds);
        Some((0..self.hosts.len()).filter(has).collect())
    }

    /// Checks that so many nodes have an acknowledged write on disk as its client asked for. Hints
    /// on fallbacks also count as copies.
    fn check_holders(&mut self, op: &Operation, holders: &[usize]) {
        let (key, id) = (&op.key, op.id);
        let (w, pw) = (self.copies_for(op.quorum.0), self.copies_for(op.strict.0));
        let replicas = self.replicas_of(key);
        let first = self.layouts().into_iter().next();
        let members = first.iter().flat_map(|first| first.nodes());
        let members: BTreeSet<NodeId> = members.map(|node| node.id).collect();
        let primaries = holders
            .iter()
            .filter(|node| replicas.contains(node))
            .count();
        // Copies on the same machine count as one, because one failure could destroy them. But no
        // layout names the machine of a node that is about to join. Such a node stores a hint if it
        // reaches no primary.
        let is_member = |node: &&usize| members.contains(&NodeId(**node as u64));
        let (members, others): (Vec<_>, Vec<_>) = holders.iter().partition(is_member);
        let copies = self.machines_of(members) + others.len();
        if copies < w || primaries < pw {
            self.violations.push(format!(
                "key {key}: operation {id} (w={w}, of them {pw} primaries) was acknowledged with \
                 {copies} copies on disk, {primaries} of them on primaries"
            ));
        }
    }

    /// The generations to which a context of a bucket may belong, the likely ones first.
    pub(super) fn possible_generations(&self, bucket: &str) -> impl Iterator<Item = u32> {
        let nodes = self.hosts.iter().filter_map(|host| host.node.as_ref());
        nodes
            .map(move |node| node.generation_of(bucket))
            .chain(0..1 << 20)
    }

    /// The latest generation of the bucket that any node knows of.
    fn generation(&self) -> u32 {
        let nodes = self.hosts.iter().filter_map(|host| host.node.as_ref());
        let entries = nodes.flat_map(|node| node.inspect().buckets());
        let entries = entries.filter(|entry| entry.name == BUCKET);
        entries.map(|entry| entry.generation).max().unwrap_or(0)
    }

    /// What would be left of a key on a node's disk if the power failed now: its record, including
    /// hints, and the dots that the clock of its vnode contains.
    pub(super) fn on_disk(&self, i: usize, generation: u32, key: &str) -> Option<(Record, DotSet)> {
        let node = self.peek(i, &self.hosts[i].disk);
        let mut all = Record::new();
        let stored = node.inspect().stored_in(BUCKET, generation, key);
        for bytes in stored
            .into_iter()
            .chain(node.inspect().hinted_in(BUCKET, generation, key))
        {
            all.merge(&Record::decode(&bytes).ok()?);
        }
        let seen = node.inspect().seen_of(BUCKET, generation, key).ok()?;
        Some((all, seen))
    }
}

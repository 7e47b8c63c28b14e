//! `SUBSCRIBE`, `UNSUBSCRIBE`, and their forms for patterns.
//!
//! Confirmations go through the same queue as messages. So a client gets messages of a channel only
//! between its two confirmations. The channels of the keyspace get their messages from watches.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use quorate_crdt::redis::from_text;
use quorate_news::{Event, Target, Watch};
use quorate_protocol::Refusal;
use quorate_redis::{Budget, DATABASES, Error, Pattern, Reply};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::budget::Pace;
use super::channels::{CLIENT_STEPS, FIRST_PATTERN, Key, PATIENCE, channel_of};
use super::databases::bucket_of;
use super::errors::error_of_refusal;
use super::store::{Caller, name_of};
use super::subscriber::{Paid, Subscriber, Subscription};
use crate::shared::news::WatchBudget;

/// The maximum number of subscriptions of a connection. The port removes them all under one lock.
const NAMES_MAX: usize = 1 << 16;
/// The memory for a subscription, and for each byte of a pattern.
const NAME_BYTES: usize = 512;
const PATTERN_FACTOR: usize = 80;

/// The subscriptions of a connection. Dropping it ends them.
pub(super) struct Subscriptions {
    pub(super) subscriber: Arc<Subscriber>,
    id: i64,
    /// Its keys in the table of the port.
    keys: BTreeSet<Key>,
}

/// How the channels for the keys of a database begin.
fn keyspace_of(database: u16) -> Vec<u8> {
    format!("__keyspace@{database}__:").into_bytes()
}

/// The databases whose keyspace a channel or a pattern names, and the keys to watch there.
fn keys_of(name: &[u8], is_pattern: bool) -> Result<Option<(Vec<u16>, Target)>, Error> {
    if name.starts_with(b"__keyevent") {
        let why = "Quorate has no channels for events: subscribe to __keyspace@0__:KEY";
        return Err(Error::Unsupported(why.into()));
    } else if !name.starts_with(b"__key") {
        return Ok(None);
    }
    let end = name.windows(3).position(|three| three == b"__:");
    let (head, key) = name.split_at(end.map_or(name.len(), |at| at + 3));
    let mut budget = Budget::new(0);
    let pattern = Pattern::new(head, &mut budget)?;
    let databases = (0..DATABASES).filter(|database| match is_pattern {
        true => pattern.matches(&keyspace_of(*database), &mut budget) == Ok(true),
        false => head == keyspace_of(*database),
    });
    let special = key.iter().position(|byte| b"*?[\\".contains(byte));
    let target = match special.or(end.is_none().then_some(0)) {
        Some(at) if is_pattern => {
            let text = key[..at].utf8_chunks().next();
            Target::Prefix(text.map_or("", |text| text.valid()).to_owned())
        }
        _ => Target::Key(name_of(key)?),
    };
    Ok(Some((databases.collect(), target)))
}

/// Turns the changes of a watch into messages for a subscription.
async fn report(subscriber: Arc<Subscriber>, key: Key, database: u16, mut watch: Watch) {
    let mut pace = Pace::default();
    loop {
        let (changed, event) = match watch.next().await {
            Ok(Event::Key(changed, value)) => (changed, value.map_or("del", |_| "set")),
            Ok(Event::Ready) => continue,
            Err(error) => return subscriber.close(Error::TooLarge, &error.to_string()),
        };
        let channel = Bytes::from([keyspace_of(database), from_text(&changed).into()].concat());
        let mut budget = Budget::of_steps(CLIENT_STEPS);
        if let Some(subscription) = subscriber.port.channels.table().all.get(&key)
            && subscription.wants(database, &channel, &mut budget)
        {
            subscription.send(&channel, &event.into(), &mut Paid::new());
        }
        pace.spend(NAME_BYTES + CLIENT_STEPS - budget.steps()).await;
    }
}

impl Subscriptions {
    pub(super) fn new(subscriber: Subscriber, id: i64) -> Subscriptions {
        Subscriptions {
            subscriber: Arc::new(subscriber),
            id,
            keys: BTreeSet::new(),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    fn confirm(&self, command: &'static str, name: Reply) {
        let words = vec![Reply::bulk(command), name, Reply::count(self.keys.len())];
        self.subscriber.push(words, 0);
    }

    /// `SUBSCRIBE` or `PSUBSCRIBE`. After an error, the connection has none of the new names.
    pub(super) async fn add(
        &mut self,
        caller: &Caller,
        command: &'static str,
        names: &[Bytes],
    ) -> Result<(), Error> {
        if self.keys.len() + names.len() > NAMES_MAX {
            let why = format!("a connection can have at most {NAMES_MAX} subscriptions");
            return Err(Error::TooLarge(why.into()));
        }
        self.subscriber.authorize(caller);
        if !(0..DATABASES).any(|database| self.subscriber.reads(database)) {
            caller.check_reads()?;
        }
        let is_pattern = command == "psubscribe";
        let (mut prepared, mut pace) = (Vec::new(), Pace::default());
        for name in names {
            prepared.push(self.prepare(caller, name, is_pattern).await?);
            pace.spend(NAME_BYTES + name.len() * PATTERN_FACTOR).await;
        }
        caller.port.feed().await?;
        for (mut subscription, watches) in prepared {
            pace.spend(NAME_BYTES).await;
            let name = subscription.name.clone();
            let key = (is_pattern, name.clone(), self.id);
            // No message can come before the confirmation, because senders need this lock.
            let mut table = caller.port.channels.table();
            if self.keys.insert(key.clone()) {
                for (database, watch) in watches {
                    let report = report(self.subscriber.clone(), key.clone(), database, watch);
                    subscription.reporters.spawn(report);
                }
                table.all.insert(key, subscription);
            }
            self.confirm(command, Reply::Bulk(name));
        }
        Ok(())
    }

    /// A new subscription, and its watches. The watches have skipped the present values.
    async fn prepare(
        &self,
        caller: &Caller,
        name: &[u8],
        is_pattern: bool,
    ) -> Result<(Subscription, Vec<(u16, Watch)>), Error> {
        let (subscriber, name) = (Arc::clone(&self.subscriber), channel_of(name)?);
        let (mut memory, mut watches) = (subscriber.share(), Vec::new());
        if !memory.grow(NAME_BYTES + name.len() * if is_pattern { PATTERN_FACTOR } else { 1 }) {
            let why = "the subscriptions of this client need too much memory";
            return Err(Error::NoRoom(why.into()));
        }
        if let Some((databases, target)) = keys_of(&name, is_pattern)? {
            for database in databases.iter().filter(|n| subscriber.reads(**n)) {
                let (all, bucket) = (&caller.port.channels.watches, bucket_of(*database));
                let mut watch = all.watch(&bucket, target.clone(), || WatchBudget {
                    memory: subscriber.share(),
                    quotas: Arc::clone(&caller.port.quotas),
                    credential: caller.credential.clone(),
                });
                let late = |_| Error::Loading("the keys could not be read in time".into());
                let ended = |error| error_of_refusal(&Refusal::from(error), false);
                let mut next = async || timeout(PATIENCE, watch.next()).await;
                while next().await.map_err(late)?.map_err(ended)? != Event::Ready {}
                watches.push((*database, watch));
            }
            if watches.is_empty() && !databases.is_empty() {
                let why = "the token may not read the database of this keyspace";
                return Err(Error::NoPermission(why.into()));
            }
        }
        let pattern = is_pattern.then(|| Pattern::new(&name, &mut Budget::new(0)));
        let subscription = Subscription {
            subscriber,
            name,
            pattern: pattern.transpose()?,
            reporters: JoinSet::new(),
            _memory: memory,
        };
        Ok((subscription, watches))
    }

    /// `UNSUBSCRIBE` or `PUNSUBSCRIBE`. Without names, it ends all subscriptions of its kind.
    pub(super) async fn remove(&mut self, command: &'static str, names: &[Bytes]) {
        let (is_pattern, mut pace) = (command == "punsubscribe", Pace::default());
        let mut names = names.to_vec();
        if names.is_empty() {
            let all = match is_pattern {
                true => self.keys.range(FIRST_PATTERN..),
                false => self.keys.range(..FIRST_PATTERN),
            };
            names.extend(all.map(|(_, name, _)| name.clone()));
        }
        if names.is_empty() {
            self.confirm(command, Reply::Nil);
        }
        for name in names {
            let key = (is_pattern, name, self.id);
            self.keys.remove(&key);
            self.subscriber.port.channels.table().all.remove(&key);
            self.confirm(command, Reply::Bulk(key.1));
            pace.spend(NAME_BYTES).await;
        }
    }
}

impl Drop for Subscriptions {
    fn drop(&mut self) {
        let mut table = self.subscriber.port.channels.table();
        self.keys.iter().for_each(|key| drop(table.all.remove(key)));
    }
}

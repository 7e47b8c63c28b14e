//! The working copy of a value, with dirty tracking. Commands run on a [`ValueBuffer`] as in
//! Redis, and only its changes are stored.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use crate::{Arguments, Budget, Decimal, Error, KeyCommand, RedisValue, Reply, Score};

/// An in-memory value on which commands run sequentially.
#[derive(Clone, Debug)]
pub struct ValueBuffer {
    pub(crate) value: Option<RedisValue>,
    /// When the value expires, in milliseconds since the Unix epoch.
    pub(crate) expires_ms: Option<u64>,
    pub(crate) now_ms: u64,
    /// The size of the value in bytes.
    pub(crate) bytes: usize,
    pub(crate) limits: ValueLimits,
    pub(crate) changes: ChangeSet,
    /// Whether to keep the value temporarily even if its new expiry time has passed.
    defers_expiry: bool,
    /// Whether a collection may exceed its limits until [`ValueBuffer::check_deferred_limits`].
    defers_limits: bool,
    /// The value's item count and size in bytes when it was loaded or replaced.
    initial_size: (usize, usize),
    has_added: bool,
    /// The stored size of the value's counter totals (one per number and actor), in bytes.
    totals_bytes: usize,
    totals_bytes_max: usize,
}

/// The size limits and default TTL of a value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ValueLimits {
    /// The maximum number of fields or elements.
    pub items_max: usize,
    /// The maximum size in bytes.
    pub bytes_max: usize,
    /// The default TTL of new values, in milliseconds.
    pub ttl_ms: Option<u64>,
}

/// The changes made by commands.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct ChangeSet {
    /// Whether the whole value was replaced or deleted, even if the key did not exist. The other
    /// fields then refer to the new value.
    pub is_renewed: bool,
    /// Whether a new value was created, because the key did not exist or had been emptied.
    pub has_begun: bool,
    /// The increment applied to a numeric string.
    pub added: Option<Decimal>,
    /// The changes of each field of a hash, or each member of a sorted set.
    pub fields: BTreeMap<Bytes, FieldChange>,
    /// Elements that were added (`true`) or removed.
    pub elements: BTreeMap<Bytes, bool>,
    /// If a list was modified, the original index of each element, or `None` for a new element.
    pub origins: Option<VecDeque<Option<usize>>>,
    /// Whether the expiry time has changed.
    pub has_new_end: bool,
}

/// The change to a hash field or sorted set member.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FieldChange {
    /// A new value or score was assigned.
    Assigned,
    /// The hash field was incremented by this amount.
    Added(Decimal),
    /// The member's score was incremented by this amount.
    AddedToScore(Score),
    /// The field or member was removed.
    Removed,
}

impl ChangeSet {
    /// Records a change to a field or member, combining it with any earlier one.
    pub(crate) fn record_field_change(&mut self, name: &Bytes, change: FieldChange) {
        use FieldChange::{Added, AddedToScore, Assigned};
        let combined = match (self.fields.get(name), change) {
            (Some(Added(sum)), Added(by)) => Added(sum.plus(by)),
            (Some(AddedToScore(sum)), AddedToScore(by)) => AddedToScore(sum.plus(by)),
            // Incrementing a field that this request assigned or removed amounts to an assignment.
            (Some(_), Added(_) | AddedToScore(_)) => Assigned,
            _ => change,
        };
        self.fields.insert(name.clone(), combined);
    }
}

impl ValueBuffer {
    /// Creates a buffer without limits. `expires_ms` is the value's expiry time and `now_ms` the
    /// wall-clock time, both in milliseconds since the Unix epoch.
    #[must_use]
    pub fn new(value: Option<RedisValue>, expires_ms: Option<u64>, now_ms: u64) -> ValueBuffer {
        let bytes = value.as_ref().map_or(0, RedisValue::bytes);
        ValueBuffer::with_size(value, bytes, expires_ms, now_ms)
    }

    /// Like [`ValueBuffer::new`], in constant time. `bytes` must be [`RedisValue::bytes`].
    #[must_use]
    pub fn with_size(
        value: Option<RedisValue>,
        bytes: usize,
        expires_ms: Option<u64>,
        now_ms: u64,
    ) -> ValueBuffer {
        let items = value.as_ref().map_or(0, RedisValue::items);
        ValueBuffer {
            expires_ms: if value.is_some() { expires_ms } else { None },
            bytes,
            value,
            now_ms,
            limits: ValueLimits {
                items_max: usize::MAX,
                bytes_max: usize::MAX,
                ttl_ms: None,
            },
            changes: ChangeSet::default(),
            defers_expiry: false,
            defers_limits: false,
            initial_size: (items, bytes),
            has_added: false,
            totals_bytes: 0,
            totals_bytes_max: usize::MAX,
        }
    }

    /// Sets the limits of the value.
    #[must_use]
    pub fn with_limits(self, limits: ValueLimits) -> ValueBuffer {
        ValueBuffer { limits, ..self }
    }

    /// Sets the stored size of the value's per-actor counter totals, and the limit above which
    /// increments are rejected. One request may still add totals beyond the limit.
    #[must_use]
    pub fn with_totals(self, totals_bytes: usize, totals_bytes_max: usize) -> ValueBuffer {
        ValueBuffer {
            totals_bytes,
            totals_bytes_max,
            ..self
        }
    }

    /// Lets collections exceed their limits until [`ValueBuffer::check_deferred_limits`], so that
    /// a script can push to a full list and then trim it. The size of the request bounds the
    /// excess.
    pub fn defer_limits(&mut self) {
        self.defers_limits = true;
    }

    /// Checks the size of the value at the end of a script or transaction.
    ///
    /// # Errors
    /// If the value has grown beyond a limit. The buffer must then be discarded.
    pub fn check_deferred_limits(&self) -> Result<(), Error> {
        let (_, bytes) = self.initial_size;
        if let Some(RedisValue::List(_)) = self.value {
            check_limit("bytes", self.bytes, RedisValue::LIST_BYTES_MAX, bytes)?;
        }
        self.check_size(self.items(), self.bytes)
    }

    /// Whether a command has created the value or an item, even if a later one has removed it.
    #[must_use]
    pub fn has_added(&self) -> bool {
        self.has_added
    }

    /// Returns the current value, or `None` if the key does not exist.
    #[must_use]
    pub fn value(&self) -> Option<&RedisValue> {
        self.value.as_ref()
    }

    /// Consumes the buffer, and returns the current value.
    #[must_use]
    pub fn into_value(self) -> Option<RedisValue> {
        self.value
    }

    /// Returns the size of the current value, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the value's expiry time, in milliseconds since the Unix epoch.
    #[must_use]
    pub fn expires_ms(&self) -> Option<u64> {
        self.expires_ms
    }

    /// The changes accumulated so far.
    #[must_use]
    pub fn changes(&self) -> &ChangeSet {
        &self.changes
    }

    /// Runs a command and returns its reply. A failed command leaves the value unchanged.
    pub fn run(&mut self, command: &KeyCommand, budget: &mut Budget) -> Reply {
        let arguments =
            Arguments::new(command.command().name, command.arguments()).with_seed(command.seed());
        let items_before = self.items();
        let spent = budget.spend_steps(Budget::STEPS_PER_ITEM);
        let reply = spent.and_then(|()| command.function()(self, arguments, budget));
        self.has_added |= self.items() > items_before;
        reply.into()
    }

    /// Runs all commands of a transaction. As in Redis, an ordinary error is returned as a reply,
    /// and does not abort the transaction.
    ///
    /// # Errors
    /// If the commands exceed [a limit](Error::is_limit). The buffer must then be discarded.
    pub fn run_all<'a>(
        &mut self,
        commands: impl IntoIterator<Item = &'a KeyCommand>,
        budget: &mut Budget,
    ) -> Result<Vec<Reply>, Error> {
        self.defer_limits();
        let replies = commands
            .into_iter()
            .map(|command| self.run(command, budget).within_limits())
            .collect::<Result<_, _>>()?;
        self.check_deferred_limits().map(|()| replies)
    }

    /// Runs commands in order until the budget is exhausted. The caller must send the remaining
    /// commands in another request. The first command always gets a reply.
    pub fn run_within_budget<'a>(
        &mut self,
        commands: impl IntoIterator<Item = &'a KeyCommand>,
        budget: &mut Budget,
    ) -> Vec<Reply> {
        let mut replies = Vec::new();
        for command in commands {
            let reply = self.run(command, budget);
            let is_over_budget = reply.error() == Some(&Error::OverBudget);
            if !is_over_budget || replies.is_empty() {
                replies.push(reply);
            }
            if is_over_budget {
                break;
            }
        }
        replies
    }

    /// Runs a command whose reply is dropped before the next command runs, so the reply's bytes are
    /// refunded to the budget.
    pub fn run_with_short_lived_reply(
        &mut self,
        command: &KeyCommand,
        budget: &mut Budget,
    ) -> Reply {
        let bytes = budget.bytes();
        let reply = self.run(command, budget);
        budget.set_bytes(bytes);
        reply
    }

    /// Replays commands that a script has just run on the same value, using
    /// [`ValueBuffer::run_with_short_lived_reply`]. Time is frozen within a script, so an expiry
    /// time that has passed since then takes effect only after the last command.
    ///
    /// # Errors
    /// The first error of any command. The buffer must then be discarded.
    pub fn repeat<'a>(
        &mut self,
        commands: impl IntoIterator<Item = &'a KeyCommand>,
        budget: &mut Budget,
    ) -> Result<(), Error> {
        self.defer_limits();
        self.defers_expiry = true;
        for command in commands {
            if let Reply::Error(error) = self.run_with_short_lived_reply(command, budget) {
                return Err(error);
            }
        }
        self.defers_expiry = false;
        if self.has_passed(self.expires_ms) {
            self.delete();
        }
        self.check_deferred_limits()
    }

    fn has_passed(&self, expires_ms: Option<u64>) -> bool {
        !self.defers_expiry && expires_ms.is_some_and(|end| end <= self.now_ms)
    }

    /// Returns the expiry time that the default TTL gives a new value.
    pub(crate) fn default_expiry_ms(&self) -> Option<u64> {
        let ttl_ms = self.limits.ttl_ms;
        ttl_ms.map(|ttl_ms| self.now_ms.saturating_add(ttl_ms))
    }

    /// The expiry time that the value keeps if a command replaces only its content.
    pub(crate) fn retained_expiry_ms(&self) -> Option<u64> {
        match self.value {
            Some(_) => self.expires_ms,
            None => self.default_expiry_ms(),
        }
    }

    /// Replaces the whole value.
    pub(crate) fn replace_value(&mut self, value: RedisValue, expires_ms: Option<u64>) {
        self.delete();
        if !self.has_passed(expires_ms) {
            self.bytes = value.bytes();
            self.expires_ms = expires_ms;
            self.initial_size = (value.items(), self.bytes);
            self.value = Some(value);
        }
    }

    /// Returns the value, inserting `empty` if the key does not exist. Unlike a replacement, such a
    /// new value does not hide values that other regions create concurrently.
    pub(crate) fn get_or_insert(&mut self, empty: RedisValue) -> &mut RedisValue {
        if self.value.is_none() {
            self.changes.has_begun = true;
            self.initial_size = (0, 0);
            self.expires_ms = self.default_expiry_ms();
        }
        self.value.get_or_insert(empty)
    }

    pub(crate) fn delete(&mut self) {
        self.value = None;
        self.bytes = 0;
        self.expires_ms = None;
        self.changes = ChangeSet {
            is_renewed: true,
            ..ChangeSet::default()
        };
    }

    /// Removes an empty collection, because Redis treats it as a missing key.
    pub(crate) fn drop_if_empty(&mut self) {
        if self.items() == 0 {
            self.value = None;
            self.expires_ms = None;
        }
    }

    /// Changes the expiry time. If it has passed, the value is deleted.
    pub(crate) fn set_expiry(&mut self, expires_ms: Option<u64>) {
        if self.has_passed(expires_ms) {
            return self.delete();
        }
        self.changes.has_new_end |= expires_ms.or(self.expires_ms).is_some();
        self.expires_ms = expires_ms;
    }

    /// The number of fields or elements.
    pub(crate) fn items(&self) -> usize {
        self.value.as_ref().map_or(0, RedisValue::items)
    }

    /// Charges the budget for a linear search over all fields or elements.
    pub(crate) fn charge_linear_scan(&self, budget: &mut Budget) -> Result<(), Error> {
        let visits = self.items() * Budget::STEPS_PER_VISIT;
        budget.spend_steps(visits + self.bytes / Budget::BYTES_PER_STEP)
    }

    /// Checks that the value has room for the counter total that an increment stores. A replaced
    /// value is stored without totals.
    pub(crate) fn check_totals(&self) -> Result<(), Error> {
        if self.totals_bytes <= self.totals_bytes_max || self.changes.is_renewed {
            return Ok(());
        }
        let message = format!(
            "counter metadata too large: {} bytes of per-replica totals (limit {}); \
             overwrite or remove incremented values",
            self.totals_bytes, self.totals_bytes_max
        );
        Err(Error::TooLarge(message.into()))
    }

    /// Checks the new size of a collection, unless its limits are deferred.
    pub(crate) fn check_growth(&self, items: usize, bytes: usize) -> Result<(), Error> {
        if self.defers_limits {
            Ok(())
        } else {
            self.check_size(items, bytes)
        }
    }

    /// Like [`ValueBuffer::check_growth`], with the lower limit of a list.
    pub(crate) fn check_list_growth(&self, items: usize, bytes: usize) -> Result<(), Error> {
        if !self.defers_limits {
            check_limit("bytes", bytes, RedisValue::LIST_BYTES_MAX, self.bytes)?;
        }
        self.check_growth(items, bytes)
    }

    /// Checks the new size of the value. A value that concurrent writes in several regions have
    /// made oversized may still be modified, as long as it does not grow.
    pub(crate) fn check_size(&self, items: usize, bytes: usize) -> Result<(), Error> {
        let (items_before, bytes_before) = if self.defers_limits {
            self.initial_size
        } else {
            (self.items(), self.bytes)
        };
        check_limit("items", items, self.limits.items_max, items_before)?;
        check_limit("bytes", bytes, self.limits.bytes_max, bytes_before)
    }
}

/// Rejects a new size that exceeds both the limit and the `current` size.
pub(crate) fn check_limit(unit: &str, new: usize, max: usize, current: usize) -> Result<(), Error> {
    if new <= max.max(current) {
        return Ok(());
    }
    let message =
        format!("value too large: {new} {unit} (limit {max}); split it across multiple keys");
    Err(Error::TooLarge(message.into()))
}

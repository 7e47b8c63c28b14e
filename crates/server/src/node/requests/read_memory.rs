//! The response memory limit. Values stay in memory until their clients have received them, so a
//! read is rejected before its value is loaded. The sans-I/O node repeats this check if the read
//! waits for a prefetch.

use std::collections::BTreeMap;

use quorate_protocol::{Flow, Rejection};

/// A flow (one client's requests in admission control) counts as light while its pending reads hold
/// fewer bytes than this.
const LIGHT_BYTES_MAX: usize = 4 << 20;

/// The minimum charge for a read that uses the memory reserve for light flows, because its value
/// may not have been loaded from disk yet.
const RESERVE_READ_BYTES_MIN: usize = 256 << 10;

/// The flow of an admitted read.
#[derive(Clone, Copy)]
pub(crate) struct Reader {
    pub(super) flow: Flow,
    pub(super) uses_reserve: bool,
}

impl Reader {
    pub(super) fn bytes_min(self) -> usize {
        usize::from(self.uses_reserve) * RESERVE_READ_BYTES_MIN
    }
}

/// The memory held by pending reads, per flow. Light flows may exceed the limit, up to the sans-I/O
/// node's own limit.
pub(super) struct ReadMemory {
    bytes_max: usize,
    bytes: BTreeMap<Flow, usize>,
    /// The flow most recently rejected.
    rejected: Option<Flow>,
}

impl ReadMemory {
    pub(super) fn new(bytes_max: usize) -> Self {
        ReadMemory {
            bytes_max,
            bytes: BTreeMap::new(),
            rejected: None,
        }
    }

    /// Decides on a read, while all reads together hold `used_bytes`.
    pub(super) fn admit(&mut self, flow: Flow, used_bytes: usize) -> Result<Reader, Rejection> {
        // Light flows switch to the reserve early, because the memory may fill up during a
        // prefetch.
        let uses_reserve = used_bytes >= self.bytes_max / 2
            && self.bytes.get(&flow).is_none_or(|b| *b < LIGHT_BYTES_MAX);
        if !uses_reserve && used_bytes >= self.bytes_max {
            self.rejected = Some(flow);
            return Err(Rejection::Overloaded);
        }
        Ok(Reader { flow, uses_reserve })
    }

    pub(super) fn add(&mut self, flow: Flow, bytes: usize) {
        *self.bytes.entry(flow).or_default() += bytes;
    }

    pub(super) fn release(&mut self, flow: Flow, bytes: usize) {
        if let Some(held) = self.bytes.remove(&flow).filter(|held| *held > bytes) {
            self.bytes.insert(flow, held - bytes);
        }
    }

    pub(super) fn take_rejected(&mut self) -> Option<Flow> {
        self.rejected.take()
    }
}

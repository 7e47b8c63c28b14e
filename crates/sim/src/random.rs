//! Independent random streams, so that adding a workload or a fault does not change the runs that
//! do not use it.

use std::cell::RefCell;
use std::rc::Rc;

use rand::{RngCore, SeedableRng};
use rand_chacha::ChaCha12Rng;

/// Returns the independent random stream with this number, derived from `seed`.
pub(crate) fn stream(seed: u64, number: u64) -> ChaCha12Rng {
    let mut rng = ChaCha12Rng::seed_from_u64(seed);
    rng.set_stream(number);
    rng
}

/// A random stream from which a workload and the faults that target it both draw.
#[derive(Clone)]
pub(crate) struct SharedRng(Rc<RefCell<ChaCha12Rng>>);

impl SharedRng {
    pub(crate) fn new(rng: ChaCha12Rng) -> Self {
        SharedRng(Rc::new(RefCell::new(rng)))
    }
}

impl RngCore for SharedRng {
    fn next_u32(&mut self) -> u32 {
        self.0.borrow_mut().next_u32()
    }

    fn next_u64(&mut self) -> u64 {
        self.0.borrow_mut().next_u64()
    }

    fn fill_bytes(&mut self, bytes: &mut [u8]) {
        self.0.borrow_mut().fill_bytes(bytes);
    }
}

//! Independent random streams, so that adding a workload or a fault does not change the runs that
//! do not use it.

use std::cell::RefCell;
use std::convert::Infallible;
use std::rc::Rc;

use rand::{SeedableRng, TryRng};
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

impl TryRng for SharedRng {
    type Error = Infallible;

    fn try_next_u32(&mut self) -> Result<u32, Infallible> {
        self.0.borrow_mut().try_next_u32()
    }

    fn try_next_u64(&mut self) -> Result<u64, Infallible> {
        self.0.borrow_mut().try_next_u64()
    }

    fn try_fill_bytes(&mut self, bytes: &mut [u8]) -> Result<(), Infallible> {
        self.0.borrow_mut().try_fill_bytes(bytes)
    }
}

//! The rate limit and the packet order of one direction of a connection.

use std::time::{Duration, Instant};

use crate::Link;

/// The maximum time that a packet waits for earlier packets. A packet that would wait longer is
/// lost, as in a router whose queue is full.
const QUEUE_MAX: Duration = Duration::from_millis(200);

/// The transmit queue state for one direction of a connection.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Pipe {
    /// When the last packet leaves the queue.
    free_at: Instant,
    /// When the last queued packet arrives at the receiver.
    last_due: Instant,
}

impl Pipe {
    pub(crate) fn new(now: Instant) -> Self {
        Pipe {
            free_at: now,
            last_due: now,
        }
    }

    /// Enqueues a packet of `bytes` at `now`, and returns its arrival time, including the
    /// propagation `delay`. Returns `None` if the queue is full.
    pub(crate) fn enqueue(
        &mut self,
        now: Instant,
        link: &Link,
        delay: Duration,
        bytes: usize,
    ) -> Option<Instant> {
        let mut sent = now;
        if let Some(rate) = link.bytes_per_second {
            let begins = self.free_at.max(now);
            if begins - now > QUEUE_MAX {
                return None;
            }
            sent = begins + Duration::from_secs_f64(bytes as f64 / f64::from(rate));
            self.free_at = sent;
        }
        let mut due = sent + delay;
        if link.in_order {
            due = due.max(self.last_due);
        }
        self.last_due = due;
        Some(due)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pipe_keeps_its_rate_and_its_order() {
        let now = Instant::now();
        let ms = Duration::from_millis;
        let link = Link {
            in_order: true,
            bytes_per_second: Some(10_000),
            ..Link::default()
        };
        let mut pipe = Pipe::new(now);
        // Each packet takes 100 ms to send. The first one has a longer delay than the next.
        assert_eq!(
            pipe.enqueue(now, &link, ms(300), 1_000),
            Some(now + ms(400))
        );
        assert_eq!(pipe.enqueue(now, &link, ms(0), 1_000), Some(now + ms(400)));
        assert_eq!(
            pipe.enqueue(now, &link, ms(150), 1_000),
            Some(now + ms(450))
        );
        assert_eq!(pipe.enqueue(now, &link, ms(0), 1_000), None, "300 ms wait");
        let later = now + ms(1_000);
        assert_eq!(pipe.enqueue(later, &link, ms(0), 500), Some(later + ms(50)));
    }
}

//! Datagrams on a connection that also carries frames.

use std::time::{Duration, Instant};

use quorate_transport::{DatagramError, TransportSettings};

use crate::common::{calm, pair, run, within};

/// The properties that membership messages depend on.
const FITS: usize = 1_100;

#[test]
fn datagrams_and_frames_share_a_connection() {
    run(async {
        let mut pair = pair(calm());
        let (near, far) = pair.connect().await;
        let ((near, near_in), (far, mut far_in)) = (near.split(), far.split());
        near.send("a frame").unwrap();
        near.send_datagram(vec![1; FITS]).unwrap();
        far.send_datagram("back").unwrap();
        let there = far_in.datagrams();
        let back = near_in.datagrams();
        assert_eq!(there.recv().await.unwrap(), vec![1; FITS]);
        assert_eq!(back.recv().await.unwrap(), "back");
        assert_eq!(far_in.recv().await.unwrap(), ["a frame"]);
    });
}

#[test]
fn a_too_large_datagram_is_rejected_without_effect() {
    run(async {
        let mut pair = pair(calm());
        let (near, far) = pair.connect().await;
        let ((near, near_in), (_far, far_in)) = (near.split(), far.split());
        let rejected = near.send_datagram(vec![0; 100_000]).unwrap_err();
        let DatagramError::TooLarge { length, max } = rejected else {
            panic!("{rejected}");
        };
        assert!(length == 100_000 && max >= FITS, "{rejected}");
        near.send_datagram("small").unwrap();
        assert_eq!(far_in.datagrams().recv().await.unwrap(), "small");
        drop(far_in);
        near.closed().await;
        assert_eq!(near.send_datagram("late"), Err(DatagramError::Closed));
        assert_eq!(near_in.datagrams().recv().await, None);
    });
}

/// A peer that has not read datagrams for a while receives the latest ones.
#[test]
fn old_datagrams_make_room_for_new_ones() {
    run(async {
        let mut pair = pair(calm());
        let (near, far) = pair.connect().await;
        let ((near, _near_in), (_far, far_in)) = (near.split(), far.split());
        let count = 500u32;
        for number in 0..count {
            let mut datagram = number.to_be_bytes().to_vec();
            datagram.resize(FITS, 0);
            near.send_datagram(datagram).unwrap();
            // Each datagram leaves before the next one is queued, so the receiver's buffer is the
            // one that overflows.
            tokio::time::sleep(Duration::from_micros(100)).await;
        }
        let datagrams = far_in.datagrams();
        let mut received = 0;
        let mut last = 0;
        while last < count - 1 {
            let datagram = datagrams.recv().await.unwrap();
            last = u32::from_be_bytes(datagram[..4].try_into().unwrap());
            received += 1;
        }
        assert!(received < 100, "{received} were kept");
    });
}

/// Large queued frames take long to send. A datagram does not wait for them.
#[test]
#[ignore = "asserts latency"]
fn large_frames_do_not_delay_datagrams() {
    run(async {
        let mut pair = pair(TransportSettings {
            max_unread: 256 << 20,
            ..calm()
        });
        let (near, far) = pair.connect().await;
        let ((near, _near_in), (_far, mut far_in)) = (near.split(), far.split());
        let frames = 4;
        let size = 8 << 20;
        let began = Instant::now();
        for _ in 0..frames {
            near.send(vec![7; size]).unwrap();
        }
        let datagrams = far_in.datagrams();
        let bulk = async {
            let mut received = 0;
            while received < frames {
                received += far_in.recv().await.unwrap().len();
            }
            began.elapsed()
        };
        let small = async {
            let mut slowest = Duration::ZERO;
            for _ in 0..5 {
                let sent = Instant::now();
                near.send_datagram("now").unwrap();
                datagrams.recv().await.unwrap();
                slowest = slowest.max(sent.elapsed());
            }
            (began.elapsed(), slowest)
        };
        let (bulk, (small, slowest)) =
            within(Duration::from_secs(20), async { tokio::join!(bulk, small) }).await;
        assert!(
            small < bulk / 2,
            "five datagrams took {small:?}, the slowest {slowest:?}, bulk {bulk:?}"
        );
    });
}

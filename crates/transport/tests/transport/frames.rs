//! Frames between two peers that follow the rules.

use std::time::Duration;

use bytes::Bytes;
use quorate_transport::{
    CloseReason, Connection, Endpoint, ExpectedPeer, Identity, Priority, SendError,
    TransportSettings, resolve,
};

use crate::common::{self, EndpointPair, calm, pair, run};

const MIB: usize = 1024 * 1024;

/// Receives frames from a connection until there are this many.
async fn collect(connection: &mut Connection, count: usize) -> Vec<Bytes> {
    let mut frames = Vec::new();
    while frames.len() < count {
        frames.extend(connection.recv().await.expect("the connection is open"));
    }
    frames
}

fn pattern(length: usize, seed: u8) -> Vec<u8> {
    (0..length)
        .map(|i| (i.wrapping_mul(31) >> 3) as u8 ^ seed)
        .collect()
}

#[test]
fn frames_of_all_sizes_go_both_ways() {
    run(async {
        let mut pair = pair(calm());
        let (mut near, mut far) = pair.connect().await;
        assert_eq!(near.peer(), &Identity::Node(1));
        assert_eq!(far.peer(), &common::client());
        assert_eq!(near.remote_address(), pair.node.local_addr());

        let sizes = [1, 100, 64 * 1024, 64 * 1024 + 1, MIB, 8 * MIB, 2, 9 * MIB];
        let bodies: Vec<_> = sizes
            .iter()
            .map(|size| pattern(*size, *size as u8))
            .collect();
        for body in &bodies {
            near.send(body.clone()).unwrap();
            far.send(body.clone()).unwrap();
        }
        let (mut at_far, mut at_near) = tokio::join!(
            collect(&mut far, sizes.len()),
            collect(&mut near, sizes.len())
        );
        let mut expected = bodies;
        expected.sort();
        at_far.sort();
        at_near.sort();
        assert!(
            at_far == expected && at_near == expected,
            "some frame was lost or changed"
        );
    });
}

#[test]
fn small_frames_keep_their_order_and_come_in_batches() {
    run(async {
        let mut pair = pair(calm());
        let (near, mut far) = pair.connect().await;
        let count = 20_000u32;
        for n in 0..count {
            near.send(n.to_be_bytes().to_vec()).unwrap();
        }
        let mut next = 0;
        let mut reads = 0;
        while next < count {
            reads += 1;
            for frame in far.recv().await.unwrap() {
                assert_eq!(frame[..], next.to_be_bytes());
                next += 1;
            }
        }
        assert!(reads < count / 10, "{count} frames took {reads} reads");
    });
}

#[test]
fn small_frames_do_not_wait_behind_a_large_one() {
    run(async {
        let mut pair = pair(calm());
        let (mut near, mut far) = pair.connect().await;
        let large = Bytes::from(pattern(8 * MIB, 1));
        near.send(large.clone()).unwrap();
        far.send(large.clone()).unwrap();
        // Small frames make round trips while both directions are full of large ones.
        for n in 0..5u8 {
            near.send(vec![n]).unwrap();
            assert_eq!(
                far.recv().await.unwrap(),
                [vec![n]],
                "another frame came before the small one"
            );
            far.send(vec![n]).unwrap();
            assert_eq!(
                near.recv().await.unwrap(),
                [vec![n]],
                "another frame came before the small one"
            );
        }
        let (at_far, at_near) = tokio::join!(collect(&mut far, 1), collect(&mut near, 1));
        assert!(at_far[0] == large && at_near[0] == large);
    });
}

#[test]
fn background_frames_arrive_and_delay_no_others() {
    run(async {
        let mut pair = pair(TransportSettings {
            max_background: 24 * MIB,
            ..calm()
        });
        let (mut near, mut far) = pair.connect().await;
        let sizes = [1, 1_000, 200_000, 100_000, 2 * MIB, 8 * MIB, 5];
        let mut expected = Vec::new();
        for priority in [Priority::Lowest, Priority::Low] {
            for size in sizes {
                let body = pattern(size, size as u8 ^ priority as u8);
                near.sender()
                    .send_background(body.clone(), priority)
                    .unwrap();
                expected.push(body);
            }
        }
        for n in 0..5u8 {
            near.send(vec![n]).unwrap();
            expected.push(vec![n]);
        }
        let mut arrived = collect(&mut far, expected.len()).await;
        expected.sort();
        arrived.sort();
        assert!(arrived == expected, "some frame was lost or changed");
        // Queued frames are sent before the connection ends.
        near.sender()
            .send_background("last", Priority::Lowest)
            .unwrap();
        let sender = near.sender();
        let (end, last) = tokio::join!(sender.finish(Duration::from_secs(10)), far.recv());
        assert_eq!(last.expect("the queued frame arrives")[0], "last");
        drop((end, near.recv().await));
    });
}

#[test]
fn the_backlog_for_a_peer_that_does_not_read_is_bounded() {
    run(async {
        let tuning = TransportSettings {
            max_queued: 4 * MIB,
            stream_window: MIB,
            connection_window: 4 * MIB,
            ..calm()
        };
        let mut pair = pair(tuning);
        let (near, mut far) = pair.connect().await;
        let frame = Bytes::from(pattern(60 * 1024, 3));
        let mut sent = 0;
        let error = loop {
            match near.send(frame.clone()) {
                Ok(()) => sent += 1,
                Err(error) => break error,
            }
            tokio::task::yield_now().await;
        };
        assert!(
            matches!(error, SendError::Backlogged { max, .. } if max == 4 * MIB),
            "{error:?}"
        );
        assert!(near.sender().queued() <= 4 * MIB);
        // No frame is lost, and there is room again once the peer reads.
        let frames = collect(&mut far, sent).await;
        assert!(frames.iter().all(|got| *got == frame));
        while near.sender().queued() > 0 {
            tokio::task::yield_now().await;
        }
        near.send(frame).unwrap();
    });
}

#[test]
fn frames_above_the_peers_limit_are_rejected_locally() {
    run(async {
        let mut pair = pair(TransportSettings {
            max_frame: 100_000,
            ..calm()
        });
        let (mut near, mut far) = pair.connect().await;
        let error = near.send(vec![0; 100_001]).unwrap_err();
        assert_eq!(
            error,
            SendError::TooLarge {
                length: 100_001,
                max: 100_000
            }
        );
        assert_eq!(near.send(Bytes::new()), Err(SendError::Empty));
        near.send(vec![0; 100_000]).unwrap();
        assert_eq!(far.recv().await.unwrap()[0].len(), 100_000);
        EndpointPair::works(&mut near, &mut far).await;
    });
}

#[test]
fn finish_delivers_all_queued_frames() {
    run(async {
        let mut pair = pair(calm());
        let (near, mut far) = pair.connect().await;
        near.send(pattern(8 * MIB, 5)).unwrap();
        for n in 0..1_000u32 {
            near.send(n.to_be_bytes().to_vec()).unwrap();
        }
        let sender = near.sender();
        let finishing = tokio::spawn(async move { sender.finish(Duration::from_secs(10)).await });
        let mut frames = 0;
        while let Some(batch) = far.recv().await {
            frames += batch.len();
        }
        assert_eq!(frames, 1_001);
        assert_eq!(near.send("more"), Err(SendError::Closed));
        assert_eq!(
            finishing.await.unwrap(),
            CloseReason::Local("finished".into())
        );
        assert_eq!(
            far.closed().await,
            CloseReason::Peer {
                code: 0,
                reason: "finished".into()
            }
        );
    });
}

#[test]
fn closing_and_dropping_end_the_connection_at_both_ends() {
    run(async {
        let mut pair = pair(calm());
        let (near, mut far) = pair.connect().await;
        near.close("enough");
        assert_eq!(near.closed().await, CloseReason::Local("enough".into()));
        assert_eq!(near.send("x"), Err(SendError::Closed));
        assert_eq!(far.recv().await, None);
        assert_eq!(
            far.closed().await,
            CloseReason::Peer {
                code: 0,
                reason: "enough".into()
            }
        );

        let (near, mut far) = pair.connect().await;
        let sender = near.sender();
        drop(near);
        assert_eq!(
            sender.closed().await,
            CloseReason::Local("receiver dropped".into())
        );
        assert!(sender.is_closed());
        assert_eq!(far.recv().await, None);
    });
}

#[test]
fn no_task_outlives_its_connection_and_endpoint() {
    run(async {
        let mut pair = pair(calm());
        let tasks = || {
            tokio::runtime::Handle::current()
                .metrics()
                .num_alive_tasks()
        };
        let before = tasks();
        let mut open = Vec::new();
        for _ in 0..5 {
            open.push(pair.connect().await);
        }
        assert!(tasks() > before);
        drop(open);
        // QUIC keeps a closed connection for three timeouts, to respond late packets.
        while tasks() > before {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        drop(pair);
        while tasks() > 0 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    });
}

#[test]
fn closing_an_endpoint_notifies_all_peers() {
    run(async {
        let mut pair = pair(calm());
        let (near, _far) = pair.connect().await;
        pair.node.close("the node shuts down");
        pair.node.wait_idle(Duration::from_secs(5)).await;
        let reason = CloseReason::Peer {
            code: 0,
            reason: "the node shuts down".into(),
        };
        assert_eq!(near.closed().await, reason);
        assert!(pair.acceptor.accept().await.is_none());
        assert!(
            pair.node
                .dial(pair.node.local_addr(), ExpectedPeer::AnyNode)
                .await
                .is_err()
        );
    });
}

#[test]
#[ignore = "needs IPv6"]
fn nodes_dial_each_other_over_ipv6() {
    run(async {
        let authority = quorate_transport::CertificateAuthority::create(common::CLUSTER).unwrap();
        let one = common::credentials(&authority, Identity::Node(1));
        let two = common::credentials(&authority, Identity::Node(2));
        let (one, mut acceptor) = Endpoint::bind("[::1]:0".parse().unwrap(), &one, calm()).unwrap();
        let (two, _other) = Endpoint::bind("[::]:0".parse().unwrap(), &two, calm()).unwrap();
        let (dialled, accepted) = tokio::join!(
            two.dial(one.local_addr(), ExpectedPeer::Node(1)),
            acceptor.accept()
        );
        let mut near = dialled.unwrap();
        let mut far = accepted.unwrap();
        assert_eq!(far.peer(), &Identity::Node(2));
        EndpointPair::works(&mut near, &mut far).await;
    });
}

#[test]
fn addresses_are_resolved() {
    run(async {
        assert_eq!(
            resolve("127.0.0.1:7401").await.unwrap(),
            ["127.0.0.1:7401".parse().unwrap()]
        );
        assert_eq!(
            resolve("[::1]:7401").await.unwrap(),
            ["[::1]:7401".parse().unwrap()]
        );
        let local = resolve("localhost:7401").await.unwrap();
        assert!(
            local
                .iter()
                .all(|address| address.ip().is_loopback() && address.port() == 7401)
        );
        for bad in [
            "",
            "localhost",
            "localhost:",
            "localhost:x",
            "localhost:70000",
            ":7401",
            "::1:7401",
            "[::1]",
            "http://a:1",
        ] {
            let error = resolve(bad).await.unwrap_err();
            assert!(
                error.to_string().contains("expected host:port"),
                "{bad}: {error}"
            );
        }
    });
}

#[test]
fn both_sides_learn_the_highest_level_that_they_share() {
    run(async {
        let of_nodes = [
            [1, 1, 1],
            [1, 2, 1],
            [2, 1, 1],
            [2, 2, 2],
            [3, 2, 2],
            [2, 3, 2],
        ]
        .into_iter()
        .map(|levels| levels.map(Some));
        let of_client = [Some(2), None, None];
        for [accepting, dialling, shared] in of_nodes.chain([of_client]) {
            let knowing = |feature_level| TransportSettings {
                feature_level,
                ..calm()
            };
            let mut pair = pair(knowing(accepting));
            let own = common::credentials(&pair.authority, Identity::Node(2));
            pair.dialler = Endpoint::dialler(&own, knowing(dialling)).unwrap();
            let (near, far) = pair.connect().await;
            assert_eq!(
                [near.sender().feature_level(), far.sender().feature_level()],
                [shared; 2]
            );
        }
    });
}

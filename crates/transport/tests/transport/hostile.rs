//! Peers that break the rules, hang, or send garbage. Each loses its own connection, and no other
//! is affected.

use std::net::{SocketAddr, UdpSocket};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use quinn::ConnectionError;
use quorate_transport::{
    CertificateAuthority, CloseReason, DialError, Endpoint, ExpectedPeer, FramingError, Identity,
    TransportSettings,
};

use crate::common::{
    self, CLUSTER, EndpointPair, alpn, any, calm, client, pair, raw_client, raw_peer, run,
};

/// The code and the reason with which the node closed a raw connection.
fn closed_with(error: ConnectionError) -> (u64, String) {
    match error {
        ConnectionError::ApplicationClosed(close) => (
            close.error_code.into_inner(),
            String::from_utf8_lossy(&close.reason).into_owned(),
        ),
        other => panic!("not closed by the node: {other:?}"),
    }
}

#[test]
fn a_bad_length_on_the_shared_stream_closes_that_connection_only() {
    run(async {
        let max = quorate_transport::INLINE_MAX as u32;
        let mut pair = pair(calm());
        let (mut near, mut far) = pair.connect().await;
        for (bytes, violation) in [
            (
                u32::MAX.to_be_bytes(),
                FramingError::Oversize {
                    announced: u32::MAX,
                    max,
                },
            ),
            (
                (max + 1).to_be_bytes(),
                FramingError::Oversize {
                    announced: max + 1,
                    max,
                },
            ),
            (0u32.to_be_bytes(), FramingError::Empty),
            // An HTTP client.
            (
                *b"GET ",
                FramingError::Oversize {
                    announced: u32::from_be_bytes(*b"GET "),
                    max,
                },
            ),
        ] {
            let (raw, mut send, _recv, mut accepted) = raw_peer(&mut pair).await;
            // A valid frame before the invalid one is still delivered.
            send.write_all(&[b"\0\0\0\x02ok", &bytes[..]].concat())
                .await
                .unwrap();
            assert_eq!(accepted.recv().await.unwrap(), ["ok"]);
            assert_eq!(accepted.recv().await, None);
            assert_eq!(
                accepted.closed().await,
                CloseReason::Violation(violation.clone())
            );
            assert_eq!(closed_with(raw.closed().await), (1, violation.to_string()));
            EndpointPair::works(&mut near, &mut far).await;
        }
    });
}

#[test]
fn a_bad_large_frame_closes_that_connection_only() {
    run(async {
        let max = TransportSettings::default().max_client_frame as u32;
        let mut pair = pair(calm());
        let (mut near, mut far) = pair.connect().await;
        for (bytes, violation) in [
            (
                &(max + 1).to_be_bytes()[..],
                FramingError::Oversize {
                    announced: max + 1,
                    max,
                },
            ),
            (b"\0\x01", FramingError::Truncated),
            // Batches: without lengths, empty, too large, and with bytes that do not unpack.
            (b"\0\0\0\0", FramingError::Truncated),
            (b"\0\0\0\0\0\0\0\0\0\0\0\0", FramingError::Empty),
            (
                b"\0\0\0\0\0\0\0\x01\xff\0\0\0",
                FramingError::Oversize {
                    announced: 0xff00_0000,
                    max: 256 * 1024,
                },
            ),
            (b"\0\0\0\0\0\0\0\x03\0\0\0\x09abc", FramingError::Packed),
            (
                b"\0\0\0\0\0\0\0\x05\0\0\0\0\0\0\0\x02a",
                FramingError::Truncated,
            ),
            (b"\0\0\0\x05four", FramingError::Truncated),
            (b"\0\0\0\x05more than five", FramingError::Trailing),
        ] {
            let (raw, _send, _recv, mut accepted) = raw_peer(&mut pair).await;
            let mut own = raw.open_uni().await.unwrap();
            own.write_all(bytes).await.unwrap();
            let _ = own.finish();
            assert_eq!(accepted.recv().await, None);
            assert_eq!(
                accepted.closed().await,
                CloseReason::Violation(violation.clone())
            );
            assert_eq!(closed_with(raw.closed().await), (1, violation.to_string()));
            EndpointPair::works(&mut near, &mut far).await;
        }

        let (_raw, _send, _recv, accepted) = raw_peer(&mut pair).await;
        let mut own = _raw.open_uni().await.unwrap();
        own.write_all(b"\0\x10\0\0half").await.unwrap();
        own.reset(7u32.into()).unwrap();
        // The reset may overtake the bytes. In both cases the stream ended within a frame.
        assert_eq!(
            accepted.closed().await,
            CloseReason::Violation(FramingError::Truncated)
        );
    });
}

#[test]
fn a_stream_that_ends_within_a_frame_is_a_violation() {
    run(async {
        let mut pair = pair(calm());
        let (_raw, mut send, _recv, mut accepted) = raw_peer(&mut pair).await;
        send.write_all(b"\0\0\0\x05fou").await.unwrap();
        send.finish().unwrap();
        assert_eq!(accepted.recv().await, None);
        assert_eq!(
            accepted.closed().await,
            CloseReason::Violation(FramingError::Truncated)
        );
    });
}

#[test]
fn announced_frames_without_bytes_delay_no_other_peer() {
    run(async {
        let mut pair = pair(calm());
        let (raw, mut send, _recv, mut accepted) = raw_peer(&mut pair).await;
        // The maximum number of large frames, each announced with the largest size, and none sent.
        let mut held = Vec::new();
        for _ in 0..32 {
            let mut own = raw.open_uni().await.unwrap();
            own.write_all(&(9u32 * 1024 * 1024).to_be_bytes())
                .await
                .unwrap();
            held.push(own);
        }
        send.write_all(b"\0\0\0\x02ok").await.unwrap();
        assert_eq!(accepted.recv().await.unwrap(), ["ok"]);
        let (mut near, mut far) = pair.connect().await;
        EndpointPair::works(&mut near, &mut far).await;
    });
}

#[test]
fn garbage_datagrams_affect_no_connection() {
    run(async {
        let mut pair = pair(calm());
        let (mut near, mut far) = pair.connect().await;
        let socket = UdpSocket::bind(any()).unwrap();
        let mut noise = 0x9e37_79b9_7f4a_7c15u64;
        for n in 0..2_000usize {
            let datagram: Vec<u8> = (0..n % 1_300)
                .map(|_| {
                    noise ^= noise << 13;
                    noise ^= noise >> 7;
                    noise ^= noise << 17;
                    noise as u8
                })
                .collect();
            socket.send_to(&datagram, pair.node.local_addr()).unwrap();
            if n % 50 == 0 {
                EndpointPair::works(&mut near, &mut far).await;
            }
        }
        EndpointPair::works(&mut near, &mut far).await;
        let (mut near, mut far) = pair.connect().await;
        EndpointPair::works(&mut near, &mut far).await;
    });
}

#[test]
#[ignore = "asserts latency"]
fn a_silent_dialler_is_disconnected_and_delays_no_other() {
    run(async {
        let tuning = TransportSettings {
            handshake_timeout: Duration::from_millis(500),
            ..calm()
        };
        let mut pair = pair(tuning);
        let issued = pair.authority.issue(&client(), common::DAY).unwrap();
        let shown = Some((&issued.certificate_pem[..], &issued.key_pem[..]));
        let raw = raw_client(shown, &alpn());
        let mute = raw
            .connect(pair.node.local_addr(), "any.quorate")
            .unwrap()
            .await
            .unwrap();
        let (mut near, mut far) = pair.connect().await;
        EndpointPair::works(&mut near, &mut far).await;
        let (code, words) = closed_with(mute.closed().await);
        assert_eq!(
            (code, words.as_str()),
            (2, "timed out waiting for preamble")
        );
    });
}

#[test]
fn a_stream_without_the_preamble_is_rejected() {
    run(async {
        let pair = pair(calm());
        let issued = pair.authority.issue(&client(), common::DAY).unwrap();
        let raw = raw_client(Some((&issued.certificate_pem, &issued.key_pem)), &alpn());
        let connection = raw
            .connect(pair.node.local_addr(), "any.quorate")
            .unwrap()
            .await
            .unwrap();
        let (mut send, _recv) = connection.open_bi().await.unwrap();
        send.write_all(b"GET / HTTP/1.1\r\n").await.unwrap();
        let (code, words) = closed_with(connection.closed().await);
        assert_eq!((code, words.as_str()), (2, "invalid stream preamble"));
    });
}

/// Starts a handshake that then stalls: both certificates are valid, and no stream is opened.
/// `None` if the node accepts no more.
async fn stall(raw: &quinn::Endpoint, node: SocketAddr) -> Option<quinn::Connection> {
    raw.connect(node, "any.quorate").unwrap().await.ok()
}

/// In these tests, a stalled handshake never reaches its timeout.
fn without_timeout(max_handshakes: usize) -> TransportSettings {
    TransportSettings {
        max_handshakes,
        handshake_timeout: common::DAY,
        ..calm()
    }
}

#[test]
fn stalled_handshakes_do_not_block_new_peers() {
    run(async {
        let places = 8;
        let mut pair = pair(without_timeout(places));
        let issued = pair.authority.issue(&client(), common::DAY).unwrap();
        let shown = Some((&issued.certificate_pem[..], &issued.key_pem[..]));
        let raw = raw_client(shown, &alpn());
        let address = pair.node.local_addr();
        let mut stalled = Vec::new();
        for _ in 0..3 {
            for _ in 0..places {
                stalled.extend(stall(&raw, address).await);
            }
            // From the same host as all the others.
            let near = loop {
                match pair.dialler.dial(address, ExpectedPeer::Node(1)).await {
                    Ok(connection) => break connection,
                    Err(error) => assert_eq!(error, DialError::Busy { address }),
                }
            };
            let far = pair.acceptor.accept().await.unwrap();
            EndpointPair::works(&mut { near }, &mut { far }).await;
        }
    });
}

#[test]
fn a_dialled_node_connects_while_strangers_occupy_all_places() {
    run(async {
        let authority = CertificateAuthority::create(CLUSTER).unwrap();
        let node = |id| {
            let credentials = common::credentials(&authority, Identity::Node(id));
            Endpoint::bind(any(), &credentials, without_timeout(1)).unwrap()
        };
        let ((one, mut at_one), (two, _at_two)) = (node(1), node(2));
        let issued = authority.issue(&client(), common::DAY).unwrap();
        let shown = Some((&issued.certificate_pem[..], &issued.key_pem[..]));
        let raw = raw_client(shown, &alpn());

        let dialled = one.dial(two.local_addr(), ExpectedPeer::Node(2)).await;
        let _dialled = dialled.unwrap();
        let _stalled = stall(&raw, one.local_addr()).await.unwrap();
        // The node gets a slot immediately, although the unauthenticated peer's handshake is too
        // recent to be evicted for any other peer.
        let connection = two
            .dial(one.local_addr(), ExpectedPeer::Node(1))
            .await
            .unwrap();
        let accepted = at_one.accept().await.unwrap();
        assert_eq!(
            (connection.peer(), accepted.peer()),
            (&Identity::Node(1), &Identity::Node(2))
        );
    });
}

#[test]
#[ignore = "asserts latency"]
fn a_silent_peer_is_detected_within_about_a_second() {
    let authority = CertificateAuthority::create(CLUSTER).unwrap();
    let node = common::credentials(&authority, Identity::Node(1));
    let (address_tx, address_rx) = mpsc::channel();
    let (over_tx, over_rx) = mpsc::channel::<()>();
    // A node on a separate thread that stops running its tasks, as if the process were stopped. The
    // socket stays open, and the node sends nothing.
    let peer = std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        let held = runtime.block_on(async {
            let (endpoint, mut acceptor) =
                Endpoint::bind(any(), &node, TransportSettings::default()).unwrap();
            address_tx.send(endpoint.local_addr()).unwrap();
            let mut connection = acceptor.accept().await.unwrap();
            let frames = connection.recv().await.unwrap();
            connection.send(frames[0].clone()).unwrap();
            // Until the client has received the response.
            let _ = connection.recv().await;
            (endpoint, acceptor, connection)
        });
        let _ = over_rx.recv();
        drop(held);
    });
    let address = address_rx.recv().unwrap();
    let took = run(async {
        let dialler = Endpoint::dialler(
            &common::credentials(&authority, client()),
            TransportSettings::default(),
        )
        .unwrap();
        let mut connection = dialler.dial(address, ExpectedPeer::Node(1)).await.unwrap();
        connection.send("are you there?").unwrap();
        assert_eq!(connection.recv().await.unwrap(), ["are you there?"]);
        let stopped = Instant::now();
        connection.send("stop").unwrap();
        assert_eq!(connection.recv().await, None);
        assert_eq!(connection.closed().await, CloseReason::Silent);
        stopped.elapsed()
    });
    over_tx.send(()).unwrap();
    peer.join().unwrap();
    // The rest is a margin for busy machines.
    let max_idle = TransportSettings::default().max_idle;
    assert!(max_idle < Duration::from_secs(1));
    assert!(took > max_idle / 2, "noticed after {took:?}: too hasty");
    assert!(took < 5 * max_idle, "noticed after {took:?}");
}

#[test]
fn a_quiet_connection_stays_open() {
    run(async {
        let mut pair = pair(TransportSettings::default());
        let (mut near, mut far) = pair.connect().await;
        // No frames are sent for twice the idle timeout. Only the pings keep the connection alive.
        let idle = TransportSettings::default().max_idle * 2;
        assert!(tokio::time::timeout(idle, near.recv()).await.is_err());
        EndpointPair::works(&mut near, &mut far).await;
    });
}

//! Which failed handshakes a node reports as authentication failures, for its audit log.

use std::sync::Mutex;
use std::time::Duration;

use quorate_transport::{
    CertificateAuthority, DialError, Endpoint, ExpectedPeer, TransportSettings,
};
use tokio::net::UdpSocket;

use crate::common::{self, CLUSTER, EndpointPair, alpn, any, calm, client, pair, raw_client, run};

/// Returns a raw client with a valid certificate. It never sends the preamble.
fn legitimate_client(pair: &EndpointPair) -> quinn::Endpoint {
    let issued = pair.authority.issue(&client(), common::DAY).unwrap();
    raw_client(Some((&issued.certificate_pem, &issued.key_pem)), &alpn())
}

/// Returns the first packet of a handshake, and a socket that ignores the responses.
async fn first_packet(raw: &quinn::Endpoint) -> (UdpSocket, Vec<u8>) {
    let socket = UdpSocket::bind(any()).await.unwrap();
    let _connecting = raw
        .connect(socket.local_addr().unwrap(), "any.quorate")
        .unwrap();
    let mut packet = vec![0; 2_000];
    let length = socket.recv(&mut packet).await.unwrap();
    packet.truncate(length);
    (socket, packet)
}

/// Waits until `node` has closed a connection that stalls before its preamble.
async fn stall_until_closed(raw: &quinn::Endpoint, node: &Endpoint) {
    let connecting = raw.connect(node.local_addr(), "any.quorate").unwrap();
    if let Ok(connection) = connecting.await {
        connection.closed().await;
    }
}

#[test]
fn lost_and_damaged_packets_are_not_authentication_failures() {
    static REPORTED: Mutex<Vec<String>> = Mutex::new(Vec::new());
    run(async {
        let pair = pair(TransportSettings {
            handshake_timeout: Duration::from_millis(300),
            ..calm()
        });
        pair.node
            .on_authentication_failure(|_, reason| REPORTED.lock().unwrap().push(reason.into()));
        let raw = legitimate_client(&pair);
        let address = pair.node.local_addr();

        // The node cannot decrypt this packet, nor a late one of a handshake that it has forgotten.
        let (socket, mut packet) = first_packet(&raw).await;
        *packet.last_mut().unwrap() ^= 1;
        socket.send_to(&packet, address).await.unwrap();

        // The link loses everything after the first packet.
        let (socket, packet) = first_packet(&raw).await;
        socket.send_to(&packet, address).await.unwrap();

        // This handshake is the last to start, and so the last to time out.
        stall_until_closed(&raw, &pair.node).await;
    });
    assert_eq!(*REPORTED.lock().unwrap(), [""; 0]);
}

#[test]
fn a_foreign_certificate_is_an_authentication_failure_but_an_eviction_is_not() {
    static REPORTED: Mutex<Vec<String>> = Mutex::new(Vec::new());
    run(async {
        let pair = pair(TransportSettings {
            max_handshakes: 1,
            ..calm()
        });
        pair.node
            .on_authentication_failure(|_, reason| REPORTED.lock().unwrap().push(reason.into()));
        let address = pair.node.local_addr();

        let raw = legitimate_client(&pair);
        let _stalled = raw.connect(address, "any.quorate").unwrap().await.unwrap();
        while let Err(error) = pair.dialler.dial(address, ExpectedPeer::Node(1)).await {
            assert_eq!(error, DialError::Busy { address });
        }

        let foreign = CertificateAuthority::create(CLUSTER)
            .unwrap()
            .issue(&client(), common::DAY)
            .unwrap();
        let shown = Some((&foreign.certificate_pem[..], &foreign.key_pem[..]));
        common::rejected(&pair, shown, &alpn()).await;
        while REPORTED.lock().unwrap().is_empty() {
            tokio::task::yield_now().await;
        }
    });
    let reported = REPORTED.lock().unwrap();
    assert_eq!(reported.len(), 1, "{reported:?}");
    assert!(
        reported[0].starts_with("failed to verify peer certificate"),
        "{reported:?}"
    );
}

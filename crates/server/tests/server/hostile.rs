//! Clients with valid certificates that violate the protocol.

use std::time::Duration;

use quorate_client::ClientConfig;
use quorate_protocol::{
    Action, ApplyLayoutRequest, BucketId, CertificateMessage, CertificateRequest,
    CertificateResponse, Condition, Get, Header, KeyContent, KeyResponse, KeyWrite, Message,
    Options, REQUEST_VALUES_MAX, ReadRequest, Rejection, ReplicaRequest, Request, RequestId,
    Response, Revocations, VALUE_BYTES_MAX, Value, VnodeId, Write, request_bytes_max,
};
use quorate_ring::{Keyspace, NodeId, NodeSpec, Partition};
use quorate_transport::{
    CertificateAuthority, Connection, Credentials, Endpoint, ExpectedPeer, Identity, SendError,
    TransportSettings,
};

use crate::common::{Cluster, run};

async fn raw(config: &ClientConfig) -> Connection {
    let credentials = config.credentials().unwrap();
    let endpoint = Endpoint::dialler(&credentials, TransportSettings::default()).unwrap();
    endpoint
        .dial(config.endpoints[0].parse().unwrap(), ExpectedPeer::Node(1))
        .await
        .unwrap()
}

fn get(key: &str) -> Request {
    Request::Get(Get::new("b", key, Options::default()))
}

fn encoded(id: u64, request: Request) -> bytes::Bytes {
    Message::Request(RequestId(id), Header::default(), request).encode()
}

async fn response(connection: &mut Connection) -> Message {
    let frames = connection.recv().await.expect("a response");
    Message::decode(&frames[0]).unwrap()
}

#[test]
#[ignore = "slow"]
fn a_violation_of_the_protocol_closes_only_that_connection() {
    let cluster = Cluster::start(3);
    let config = cluster.client_config();
    run(async {
        let mut bystander = raw(&config).await;
        let vnode = VnodeId {
            partition: Partition(0),
            keyspace: Keyspace::new(3, None).unwrap().id(),
        };
        let read = ReplicaRequest::Read(ReadRequest {
            vnode,
            bucket: BucketId::new("b", 0),
            key: "k".into(),
            digest_only: false,
            strict: false,
            hinted: false,
            known_dots: Default::default(),
            checksum: None,
            record_if_ttl: None,
        });
        let forwarded = Header {
            forwarded: true,
            ..Header::default()
        };
        let wrong = [
            Message::Replica(RequestId(1), Header::default(), read).encode(),
            Message::Response(RequestId(1), KeyResponse::Absent.into()).encode(),
            Message::Request(RequestId(1), forwarded, get("k")).encode(),
            bytes::Bytes::from_static(b"\xffgarbage"),
            bytes::Bytes::from_static(b"\x02\xc1\xc1\xc1"),
        ];
        for frame in wrong {
            let mut connection = raw(&config).await;
            connection.send(frame.clone()).unwrap();
            // The node ignores the rest of the same batch.
            let good = encoded(2, get("k"));
            connection.send(good).unwrap();
            assert_eq!(connection.recv().await, None, "{frame:?} was answered");

            let good = encoded(7, get("k"));
            bystander.send(good).unwrap();
            let responded = response(&mut bystander).await;
            let absent = KeyResponse::Absent.into();
            assert_eq!(responded, Message::Response(RequestId(7), absent));
        }
    });
}

#[test]
fn responses_go_only_to_the_connection_that_sent_the_request() {
    let cluster = Cluster::start(3);
    let config = cluster.client_config();
    run(async {
        let mut one = raw(&config).await;
        let mut other = raw(&config).await;
        // Two connections use the same request id, and a third one closes at once.
        let gone = raw(&config).await;
        for (connection, key) in [(&one, "one"), (&other, "other"), (&gone, "gone")] {
            let put = KeyWrite::new("b", key, Action::put(Value::new(key)));
            let put = Request::Write(Write::one(put));
            connection.send(encoded(1, put)).unwrap();
        }
        drop(gone);
        for (connection, key) in [(&mut one, "one"), (&mut other, "other")] {
            let Message::Response(RequestId(1), written) = response(connection).await else {
                panic!("{key} was not written");
            };
            assert_eq!(written.name(), "Written");
            connection.send(encoded(2, get(key))).unwrap();
            let Message::Response(RequestId(2), found) = response(connection).await else {
                panic!("the read of {key} was not answered");
            };
            let Ok(KeyResponse::Found(KeyContent::Values { siblings, .. })) =
                found.into_key_response()
            else {
                panic!("{key} was written but not found");
            };
            assert_eq!(siblings[0].value.data, key.as_bytes());
        }
        // No further responses arrive.
        let more = tokio::time::timeout(Duration::from_millis(50), one.recv()).await;
        assert!(more.is_err(), "{more:?}");
    });
}

/// The value is rejected before it is decoded.
#[test]
fn requests_that_are_costly_to_decode_are_rejected() {
    let cluster = Cluster::start(1);
    let config = cluster.client_config();
    run(async {
        let mut connection = raw(&config).await;
        let dots = Request::Write(Write::one(KeyWrite {
            condition: Some(Condition::Dots(vec![String::new(); REQUEST_VALUES_MAX])),
            ..KeyWrite::new("b", "k", Action::Delete)
        }));
        let dots = Message::Request(RequestId(1), Header::default(), dots);
        connection.send(dots.encode()).unwrap();
        is_rejected(&response(&mut connection).await, 1, "too many values");

        let certificate = CertificateRequest::Install("x".repeat(VALUE_BYTES_MAX));
        let certificate = CertificateMessage::Request(RequestId(1), certificate);
        connection.send(certificate.encode()).unwrap();
        assert_eq!(connection.recv().await, None);
    });
}

#[track_caller]
fn is_rejected(responded: &Message, id: u64, why: &str) {
    let Message::Response(RequestId(of), Response::Rejected(rejection)) = responded else {
        panic!("{responded:?}");
    };
    assert_eq!(*of, id);
    assert!(rejection.to_string().contains(why), "{rejection}");
}

/// A later version may have sent them: a request of a kind that does not exist yet, and a write
/// with a new action.
#[test]
fn an_unknown_message_fails_alone() {
    let cluster = Cluster::start(1);
    let config = cluster.client_config();
    run(async {
        let mut connection = raw(&config).await;
        let delete = Request::Write(Write::one(KeyWrite::new("b", "k", Action::Delete)));
        let delete = encoded(2, delete);
        let at = delete.windows(6).position(|name| name == b"Delete");
        let mut unknown_action = delete.to_vec();
        unknown_action[at.expect("the name of the action")] = b'X';
        connection.send(vec![60, 0x92, 1, 0x90]).unwrap();
        connection.send(unknown_action).unwrap();
        let good = Message::Request(RequestId(3), Header::default(), get("k"));
        connection.send(good.encode()).unwrap();
        let mut responses = Vec::new();
        while responses.len() < 3 {
            let frames = connection.recv().await.expect("a response");
            responses.extend(frames.iter().map(|frame| Message::decode(frame).unwrap()));
        }
        is_rejected(&responses[0], 1, "message kind 60");
        is_rejected(&responses[1], 2, "Xelete");
        let absent = KeyResponse::Absent.into();
        assert_eq!(responses[2], Message::Response(RequestId(3), absent));
    });
}

#[test]
fn a_node_takes_smaller_frames_from_clients_than_from_nodes() {
    let cluster = Cluster::start(1);
    run(async {
        let connection = raw(&cluster.client_config()).await;
        let too_large = vec![0; request_bytes_max(VALUE_BYTES_MAX) + 1];
        let rejected = connection.send(too_large.clone()).unwrap_err();
        assert!(matches!(rejected, SendError::TooLarge { .. }), "{rejected}");
        // The client crate reports the limit of a value.
        let client = cluster.client().await;
        let put = client.bucket("b").put("k", too_large).await;
        let rejected = put.unwrap_err().to_string();
        assert!(rejected.contains("(limit 8388608)"), "{rejected}");
    });
}

/// A node rejects such a layout before it dials any of its nodes.
#[test]
fn nodes_of_a_rejected_layout_are_not_dialled() {
    let cluster = Cluster::start(3);
    let invented = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    invented.set_nonblocking(true).unwrap();
    let address = invented.local_addr().unwrap().to_string();
    run(async {
        let mut connection = raw(&cluster.client_config()).await;
        let nodes = (10..14).map(|id| NodeSpec {
            id: NodeId(id),
            name: format!("node-{id}"),
            region: "eu".into(),
            zone: format!("node-{id}"),
            weight: 1,
            quic: address.clone(),
            http: address.clone(),
            machine: None,
        });
        let apply = Request::Apply(Box::new(ApplyLayoutRequest {
            version: 9,
            nodes: nodes.collect(),
            dead: Default::default(),
            accept_loss: false,
            override_buckets: false,
            feature_level: None,
            alterations: Vec::new(),
        }));
        let frame = encoded(1, apply);
        connection.send(frame).unwrap();
        let responded = response(&mut connection).await;
        let Message::Response(_, Response::Rejected(why)) = responded else {
            panic!("{responded:?}");
        };
        assert!(why.to_string().contains("expected 2, got 9"), "{why}");
    });
    let dialled = invented.recv(&mut [0; 2048]);
    assert!(dialled.is_err(), "a datagram of {dialled:?} bytes came");
}

/// Only the operator's certificate has all roles. Any other one needs an entry in the access table.
#[test]
fn a_client_certificate_without_an_access_entry_has_no_permissions() {
    let cluster = Cluster::start(1);
    let config = cluster.client_config();
    let ca = cluster.report.client.with_file_name("ca");
    let authority = CertificateAuthority::load(&ca).unwrap();
    let stranger = Identity::Client("stranger".to_owned());
    let issued = authority
        .issue(&stranger, Duration::from_secs(3_600))
        .unwrap();
    let pem = &issued.certificate_pem;
    let key = &issued.key_pem;
    let credentials = Credentials::from_pem(authority.certificate_pem(), pem, key).unwrap();
    run(async {
        let endpoint = Endpoint::dialler(&credentials, TransportSettings::default()).unwrap();
        let address = config.endpoints[0].parse().unwrap();
        let mut client = endpoint.dial(address, ExpectedPeer::Node(1)).await.unwrap();
        let is_rejected = |response: &Message| match response {
            Message::Response(_, Response::Rejected(Rejection::PermissionDenied(why))) => {
                why.contains("'stranger' rejected")
            }
            // The node has just started, and has not read the table yet.
            Message::Response(_, Response::Rejected(Rejection::Recovering(_))) => false,
            other => panic!("{other:?}"),
        };
        loop {
            let request = Message::Request(RequestId(1), Header::default(), get("k"));
            client.send(request.encode()).unwrap();
            if is_rejected(&response(&mut client).await) {
                break;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        let prepare = CertificateMessage::Request(RequestId(2), CertificateRequest::Prepare);
        client.send(prepare.encode()).unwrap();
        let frames = client.recv().await.expect("a response");
        let responded = CertificateMessage::decode(&frames[0]).unwrap().unwrap();
        let CertificateMessage::Response(_, CertificateResponse::Rejected(why)) = responded else {
            panic!("{responded:?}");
        };
        assert!(why.contains("' rejected: "), "{why}");
    });
}

#[test]
fn only_members_announce_revocations_and_only_within_known_layouts() {
    // At a later level, node 1 would refuse these connections before it reads from them.
    let cluster = Cluster::start_at_first_level(2);
    let authority =
        CertificateAuthority::load(&cluster.report.client.with_file_name("ca")).unwrap();
    let address = cluster.client_config().endpoints[0].parse().unwrap();
    run(async {
        let mut expected = Revocations::default();
        expected.revoke_client("from-2", 1);
        // Node 2 is a member, and node 9 has never joined.
        for (from, below) in [(2, u64::MAX), (9, 1)] {
            let issued = authority
                .issue(&Identity::Node(from), Duration::from_secs(3_600))
                .unwrap();
            let pem = &issued.certificate_pem;
            let key = &issued.key_pem;
            let credentials = Credentials::from_pem(authority.certificate_pem(), pem, key).unwrap();
            let endpoint = Endpoint::dialler(&credentials, TransportSettings::default()).unwrap();
            let mut peer = endpoint.dial(address, ExpectedPeer::Node(1)).await.unwrap();
            let mut revoked = Revocations::default();
            revoked.revoke_node(NodeId(1), below);
            revoked.revoke_client(&format!("from-{from}"), 1);
            let revoked = Message::Response(RequestId(0), Response::Revocations(Box::new(revoked)));
            peer.send(revoked.encode()).unwrap();
            // This violation closes the connection after the announcement was handled.
            peer.send(encoded(1, get("k"))).unwrap();
            while peer.recv().await.is_some() {}
            let client = cluster.client().await;
            assert_eq!(client.latest_revocations().await.unwrap(), expected);
        }
    });
}

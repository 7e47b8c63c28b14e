//! Which peers are accepted, which are rejected, and what each side reports.

use std::time::Duration;

use quorate_transport::{
    BindError, CertificateAuthority, Credentials, DialError, Endpoint, ExpectedPeer, Identity,
    PeerName, PendingKey, Timers, TransportSettings,
};
use rustls_pki_types::CertificateDer;

use crate::common::{
    CLUSTER, DAY, EndpointPair, alpn, any, calm, client, credentials, forge, hours, node_name,
    pair, raw_client, raw_server, rejected, run, serve,
};

#[test]
fn another_ca_is_rejected_by_both_sides() {
    run(async {
        let pair = pair(calm());
        let stranger = CertificateAuthority::create(CLUSTER).unwrap();

        let dialler = Endpoint::dialler(&credentials(&stranger, client()), calm()).unwrap();
        let error = dialler
            .dial(pair.node.local_addr(), ExpectedPeer::Node(1))
            .await
            .unwrap_err();
        assert!(
            matches!(error, DialError::PeerCertificate { .. }),
            "{error:?}"
        );
        assert!(error.to_string().contains("unknown CA"), "{error}");

        let issued = stranger.issue(&client(), DAY).unwrap();
        let words = rejected(
            &pair,
            Some((&issued.certificate_pem, &issued.key_pem)),
            &alpn(),
        )
        .await;
        assert!(words.contains("invalid peer certificate"), "{words}");
    });
}

#[test]
fn a_dialler_learns_that_its_own_certificate_was_rejected() {
    run(async {
        // The dialler trusts both CAs, as during a change of the CA that the node has not made yet.
        let pair = pair(calm());
        let newer = CertificateAuthority::create(CLUSTER).unwrap();
        let issued = newer.issue(&client(), DAY).unwrap();
        let both = format!(
            "{}{}",
            pair.authority.certificate_pem(),
            newer.certificate_pem()
        );
        let ahead = Credentials::from_pem(both, &issued.certificate_pem, &issued.key_pem).unwrap();
        let dialler = Endpoint::dialler(&ahead, calm()).unwrap();
        let error = dialler
            .dial(pair.node.local_addr(), ExpectedPeer::AnyNode)
            .await
            .unwrap_err();
        assert!(
            matches!(error, DialError::OurCertificate { .. }),
            "{error:?}"
        );
        assert!(
            error.to_string().contains("rejected our certificate"),
            "{error}"
        );
    });
}

#[test]
fn a_client_without_a_certificate_is_rejected() {
    run(async {
        let pair = pair(calm());
        let words = rejected(&pair, None, &alpn()).await;
        assert!(words.contains("no certificates"), "{words}");
    });
}

#[test]
fn another_format_is_rejected_by_both_sides() {
    run(async {
        let pair = pair(calm());
        let issued = pair.authority.issue(&client(), DAY).unwrap();
        let words = rejected(
            &pair,
            Some((&issued.certificate_pem, &issued.key_pem)),
            b"quorate/1",
        )
        .await;
        assert!(words.contains("protocol"), "{words}");

        let node = pair.authority.issue(&Identity::Node(2), DAY).unwrap();
        let address = serve(raw_server(
            &node.certificate_pem,
            &node.key_pem,
            b"quorate/1",
        ));
        let error = pair
            .dialler
            .dial(address, ExpectedPeer::Node(2))
            .await
            .unwrap_err();
        assert_eq!(
            error,
            DialError::Version {
                address,
                ours: String::from_utf8(alpn()).unwrap()
            }
        );
    });
}

#[test]
fn an_unexpected_node_is_rejected() {
    run(async {
        let mut pair = pair(calm());
        let address = pair.node.local_addr();
        let error = pair
            .dialler
            .dial(address, ExpectedPeer::Node(2))
            .await
            .unwrap_err();
        let found = PeerName {
            cluster: CLUSTER,
            identity: Identity::Node(1),
            generation: 0,
        };
        assert_eq!(error, DialError::WrongIdentity { address, found });

        // A client that knows only an address accepts any node, and learns which one it is.
        let (dialled, _accepted) = tokio::join!(
            pair.dialler.dial(address, ExpectedPeer::AnyNode),
            pair.acceptor.accept()
        );
        assert_eq!(dialled.unwrap().peer(), &Identity::Node(1));
    });
}

#[test]
fn a_client_certificate_is_rejected_for_a_node() {
    run(async {
        let pair = pair(calm());
        let error =
            Endpoint::bind(any(), &credentials(&pair.authority, client()), calm()).unwrap_err();
        assert!(matches!(error, BindError::NotANode(_)), "{error:?}");

        // A server that ignores this and shows a client's certificate is not accepted as a node.
        let issued = pair.authority.issue(&client(), DAY).unwrap();
        let address = serve(raw_server(
            &issued.certificate_pem,
            &issued.key_pem,
            &alpn(),
        ));
        let error = pair
            .dialler
            .dial(address, ExpectedPeer::AnyNode)
            .await
            .unwrap_err();
        assert!(
            matches!(error, DialError::PeerCertificate { .. }),
            "{error:?}"
        );

        // The same holds if its certificate lacks the restriction to dialling.
        let name = format!("c-test.{CLUSTER:032x}.quorate");
        let forged = forge(&pair.authority, &[name], hours(-1), hours(1));
        let address = serve(raw_server(
            &forged.certificate_pem,
            &forged.key_pem,
            &alpn(),
        ));
        let error = pair
            .dialler
            .dial(address, ExpectedPeer::AnyNode)
            .await
            .unwrap_err();
        assert!(
            matches!(error, DialError::WrongIdentity { .. }),
            "{error:?}"
        );
    });
}

#[test]
fn another_cluster_under_the_same_ca_is_rejected_by_both_sides() {
    run(async {
        let pair = pair(calm());
        let other = CLUSTER + 1;
        let forged = forge(&pair.authority, &[node_name(1, other)], hours(-1), hours(1));

        let ca = pair.authority.certificate_pem();
        let theirs = Credentials::from_pem(ca, &forged.certificate_pem, &forged.key_pem).unwrap();
        let (node, _acceptor) = Endpoint::bind(any(), &theirs, calm()).unwrap();
        let address = node.local_addr();
        let found = PeerName {
            cluster: other,
            identity: Identity::Node(1),
            generation: 0,
        };
        for expected in [ExpectedPeer::AnyNode, ExpectedPeer::Node(1)] {
            let error = pair.dialler.dial(address, expected).await.unwrap_err();
            assert_eq!(
                error,
                DialError::WrongIdentity {
                    address,
                    found: found.clone()
                }
            );
        }

        let words = rejected(
            &pair,
            Some((&forged.certificate_pem, &forged.key_pem)),
            &alpn(),
        )
        .await;
        assert!(words.contains("cluster id mismatch"), "{words}");
    });
}

#[test]
fn certificates_with_no_name_or_several_are_rejected() {
    run(async {
        let pair = pair(calm());
        let several = [node_name(1, CLUSTER), node_name(2, CLUSTER)];
        for (names, words) in [
            (&several[..], "contains 2 subject alternative names"),
            (&[], "contains no subject alternative name"),
        ] {
            let forged = forge(&pair.authority, names, hours(-1), hours(1));
            let said = rejected(
                &pair,
                Some((&forged.certificate_pem, &forged.key_pem)),
                &alpn(),
            )
            .await;
            assert!(said.contains(words), "{said}");

            let address = serve(raw_server(
                &forged.certificate_pem,
                &forged.key_pem,
                &alpn(),
            ));
            let error = pair
                .dialler
                .dial(address, ExpectedPeer::Node(1))
                .await
                .unwrap_err();
            assert!(
                matches!(error, DialError::PeerCertificate { .. }),
                "{error:?}"
            );
            assert!(error.to_string().contains(words), "{error}");
        }
    });
}

#[test]
fn expired_certificates_are_rejected_in_the_handshake() {
    run(async {
        let pair = pair(calm());
        let forged = forge(
            &pair.authority,
            &[node_name(2, CLUSTER)],
            hours(-48),
            hours(-24),
        );
        let said = rejected(
            &pair,
            Some((&forged.certificate_pem, &forged.key_pem)),
            &alpn(),
        )
        .await;
        assert!(said.contains("expired"), "{said}");

        let address = serve(raw_server(
            &forged.certificate_pem,
            &forged.key_pem,
            &alpn(),
        ));
        let error = pair
            .dialler
            .dial(address, ExpectedPeer::Node(2))
            .await
            .unwrap_err();
        assert!(
            matches!(error, DialError::PeerCertificate { .. }),
            "{error:?}"
        );
        assert!(error.to_string().contains("expired"), "{error}");
    });
}

#[test]
fn a_certificate_that_is_not_valid_yet_is_rejected_in_the_handshake() {
    run(async {
        let pair = pair(calm());
        let forged = forge(
            &pair.authority,
            &[node_name(2, CLUSTER)],
            hours(1),
            hours(48),
        );
        let own = Some((forged.certificate_pem.as_str(), forged.key_pem.as_str()));
        let said = rejected(&pair, own, &alpn()).await;
        assert!(
            said.contains("not valid yet") || said.contains("not valid before"),
            "{said}"
        );

        let address = serve(raw_server(
            &forged.certificate_pem,
            &forged.key_pem,
            &alpn(),
        ));
        let error = pair
            .dialler
            .dial(address, ExpectedPeer::Node(2))
            .await
            .unwrap_err();
        assert!(
            matches!(error, DialError::PeerCertificate { .. }),
            "{error:?}"
        );
    });
}

#[test]
fn a_dial_without_a_response_fails_early() {
    run(async {
        let pair = pair(TransportSettings {
            handshake_timeout: DAY,
            ..TransportSettings::default()
        });
        // A socket that is bound and never responds.
        let deaf = std::net::UdpSocket::bind(any()).unwrap();
        let address = deaf.local_addr().unwrap();
        let error = pair
            .dialler
            .dial(address, ExpectedPeer::AnyNode)
            .await
            .unwrap_err();
        assert!(matches!(error, DialError::Unreachable { .. }), "{error:?}");

        let error = pair
            .dialler
            .dial("127.0.0.1:0".parse().unwrap(), ExpectedPeer::AnyNode)
            .await
            .unwrap_err();
        assert!(matches!(error, DialError::Local { .. }), "{error:?}");
    });
}

#[test]
fn new_timers_apply_to_new_dials_and_leave_connections_open() {
    run(async {
        let mut pair = pair(calm());
        let (mut near, mut far) = pair.connect().await;
        pair.node.set_timers(Timers::WAN);
        let deaf = std::net::UdpSocket::bind(any()).unwrap();
        let address = deaf.local_addr().unwrap();
        let dialled = pair.node.dial(address, ExpectedPeer::AnyNode).await;
        let within = Timers::WAN.max_idle;
        let expected = DialError::Unreachable { address, within };
        assert_eq!(dialled.unwrap_err(), expected);
        EndpointPair::works(&mut near, &mut far).await;
    });
}

#[test]
fn an_address_in_use_is_named() {
    run(async {
        let pair = pair(calm());
        let taken = pair.node.local_addr();
        let error = Endpoint::bind(
            taken,
            &credentials(&pair.authority, Identity::Node(2)),
            calm(),
        )
        .unwrap_err();
        let text = error.to_string();
        assert!(matches!(error, BindError::InUse(_)), "{error:?}");
        assert!(
            text.contains(&taken.to_string()) && text.contains("configure another port"),
            "{text}"
        );
    });
}

#[test]
fn a_dropped_acceptor_rejects_new_connections_and_keeps_the_old() {
    run(async {
        let mut pair = pair(calm());
        let (mut near, mut far) = pair.connect().await;
        let EndpointPair {
            acceptor,
            dialler,
            node,
            ..
        } = pair;
        drop(acceptor);
        let address = node.local_addr();
        assert_eq!(
            dialler
                .dial(address, ExpectedPeer::Node(1))
                .await
                .unwrap_err(),
            DialError::Busy { address }
        );
        EndpointPair::works(&mut near, &mut far).await;
    });
}

/// A certificate as a renewal creates it: the key stays with its owner.
fn renewed(
    authority: &CertificateAuthority,
    identity: Identity,
    validity: Duration,
) -> Credentials {
    let key = PendingKey::generate().unwrap();
    let signed = authority.sign(key.request(), &identity, 0, validity);
    let ca = authority.certificate_pem();
    Credentials::from_pem(ca, signed.unwrap(), key.pem()).unwrap()
}

/// The certificate that an acceptor shows to new connections.
async fn presented_certificate(pair: &EndpointPair) -> Vec<u8> {
    let issued = pair.authority.issue(&client(), DAY).unwrap();
    let own = (&*issued.certificate_pem, &*issued.key_pem);
    let raw = raw_client(Some(own), &alpn());
    let address = pair.node.local_addr();
    let connection = raw.connect(address, "any.quorate").unwrap().await.unwrap();
    let chain = connection
        .peer_identity()
        .unwrap()
        .downcast::<Vec<CertificateDer<'static>>>()
        .unwrap();
    chain[0].to_vec()
}

#[test]
fn a_renewed_endpoint_uses_the_new_certificate_for_new_connections() {
    run(async {
        let mut pair = pair(calm());
        let (mut near, mut far) = pair.connect().await;
        let before = presented_certificate(&pair).await;
        assert_eq!(before, presented_certificate(&pair).await);
        pair.node
            .renew(&renewed(&pair.authority, Identity::Node(1), DAY))
            .unwrap();
        EndpointPair::works(&mut near, &mut far).await;
        let after = presented_certificate(&pair).await;
        assert_ne!(before, after);

        // Credentials of another node, of a client, or of another cluster change nothing.
        let stranger = CertificateAuthority::create(CLUSTER + 1).unwrap();
        for other in [
            renewed(&pair.authority, Identity::Node(2), DAY),
            renewed(&pair.authority, client(), DAY),
            credentials(&stranger, Identity::Node(1)),
        ] {
            let rejected = pair.node.renew(&other).unwrap_err();
            assert_eq!(&rejected.found, other.name());
        }
        assert_eq!(after, presented_certificate(&pair).await);
        EndpointPair::works(&mut near, &mut far).await;
        let (mut near, mut far) = pair.connect().await;
        EndpointPair::works(&mut near, &mut far).await;
    });
}

#[test]
#[ignore = "slow"]
fn a_renewed_dialler_connects_after_its_old_certificate_has_expired() {
    run(async {
        let mut pair = pair(calm());
        let brief = renewed(&pair.authority, client(), Duration::from_secs(4));
        pair.dialler = Endpoint::dialler(&brief, calm()).unwrap();
        let (mut near, mut far) = pair.connect().await;
        let address = pair.node.local_addr();
        let EndpointPair { mut acceptor, .. } = pair;
        tokio::spawn(async move { while acceptor.accept().await.is_some() {} });
        // The timeout of the whole test limits this loop too.
        let rejected = loop {
            if let Err(error) = pair.dialler.dial(address, ExpectedPeer::Node(1)).await {
                break error;
            }
        };
        assert!(rejected.to_string().contains("expired"), "{rejected}");
        EndpointPair::works(&mut near, &mut far).await;

        let longer = renewed(&pair.authority, client(), DAY);
        pair.dialler.renew(&longer).unwrap();
        pair.dialler
            .dial(address, ExpectedPeer::Node(1))
            .await
            .unwrap();
        EndpointPair::works(&mut near, &mut far).await;
    });
}

#[test]
fn removing_a_ca_closes_its_connections_in_both_directions() {
    run(async {
        for is_acceptor in [true, false] {
            let mut pair = pair(calm());
            let (mut near, mut far) = pair.connect().await;
            let endpoint = if is_acceptor {
                &pair.node
            } else {
                &pair.dialler
            };
            let new = CertificateAuthority::create(CLUSTER).unwrap();
            let issued = new.issue(endpoint.identity(), DAY).unwrap();
            let trust = |ca: &str| {
                let own = Credentials::from_pem(ca, &issued.certificate_pem, &issued.key_pem);
                endpoint.renew(&own.unwrap()).unwrap();
            };
            trust(&[new.certificate_pem(), pair.authority.certificate_pem()].concat());
            EndpointPair::works(&mut near, &mut far).await;
            trust(new.certificate_pem());
            let reason = near.closed().await.to_string();
            assert!(reason.contains("no longer trusted"), "{reason}");
        }
    });
}

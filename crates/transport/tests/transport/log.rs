//! The log messages about rejected peers.
//!
//! The test reruns itself in a child process, because `tracing` remembers for each call site
//! whether there is a subscriber. Threads of other tests would disable this one.

use std::env;
use std::io::Write;
use std::process::Command;
use std::sync::{Arc, Mutex};

use quorate_transport::CertificateAuthority;

use crate::common::{self, CLUSTER, alpn, calm, client, pair, raw_client, rejected, run};

/// Collects the log messages of this thread.
#[derive(Clone, Default)]
struct Log(Arc<Mutex<Vec<u8>>>);

impl Write for Log {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.lock().unwrap().write(bytes)
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

#[test]
fn a_rejected_peer_is_logged_once_with_a_reason() {
    const CHILD_VARIABLE: &str = "LOG_TEST_CHILD";
    if env::var_os(CHILD_VARIABLE).is_some() {
        return reject_peers_and_check_the_log();
    }
    let output = Command::new(env::current_exe().unwrap())
        .args([
            "log::a_rejected_peer_is_logged_once_with_a_reason",
            "--exact",
        ])
        .env(CHILD_VARIABLE, "1")
        .output()
        .unwrap();
    let report = String::from_utf8_lossy(&output.stdout);
    assert!(report.contains("ok. 1 passed"), "{output:?}");
}

fn reject_peers_and_check_the_log() {
    let log = Log::default();
    let writer = log.clone();
    let subscriber = tracing_subscriber::fmt()
        .with_max_level(tracing_subscriber::filter::LevelFilter::WARN)
        .with_ansi(false)
        .with_writer(move || writer.clone())
        .finish();
    let _guard = tracing::subscriber::set_default(subscriber);
    run(async {
        let mut pair = pair(calm());
        let stranger = CertificateAuthority::create(CLUSTER)
            .unwrap()
            .issue(&client(), common::DAY)
            .unwrap();
        // Giving up a dial is normal: a node dials again when another node has just started.
        let issued = pair.authority.issue(&client(), common::DAY).unwrap();
        let raw = raw_client(Some((&issued.certificate_pem, &issued.key_pem)), &alpn());
        for _ in 0..5 {
            let dial = raw.connect(pair.node.local_addr(), "any.quorate");
            dial.unwrap().await.unwrap().close(0u32.into(), b"");
            raw.wait_idle().await;
            // The dial can also be given up later, with the stream open and half of the preamble
            // sent.
            let dial = raw.connect(pair.node.local_addr(), "any.quorate");
            let connection = dial.unwrap().await.unwrap();
            let (mut send, _recv) = connection.open_bi().await.unwrap();
            send.write_all(b"QRTE").await.unwrap();
            connection.close(0u32.into(), b"");
            raw.wait_idle().await;
        }
        for _ in 0..5 {
            rejected(
                &pair,
                Some((&stranger.certificate_pem, &stranger.key_pem)),
                &alpn(),
            )
            .await;
        }
        // The log message follows the rejection. The later connection shows that it has been
        // written.
        pair.connect().await;
    });
    let text = String::from_utf8(log.0.lock().unwrap().clone()).unwrap();
    let ours: Vec<&str> = text
        .lines()
        .filter(|line| line.contains("quorate_transport"))
        .collect();
    assert_eq!(ours.len(), 1, "{text}");
    assert!(
        ours[0].contains("incoming connection failed") && ours[0].contains("127.0.0.1:"),
        "{text}"
    );
    assert!(
        ours[0].contains("failed to verify peer certificate"),
        "{text}"
    );
}

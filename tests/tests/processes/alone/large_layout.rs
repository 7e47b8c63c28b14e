//! A node computes a large layout, and serves requests meanwhile.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use quorate_tests::changes::apply;
use quorate_tests::judgement::StopOnDrop;
use quorate_tests::{Cluster, http};

/// With the most partitions, the computation takes longer than peers wait for a silent node.
#[test]
fn no_request_fails_while_a_node_computes_a_large_layout() {
    let _alone = super::ALONE.blocking_lock();
    let mut cluster = Cluster::init_as(3, 3, &["--partitions", "4096"]);
    cluster.start_all();
    for number in 4..=6 {
        let file = cluster.admit(number);
        cluster.ok(&["cluster", "join", file.to_str().expect("a path in text")]);
    }
    cluster.await_all();
    cluster.ok(&["put", "b", "k", "v", "--w", "3"]);
    cluster.ok(&["cluster", "pause"]);

    let ended = AtomicBool::new(false);
    thread::scope(|scope| {
        let _stop = StopOnDrop(&ended);
        for number in 1..=3 {
            let (url, ended) = (cluster.url(number, "b", "k?r=3"), &ended);
            scope.spawn(move || {
                let agent = http();
                while !ended.load(Ordering::Relaxed) {
                    let mut answer = agent.get(&url).call().expect("an answer");
                    let body = answer.body_mut().read_to_string().expect("a body");
                    assert_eq!(body, "v", "{url}");
                    thread::sleep(Duration::from_millis(20));
                }
            });
        }
        assert_eq!(apply(&cluster), 2);
    });
}

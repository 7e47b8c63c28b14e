//! Bucket updates while a region is down, through each interface.

use quorate_client::RejectionKind;
use quorate_tests::checker::BOUND;
use quorate_tests::{Cluster, http, wait_until};

use crate::common::{assert_says, await_log, run};
use crate::followers::connect;

#[test]
#[ignore = "slow"]
fn update_without_a_region_needs_the_override() {
    let mut cluster = Cluster::init_as(2, 0, &["--regions", "eu,us", "--partitions", "16"]);
    cluster.start_all();
    run(&cluster, 0, "bucket create b --ttl 1h");
    cluster.stop_node(2, BOUND);
    assert!(wait_until(BOUND, || cluster.metric(1, "quorate_peers_up") == Some(0)));

    let rejected = run(&cluster, 1, "bucket update b --ttl none");
    assert_says(&rejected, "--skip-unreachable-regions");
    run(&cluster, 2, "bucket update b --skip-unreachable-regions");
    run(
        &cluster,
        0,
        "bucket update b --ttl none --skip-unreachable-regions",
    );
    await_log(cluster.node(1), "skip_unreachable_regions", 1);

    for (query, status) in [
        ("", 503),
        ("?skip_unreachable_regions=false", 503),
        ("?skip_unreachable_regions=maybe", 400),
        ("?skip_unreachable_regions=true", 200),
    ] {
        let response = http()
            .put(format!("{}/v1/buckets/b{query}", cluster.origin(1)))
            .header("content-type", "application/json")
            .send(r#"{"w": 1}"#)
            .unwrap();
        assert_eq!(response.status(), status, "{query}");
    }

    let (runtime, client) = connect(cluster.client_config());
    runtime.block_on(async {
        let update = client.ensure_bucket("b").max_siblings(4);
        let error = update.clone().await.unwrap_err();
        assert_eq!(error.rejection(), Some(RejectionKind::Unavailable));
        update.skip_unreachable_regions(true).await.unwrap();
        client.ensure_bucket("new").max_siblings(4).await.unwrap();
    });
}

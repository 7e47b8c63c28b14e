//! A linearizable bucket, through the Rust client.

use std::time::Duration;

use quorate_client::{Consistency, Error, RejectionKind};
use quorate_testing::Cluster;

#[tokio::test]
async fn a_linearizable_key_has_one_value_and_increasing_fencing_tokens() -> Result<(), Error> {
    let cluster = Cluster::start(3);
    let names = cluster
        .client()
        .ensure_bucket("names")
        .consistency(Consistency::Linearizable)
        .await?;
    let shown = names.properties().await?;
    assert_eq!(shown.consistency(), Consistency::Linearizable);
    let reconfigure = cluster.client().ensure_bucket("names");
    let changed = reconfigure.consistency(Consistency::Eventual).await;
    assert_eq!(
        changed.unwrap_err().rejection(),
        Some(RejectionKind::Conflict)
    );

    let first = names
        .put("ada", "1")
        .if_absent()
        .return_fencing_token()
        .await?;
    let second = names
        .put("ada", "2")
        .context(first.value.clone())
        .return_fencing_token()
        .await?;
    let stale = names.put("ada", "3").context(first.value.clone()).await;
    assert_eq!(
        stale.unwrap_err().rejection(),
        Some(RejectionKind::ConditionFailed)
    );
    let deleted = names.delete("ada").return_fencing_token().await?;
    let again = names
        .put("ada", "4")
        .if_absent()
        .return_fencing_token()
        .await?;
    let tokens = [
        None,
        first.fencing_token(),
        second.fencing_token(),
        deleted.fencing_token(),
        again.fencing_token(),
    ];
    assert!(tokens.is_sorted_by(|a, b| a < b), "{tokens:?}");

    // A minority neither reads nor writes.
    cluster.isolate(1);
    let alone = cluster.client_at(1).bucket("names");
    let timeout = Duration::from_secs(1);
    assert!(alone.get("ada").r(1).timeout(timeout).await.is_err());
    assert!(alone.put("bob", "1").w(1).timeout(timeout).await.is_err());
    let found = cluster.client_at(2).bucket("names").get("ada").await?;
    assert_eq!(found.expect("a value").one()?.data, "4");
    Ok(())
}

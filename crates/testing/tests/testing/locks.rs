//! Tests the locks of the Rust client.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use quorate_client::{Bucket, Consistency, Error, Lock};
use quorate_testing::Cluster;
use serde_json::Value;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

const LEASE: Duration = Duration::from_secs(2);
/// The bound of each wait. Most of it is a margin for busy machines.
const WAIT_MAX: Duration = Duration::from_secs(30);

async fn create(cluster: &Cluster) -> Result<Bucket, Error> {
    let locks = cluster.client().ensure_bucket("locks");
    locks.consistency(Consistency::Linearizable).await
}

#[tokio::test]
async fn holders_exclude_each_other_and_their_tokens_rise() -> Result<(), Error> {
    let cluster = Cluster::start(3);
    create(&cluster).await?;
    let is_taken = Arc::new(AtomicBool::new(false));
    let last_token = Arc::new(AtomicU64::new(0));
    let mut clients = JoinSet::new();
    for node in 1..=3 {
        let locks = cluster.client_at(node).bucket("locks");
        let is_taken = is_taken.clone();
        let last_token = last_token.clone();
        clients.spawn(async move {
            for _ in 0..5 {
                let lock = locks.lock("k").timeout(WAIT_MAX).await?;
                assert!(!is_taken.swap(true, Ordering::SeqCst));
                let token = lock.fencing_token();
                assert!(last_token.swap(token, Ordering::SeqCst) < token);
                sleep(Duration::from_millis(10)).await;
                is_taken.store(false, Ordering::SeqCst);
                lock.release().await?;
            }
            Ok::<(), Error>(())
        });
    }
    clients.join_all().await.into_iter().collect()
}

#[tokio::test]
async fn renewals_keep_a_lock_until_it_is_dropped() -> Result<(), Error> {
    let cluster = Cluster::start(3);
    let locks = create(&cluster).await?;
    let lock = locks.lock("k").lease(LEASE).await?;
    let second = locks.lock("k").timeout(2 * LEASE).await;
    assert!(matches!(second, Err(Error::Locked { .. })), "{second:?}");
    let pid = format!("(pid {})", std::process::id());
    assert!(second.unwrap_err().to_string().ends_with(&pid));
    assert!(lock.is_held());
    let value: Option<Value> = locks.get_json("k").await?;
    let value = value.expect("it is held");
    assert_eq!(value["holder"]["lease_ms"], 2_000);

    drop(lock);
    let began = Instant::now();
    while locks.get("k").await?.is_some() {
        assert!(began.elapsed() < WAIT_MAX, "the lock is not released");
        sleep(Duration::from_millis(10)).await;
    }
    Ok(())
}

#[tokio::test]
async fn a_notification_wakes_the_next_waiter_and_a_cancelled_one_leaves() -> Result<(), Error> {
    let cluster = Cluster::start(3);
    let locks = create(&cluster).await?;
    let queue_is = async |names: &[&str]| {
        let began = Instant::now();
        loop {
            let lock: Value = locks.get_json("k").await.unwrap().unwrap();
            let waiters = lock["waiters"].as_array().unwrap().iter();
            if waiters
                .map(|it| it["name"].as_str().unwrap())
                .eq(names.iter().copied())
            {
                return;
            }
            assert!(began.elapsed() < Lock::LEASE_DEFAULT / 2, "{lock}");
            sleep(Duration::from_millis(10)).await;
        }
    };
    let first = locks.lock("k").await?;
    let cancelled = tokio::spawn(locks.lock("k").name("b").into_future());
    queue_is(&["b"]).await;
    let next = tokio::spawn(locks.lock("k").name("c").into_future());
    queue_is(&["b", "c"]).await;
    cancelled.abort();
    queue_is(&["c"]).await;
    first.release().await?;
    // Without a notification, the waiter would repeat its request after five seconds.
    let next = timeout(Duration::from_secs(4), next)
        .await
        .expect("it is woken");
    next.unwrap()?.release().await
}

#[tokio::test]
async fn a_holder_whose_renewal_hangs_learns_of_the_loss_first() -> Result<(), Error> {
    let cluster = Cluster::start(3);
    create(&cluster).await?;
    let at = |node| cluster.client_at(node).bucket("locks");
    let first = at(1).lock("k").lease(LEASE).await?;
    cluster.pause(1);
    let waiter = at(2).lock("k").timeout(WAIT_MAX).into_future();
    let mut waiter = tokio::spawn(waiter);
    tokio::select! {
        biased;
        () = first.lost() => {}
        second = &mut waiter => panic!("the waiter ended before the loss: {second:?}"),
    }
    let second = waiter.await.expect("it does not panic")?;
    assert!(second.fencing_token() > first.fencing_token());

    // Neither the late renewal nor the release of the first holder disturbs the second one.
    let value: Option<Value> = at(2).get_json("k").await?;
    cluster.resume(1);
    assert!(!first.is_held());
    let error = first.release().await.unwrap_err();
    assert!(matches!(error, Error::LockLost { .. }), "{error}");
    let after: Option<Value> = at(2).get_json("k").await?;
    assert_eq!(after, value);
    second.release().await
}

#[tokio::test]
async fn a_deleted_lock_is_lost() -> Result<(), Error> {
    let cluster = Cluster::start(3);
    let locks = create(&cluster).await?;
    let lock = locks.lock("k").lease(LEASE).await?;
    locks.delete("k").if_present().await?;
    timeout(WAIT_MAX, lock.lost()).await.expect("it is lost");
    assert!(locks.get("k").await?.is_none());
    Ok(())
}

#[tokio::test]
async fn a_release_reports_a_loss_that_no_renewal_has_noticed() -> Result<(), Error> {
    let cluster = Cluster::start(3);
    let locks = create(&cluster).await?;
    let lock = locks.lock("k").lease(100 * WAIT_MAX).await?;
    locks.delete("k").if_present().await?;
    assert!(lock.is_held());
    let error = lock.release().await.unwrap_err();
    assert!(matches!(error, Error::LockLost { .. }), "{error}");
    Ok(())
}

#[tokio::test]
async fn ordinary_buckets_other_values_and_short_leases_are_rejected() -> Result<(), Error> {
    let cluster = Cluster::start(3);
    let ordinary = cluster.client().bucket("ordinary");
    let error = ordinary.lock("k").await.unwrap_err();
    assert!(error.to_string().contains(".consistency("), "{error}");
    assert!(ordinary.get("k").await?.is_none());

    let locks = create(&cluster).await?;
    locks.put("k", "data").await?;
    let error = locks.lock("k").await.unwrap_err();
    assert!(error.to_string().contains("is not a lock"), "{error}");
    let error = locks.lock("k").lease(Duration::ZERO).await.unwrap_err();
    assert!(matches!(error, Error::InvalidRequest { .. }), "{error}");
    Ok(())
}

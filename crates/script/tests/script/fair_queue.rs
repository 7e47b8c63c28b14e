//! Who gets a child when all are busy.

use std::cell::RefCell;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_redis::Reply;
use quorate_script::{Failure, Pool, Settings};

use crate::common::{ENDLESS, owner, run, settings};

fn pool(children_max: usize) -> Pool {
    Pool::new(Settings {
        children_max,
        ..settings()
    })
}

#[tokio::test]
async fn credentials_are_served_round_robin() {
    let pool = pool(1);
    let order = RefCell::new(String::new());
    let busy = pool.runner(&owner("a")).await.unwrap();
    let requests = ["a", "a", "a", "a", "b", "b", "c"].map(async |name| {
        let _runner = pool.runner(&owner(name)).await.unwrap();
        order.borrow_mut().push_str(name);
    });
    tokio::join!(biased; join_all(requests), async { drop(busy) });
    assert_eq!(*order.borrow(), "abcabaa");
}

#[tokio::test]
async fn a_request_that_gives_up_loses_no_permit() {
    let pool = pool(1);
    let owner = owner("a");
    let busy = pool.runner(&owner).await.unwrap();
    let waiting = tokio::time::timeout(Duration::from_millis(1), pool.runner(&owner));
    assert!(waiting.await.is_err());
    drop(busy);
    assert_eq!(run(&pool, "return 1").await, Ok(Reply::Int(1)));
}

/// All clients have the same credential. Short scripts end before any endless one has reached its
/// deadline, also if there are more endless ones than children.
#[tokio::test]
async fn endless_scripts_do_not_starve_the_others() {
    for (children_max, attackers) in [(Settings::default().children_max, 4), (2, 6)] {
        let pool = pool(children_max);
        let attacks = (0..attackers).map(async |_| {
            loop {
                assert_eq!(run(&pool, ENDLESS).await, Err(Failure::Preempted));
            }
        });
        let short = async {
            for _ in 0..5 {
                assert_eq!(run(&pool, "return 1").await, Ok(Reply::Int(1)));
            }
        };
        tokio::select! {
            biased;
            _ = join_all(attacks) => {}
            () = short => {}
        }
    }
}

#[tokio::test]
async fn slow_scripts_are_not_stopped_while_nobody_waits() {
    let pool = pool(2);
    let slow = || run(&pool, "for i = 1, 2e7 do end return 1");
    for result in join_all([slow(), slow()]).await {
        assert_eq!(result, Ok(Reply::Int(1)));
    }
}

#[test]
fn futures_can_move_between_threads() {
    fn is_send(_: impl Send) {}
    is_send(run(&pool(1), ""));
}

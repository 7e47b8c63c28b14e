//! Checks the results of the client's example programs.

use std::time::Duration;

use quorate_client::Error;
use quorate_testing::Cluster;

#[allow(dead_code, unreachable_pub)]
#[path = "../../../client/examples/cart.rs"]
mod cart;
#[allow(dead_code, unreachable_pub)]
#[path = "../../../client/examples/feature_flags.rs"]
mod feature_flags;
#[allow(dead_code, unreachable_pub)]
#[path = "../../../client/examples/page_views.rs"]
mod page_views;
#[allow(dead_code, unreachable_pub)]
#[path = "../../../client/examples/presence.rs"]
mod presence;
#[allow(dead_code, unreachable_pub)]
#[path = "../../../client/examples/sessions.rs"]
mod sessions;

#[test]
fn a_stale_sibling_does_not_resurrect_a_removed_cart_item() {
    let mut phone = cart::Cart::new();
    cart::set_quantity(&mut phone, "tea", 5);
    let mut laptop = phone.clone();
    cart::set_quantity(&mut phone, "tea", 0);
    cart::set_quantity(&mut laptop, "milk", 1);
    for siblings in [vec![phone.clone(), laptop.clone()], vec![laptop, phone]] {
        let merged = cart::merge(siblings);
        assert_eq!((merged["tea"].quantity, merged["milk"].quantity), (0, 1));
    }
}

#[tokio::test]
async fn the_examples_do_what_they_say() -> Result<(), Error> {
    let cluster = Cluster::start(3);
    let client = cluster.client();
    let cart = cart::run(&client).await?;
    assert!(cart.keys().eq(["eggs", "milk"]), "{cart:?}");
    assert_eq!(page_views::run(&client).await?, 10);
    assert_eq!(page_views::run(&client).await?, 20);
    let visit = sessions::run(&client, "7d0f1b").await?;
    assert_eq!((visit.user.as_str(), visit.pages), ("ada", 2));
    assert_eq!(presence::run(&client).await?, ["ada", "grace"]);
    let age = tokio::time::timeout(Duration::from_secs(20), feature_flags::run(&client)).await;
    assert!(age.expect("the mirror shows the flag")? < Duration::from_secs(20));
    Ok(())
}

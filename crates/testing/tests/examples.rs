//! Runs the examples of the client, and the code with which its documentation begins.

use std::time::Duration;

use quorate_client::{Client, Error, Kind};
use quorate_testing::Cluster;
use serde::{Deserialize, Serialize};

#[allow(dead_code, unreachable_pub)]
#[path = "../../client/examples/cart.rs"]
mod cart;
#[allow(dead_code, unreachable_pub)]
#[path = "../../client/examples/feature_flags.rs"]
mod feature_flags;
#[allow(dead_code, unreachable_pub)]
#[path = "../../client/examples/page_views.rs"]
mod page_views;
#[allow(dead_code, unreachable_pub)]
#[path = "../../client/examples/presence.rs"]
mod presence;
#[allow(dead_code, unreachable_pub)]
#[path = "../../client/examples/sessions.rs"]
mod sessions;

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
struct User {
    name: String,
    age: u8,
}

fn merge(siblings: Vec<User>) -> User {
    siblings
        .into_iter()
        .max_by_key(|user| user.age)
        .expect("the key has a value")
}

/// The code at the beginning of the client's documentation.
async fn first_lines(client: &Client, user: &User) -> Result<Option<User>, Error> {
    let carts = client.bucket("carts").kind(Kind::Set).ensure().await?;
    carts.set("ada").add("milk").await?;

    let users = client.bucket("users");
    let put = users.put_json("ada", &user).ttl(Duration::from_secs(3600));
    put.w(2).await?;
    let read: Option<User> = users.get_json("ada").await?;
    users.update_json("ada", merge).await?;
    Ok(read)
}

#[tokio::test]
async fn the_first_lines_of_the_documentation_can_be_repeated() -> Result<(), Error> {
    let cluster = Cluster::start(3);
    let user = User {
        name: "Ada".to_owned(),
        age: 36,
    };
    for _ in 0..2 {
        let read = first_lines(&cluster.client(), &user).await?;
        assert_eq!(read, Some(user.clone()));
    }
    Ok(())
}

#[tokio::test]
async fn the_examples_do_what_they_say() -> Result<(), Error> {
    let cluster = Cluster::start(3);
    let client = cluster.client();
    let cart = cart::run(&client).await?.expect("it was filled");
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

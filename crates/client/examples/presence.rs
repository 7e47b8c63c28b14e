//! Shows who is online. Users who do not report for a while disappear by themselves.
//!
//! Run `quorate dev` in another terminal, and then `cargo run -p quorate-client --example
//! presence`.

use std::time::Duration;

use quorate_client::{Bucket, Client, Result};

/// A user reports that it is online. Users repeat this every half minute.
async fn report(online: &Bucket, user: &str) -> Result<()> {
    let put = online.put(user, "here");
    put.ttl(Duration::from_secs(60)).await?;
    Ok(())
}

/// Two users report that they are online. Returns all who are online.
pub async fn run(client: &Client) -> Result<Vec<String>> {
    let online = client.bucket("online");
    for user in ["ada", "grace"] {
        report(&online, user).await?;
    }
    online.keys().await
}

#[tokio::main]
async fn main() -> Result<()> {
    let client = Client::from_env().await?;
    println!("{} are online", run(&client).await?.join(" and "));
    Ok(())
}

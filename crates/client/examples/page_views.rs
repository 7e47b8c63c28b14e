//! Counts page views. Any node can count a view, and each view counts once, even if a response is
//! lost.
//!
//! Run `quorate dev` in another terminal, and then `cargo run -p quorate-client --example
//! page_views`.

use quorate_client::{Client, Kind, Result};

/// Counts ten views. Returns the total of all runs.
pub async fn run(client: &Client) -> Result<i64> {
    let views = client.ensure_bucket("views").kind(Kind::Counter).await?;
    let home = views.counter("home");
    for _ in 0..10 {
        home.incr().await?;
    }
    home.get().await
}

#[tokio::main]
async fn main() -> Result<()> {
    let client = Client::from_env().await?;
    println!("{} views", run(&client).await?);
    Ok(())
}

//! Keeps feature flags in memory. A look at a flag needs no request, and works while the cluster is
//! unreachable.
//!
//! Run `quorate dev` in another terminal, and then `cargo run -p quorate-client --example
//! feature_flags`.

use std::time::Duration;

use quorate_client::{Client, Mirror, Result};

/// Whether a feature is on. A feature without a flag is off.
fn is_on(flags: &Mirror, name: &str) -> Result<bool> {
    let flag = flags.get(&format!("flags/{name}"))?;
    flag.map_or(Ok(false), |flag| flag.json())
}

/// Turns a feature on, and waits until the mirror shows it. Returns how old the mirror may be.
pub async fn run(client: &Client) -> Result<Duration> {
    let settings = client.bucket("settings");
    let flags = settings.mirror("flags/").await?;
    settings.put_json("flags/new-checkout", &true).await?;
    while !is_on(&flags, "new-checkout")? {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    Ok(flags.age())
}

#[tokio::main]
async fn main() -> Result<()> {
    let age = run(&Client::from_env().await?).await?;
    println!("new checkout enabled (maximum staleness {age:?})");
    Ok(())
}

//! Web sessions that end after half an hour without a request.
//!
//! Run `quorate dev` in another terminal, and then `cargo run -p quorate-client --example
//! sessions`.

use std::time::Duration;

use quorate_client::{Bucket, Client, Result};
use serde::{Deserialize, Serialize};

const IDLE_MAX: Duration = Duration::from_secs(30 * 60);

/// A visitor's session state.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Visit {
    /// The name of the user.
    pub user: String,
    /// The number of pages that the user has seen.
    pub pages: u32,
}

/// Merges concurrent versions: the one with the most pages is the latest.
fn merge(siblings: Vec<Visit>) -> Visit {
    let latest = siblings.into_iter().max_by_key(|visit| visit.pages);
    latest.unwrap_or_default()
}

/// Handles a request of a visitor. Half an hour begins anew.
async fn view_page(sessions: &Bucket, id: &str) -> Result<Visit> {
    let visit = sessions.update_json(id, |siblings| {
        let visit = merge(siblings);
        Visit {
            pages: visit.pages + 1,
            ..visit
        }
    });
    visit.ttl(IDLE_MAX).await
}

/// A user logs in, looks at two pages, and logs out. Returns the state before the logout.
pub async fn run(client: &Client, id: &str) -> Result<Visit> {
    let sessions = client.bucket("sessions");
    let visit = Visit {
        user: "ada".to_owned(),
        pages: 0,
    };
    sessions.put_json(id, &visit).ttl(IDLE_MAX).await?;
    view_page(&sessions, id).await?;
    let visit = view_page(&sessions, id).await?;
    sessions.delete(id).await?;
    Ok(visit)
}

#[tokio::main]
async fn main() -> Result<()> {
    let client = Client::from_env().await?;
    println!("{:?}", run(&client, "7d0f1b").await?);
    Ok(())
}

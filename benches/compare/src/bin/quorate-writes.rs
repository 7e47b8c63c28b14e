//! Increments a counter with the Rust client's defaults, for `benches/measure-writes`.
//!
//! Each input line starts one increment. Each output line reports a completed increment: `ok`, or
//! the error. `QUORATE_CONFIG` selects the cluster.

use std::{io, thread};

use quorate_client::{Client, Error};
use tokio::sync::mpsc;

const BUCKET: &str = "bench";
const KEY: &str = "key";

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    let client = Client::from_env().await?;
    let (sender, mut requests) = mpsc::unbounded_channel();
    thread::spawn(move || {
        for _ in io::stdin().lines().map_while(Result::ok) {
            sender.send(()).expect("the receiver outlives the input");
        }
    });
    while requests.recv().await.is_some() {
        let bucket = client.bucket(BUCKET);
        tokio::spawn(async move {
            match bucket.counter(KEY).incr().await {
                Ok(_) => println!("ok"),
                Err(error) => println!("{}", error.to_string().escape_debug()),
            }
        });
    }
    Ok(())
}

//! Calls the Rust client's write methods with their defaults, for `benches/measure-writes`.
//!
//! Each input line names a workload, and starts one operation. Each output line reports a completed
//! operation: `ok`, or the error. `QUORATE_CONFIG` selects the cluster.

use std::collections::BTreeMap;
use std::time::Duration;
use std::{io, thread};

use quorate_client::{Client, Error, Session};
use tokio::sync::mpsc;

const BUCKET: &str = "bench";
const KEY: &str = "key";

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    let client = Client::from_env().await?;
    let session = Session::default();
    let (sender, mut workloads) = mpsc::unbounded_channel();
    thread::spawn(move || {
        for line in io::stdin().lines().map_while(Result::ok) {
            sender.send(line).expect("the receiver outlives the input");
        }
    });
    while let Some(workload) = workloads.recv().await {
        let client = client.clone();
        let session = session.clone();
        tokio::spawn(async move {
            match write(&client, &session, &workload).await {
                Ok(()) => println!("ok"),
                Err(error) => println!("{}", error.to_string().escape_debug()),
            }
        });
    }
    Ok(())
}

async fn write(
    client: &Client,
    session: &Session,
    workload: &str,
) -> Result<(), Box<dyn std::error::Error>> {
    let bucket = client.bucket(BUCKET);
    let unique = format!("{:016x}", rand::random::<u64>());
    match workload {
        "incr" => {
            bucket.counter(KEY).incr().await?;
        }
        "100-counters" => {
            let fields: BTreeMap<_, _> = (0..100)
                .map(|n| (format!("{n}_counter"), BTreeMap::from([("increment", 1)])))
                .collect();
            bucket.map(KEY).update(&fields).await?;
        }
        "put" => {
            bucket.put(KEY, unique).await?;
        }
        "session" => {
            let bucket = client.in_session(session).bucket(BUCKET);
            bucket.put_json(KEY, &unique).await?;
        }
        "delete" => {
            bucket.delete(KEY).await?;
            bucket.put(KEY, unique).if_absent().await?;
        }
        "update" => {
            let update = |_: Vec<String>| unique.clone();
            bucket.update_json(KEY, update).await?;
        }
        "batch" => {
            let first = bucket.put("group/a", unique.clone());
            let second = bucket.put("group/b", unique);
            bucket.batch().write(first).write(second).await?;
        }
        "expire" => {
            if !bucket.expire(KEY, Duration::from_secs(3_600)).await? {
                bucket.put(KEY, unique).await?;
            }
            bucket.persist(KEY).await?;
        }
        "set" => {
            bucket.set(KEY).add_all(["kept", &unique]).await?;
            bucket.set(KEY).remove(unique).await?;
        }
        "map" => {
            let map = bucket.map(KEY);
            map.register("kept").set(&unique).await?;
            map.flag(&unique).set(true).await?;
            map.flag(&unique).delete().await?;
        }
        "reset" => {
            bucket.counter(KEY).incr().await?;
            bucket.counter(KEY).delete().await?;
        }
        "bounded" => {
            bucket.counter(KEY).incr().max(1_000_000_000).await?;
        }
        "lock" => {
            let lock = bucket.lock(KEY).await?;
            lock.release().await?;
        }
        _ => return Err(format!("unsupported workload: {workload}").into()),
    }
    Ok(())
}

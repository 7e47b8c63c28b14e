//! Compare-and-set: etcd's transaction, and a put with a context in Quorate's bucket `cas`. In a
//! linearizable bucket, the context is a condition.

use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::select_ok;
use hyper::{Request, StatusCode};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use quorate_client::Context;
use rand::{Rng, RngExt};
use tokio::time::{sleep, timeout};

use crate::protobuf::{bytes_field, bytes_of, number_field, number_of};
use crate::{Client, Result, VALUE_BYTES, connect, grpc, send};

/// The keys of each client without contention.
const KEYS_PER_CLIENT: usize = 16;
/// After a kill, attempts begin at this interval, because earlier ones may wait for a timeout.
const ATTEMPT_INTERVAL: Duration = Duration::from_millis(50);
const FAILOVER_MAX: Duration = Duration::from_secs(20);
const UNSUPPORTED: &str = "this store has no such measurement";

/// The expected version in a compare-and-set: an etcd revision or a Quorate context.
type Version = Bytes;

/// The keys of one client, each with the version that the client has last written.
pub(crate) struct ClientKeyVersions(Vec<(usize, Version)>);

impl ClientKeyVersions {
    /// Writes the keys of the client with this index. None of them is the contended key 0.
    pub(crate) async fn write(client: &mut Client, index: usize) -> Result<ClientKeyVersions> {
        let mut keys = Vec::new();
        for key in (1 + index * KEYS_PER_CLIENT..).take(KEYS_PER_CLIENT) {
            keys.push((key, client.update(key).await?));
        }
        Ok(ClientKeyVersions(keys))
    }

    /// Replaces a random key with one compare-and-set.
    pub(crate) async fn replace_one(&mut self, client: &mut Client) -> Result<()> {
        let (key, version) = &mut self.0[rand::rng().random_range(0..KEYS_PER_CLIENT)];
        *version = match client.compare_and_set(*key, version).await? {
            Some(next) => next,
            // The last write of an earlier load has arrived late.
            None => client.update(*key).await?,
        };
        Ok(())
    }
}

/// Kills the owner of a key, or the leader. Returns the time until another process has updated it.
pub(crate) async fn failover(store: &str, addresses: &str, pids: &[u32]) -> Result<Duration> {
    let addresses: Vec<&str> = addresses.split(',').collect();
    let mut leader = None;
    for (index, address) in addresses.iter().enumerate() {
        let mut client = connect(store, address, 1).await?.remove(0);
        client.update(0).await?;
        if client.leads(index + 1).await? {
            leader = Some(index);
        }
    }
    let leader = leader.ok_or("no process leads")?;
    let pid = *pids.get(leader).ok_or("too few process ids")?;
    kill(Pid::from_raw(pid.try_into()?), Signal::SIGKILL)?;
    let killed = Instant::now();

    let attempts = FAILOVER_MAX.div_duration_f64(ATTEMPT_INTERVAL) as usize;
    let attempts = (0..attempts).map(|attempt| {
        let survivor = leader + 1 + attempt % (addresses.len() - 1);
        let address = addresses[survivor % addresses.len()];
        Box::pin(async move {
            sleep(ATTEMPT_INTERVAL * attempt as u32).await;
            let mut client = connect(store, address, 1).await?.remove(0);
            client.update(0).await
        })
    });
    let _ = timeout(FAILOVER_MAX, select_ok(attempts)).await??;
    Ok(killed.elapsed())
}

impl Client {
    /// Repeats a get and a compare-and-set, until that succeeds.
    pub(crate) async fn update(&mut self, key: usize) -> Result<Version> {
        loop {
            let version = self.version(key).await?;
            if let Some(next) = self.compare_and_set(key, &version).await? {
                return Ok(next);
            }
        }
    }

    /// Reads a key linearizably.
    async fn version(&mut self, key: usize) -> Result<Version> {
        match self {
            Client::Etcd(member) => {
                let request = bytes_field(1, format!("{key:016}").as_bytes());
                let response = grpc(member, "KV/Range", &request).await?;
                // RangeResponse.kvs, and KeyValue.mod_revision
                Ok(number_of(bytes_of(&response, 2), 3).to_string().into())
            }
            Client::Http(node) => {
                let request = Request::get(path(key));
                let response = send(node, request, Vec::new(), Some(StatusCode::NOT_FOUND)).await?;
                Ok(header(&response, "quorate-context")?.into())
            }
            Client::Quorate(bucket) => {
                let found = bucket.get(format!("{key:016}")).await?;
                Ok(found.map(|found| found.context.into()).unwrap_or_default())
            }
            _ => Err(UNSUPPORTED.into()),
        }
    }

    /// Writes a random value if the key has this version. Returns the new version in that case.
    async fn compare_and_set(&mut self, key: usize, version: &Version) -> Result<Option<Version>> {
        let mut value = vec![0; VALUE_BYTES];
        rand::rng().fill_bytes(&mut value);
        match self {
            Client::Etcd(member) => {
                let key = format!("{key:016}");
                // Compare: the target MOD, the key, and mod_revision
                let compare = [
                    number_field(2, 2),
                    bytes_field(3, key.as_bytes()),
                    number_field(6, str::from_utf8(version)?.parse()?),
                ];
                let put = [bytes_field(1, key.as_bytes()), bytes_field(2, &value)];
                // TxnRequest: compare, and success with RequestOp.request_put
                let request = [
                    bytes_field(1, &compare.concat()),
                    bytes_field(2, &bytes_field(2, &put.concat())),
                ];
                let response = grpc(member, "KV/Txn", &request.concat()).await?;
                // TxnResponse.succeeded, and the revision in its header
                let revision = number_of(bytes_of(&response, 1), 3);
                Ok((number_of(&response, 2) == 1).then(|| revision.to_string().into()))
            }
            Client::Http(node) => {
                let request = match &version[..] {
                    b"none" => Request::put(path(key)).header("if-none-match", "*"),
                    _ => Request::put(path(key)).header("quorate-context", &version[..]),
                };
                let conflict = StatusCode::PRECONDITION_FAILED;
                let response = send(node, request, value, Some(conflict)).await?;
                if response.status == conflict {
                    return Ok(None);
                }
                // Only linearizable buckets return a token.
                header(&response, "quorate-fencing-token")?;
                Ok(Some(header(&response, "quorate-context")?.into()))
            }
            Client::Quorate(bucket) => {
                let put = bucket.put(format!("{key:016}"), value);
                let context = Context::from(version.clone());
                match put.if_unchanged(context).await {
                    Err(error) if error.is_condition_failed() => Ok(None),
                    context => Ok(Some(context?.into())),
                }
            }
            _ => Err(UNSUPPORTED.into()),
        }
    }

    /// Whether the process of this client, which has this number, is the leader or owns key 0.
    async fn leads(&mut self, number: usize) -> Result<bool> {
        match self {
            Client::Etcd(member) => {
                let status = grpc(member, "Maintenance/Status", &[]).await?;
                // StatusResponse.leader, and the member_id in its header
                Ok(number_of(&status, 4) == number_of(bytes_of(&status, 1), 2))
            }
            Client::Http(node) => {
                let request = Request::get(format!("{}?explain=true", path(0)));
                let response = send(node, request, Vec::new(), None).await?;
                let coordinator = format!(r#""coordinator":"node-{number}""#);
                Ok(header(&response, "quorate-explain")?.contains(&coordinator))
            }
            _ => Err(UNSUPPORTED.into()),
        }
    }
}

fn path(key: usize) -> String {
    format!("/v1/buckets/cas/keys/{key:016}")
}

fn header(response: &hyper::http::response::Parts, name: &str) -> Result<String> {
    let value = response
        .headers
        .get(name)
        .ok_or_else(|| format!("Quorate's response has no header {name}"))?;
    Ok(value.to_str()?.to_owned())
}

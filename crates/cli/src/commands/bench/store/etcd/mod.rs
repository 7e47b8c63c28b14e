//! etcd's gRPC API, for `scripts/compare`. Reads are linearizable, and a context is a revision.

mod protobuf;

use std::cell::Cell;

use bytes::{Buf, Bytes};
use http_body_util::{BodyExt, Full};
use hyper::Request;
use hyper::client::conn::http2::{self, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::TcpStream;

use self::protobuf::{bytes_field, bytes_of, number_field, number_of};
use super::{ErrorKind, Found, PutMode, RequestError};
use crate::commands::bench::BenchArgs;
use crate::failure::Failure;

/// A gRPC message begins with a compression flag and its length.
const PREFIX_BYTES: usize = 5;

pub(crate) struct EtcdStore {
    /// One connection per member, because gRPC multiplexes requests.
    members: Vec<SendRequest<Full<Bytes>>>,
    next: Cell<usize>,
}

impl EtcdStore {
    pub(super) async fn connect(args: &BenchArgs) -> Result<EtcdStore, Failure> {
        let mut members = Vec::new();
        for url in &args.urls {
            let failure = |error| Failure::io(format_args!("connect to {url}"), &error);
            let stream = TcpStream::connect(url.authority()).await.map_err(failure)?;
            stream.set_nodelay(true).map_err(failure)?;
            let handshake = http2::handshake(TokioExecutor::new(), TokioIo::new(stream));
            let (member, connection) = handshake.await.map_err(Failure::new)?;
            tokio::spawn(connection);
            members.push(member);
        }
        Ok(EtcdStore {
            members,
            next: Cell::new(0),
        })
    }

    pub(super) async fn get(&self, key: &str) -> Result<Option<Found>, RequestError> {
        let response = self.call("Range", &bytes_field(1, key.as_bytes())).await?;
        // RangeResponse.kvs, with KeyValue.value and KeyValue.mod_revision
        let pair = bytes_of(&response, 2);
        Ok((!pair.is_empty()).then(|| Found {
            value_bytes: Some(bytes_of(pair, 5).len()),
            context: context_of(number_of(pair, 3)),
        }))
    }

    pub(super) async fn put(
        &self,
        key: &str,
        value: &[u8],
        mode: PutMode,
    ) -> Result<Bytes, RequestError> {
        let put = [bytes_field(1, key.as_bytes()), bytes_field(2, value)].concat();
        let response = match mode {
            PutMode::Context(mut context) if !context.is_empty() => {
                self.compare_and_set(key, context.get_u64(), &put).await?
            }
            PutMode::Context(_) | PutMode::Blind => self.call("Put", &put).await?,
            PutMode::IfAbsent => self.compare_and_set(key, 0, &put).await?,
        };
        // ResponseHeader.revision
        Ok(context_of(number_of(bytes_of(&response, 1), 3)))
    }

    /// Sends a put in a transaction that requires the key to have this revision.
    async fn compare_and_set(
        &self,
        key: &str,
        revision: u64,
        put: &[u8],
    ) -> Result<Bytes, RequestError> {
        // Compare: the target MOD, the key, and mod_revision
        let compare = [
            number_field(2, 2),
            bytes_field(3, key.as_bytes()),
            number_field(6, revision),
        ];
        // TxnRequest: compare, and success with RequestOp.request_put
        let request = [
            bytes_field(1, &compare.concat()),
            bytes_field(2, &bytes_field(2, put)),
        ];
        let response = self.call("Txn", &request.concat()).await?;
        // TxnResponse.succeeded
        if number_of(&response, 2) != 1 {
            return Err(RequestError::new(ErrorKind::Conflict, "key has changed"));
        }
        Ok(response)
    }

    /// Calls a method of the service `KV` at the next member, and returns the response message.
    async fn call(&self, method: &str, message: &[u8]) -> Result<Bytes, RequestError> {
        let index = self.next.get();
        self.next.set((index + 1) % self.members.len());
        let body = [&[0], &(message.len() as u32).to_be_bytes()[..], message].concat();
        let request = Request::post(format!("http://etcd/etcdserverpb.KV/{method}"))
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .body(Full::from(body))
            .map_err(RequestError::failed)?;
        let response = self.members[index].clone().send_request(request).await;
        let (head, body) = response.map_err(RequestError::failed)?.into_parts();
        let body = body.collect().await.map_err(RequestError::failed)?;
        // If a call fails at once, there are no trailers, and the status is in the header.
        let headers = body.trailers().unwrap_or(&head.headers);
        let status = headers.get("grpc-status");
        if status.is_none_or(|status| status != "0") {
            return Err(RequestError::failed(format!("etcd returned {headers:?}")));
        }
        let body = body.to_bytes();
        Ok(body.slice(PREFIX_BYTES.min(body.len())..))
    }
}

fn context_of(revision: u64) -> Bytes {
    Bytes::copy_from_slice(&revision.to_be_bytes())
}

//! Quorate's HTTP API, over HTTP/1.1.

use std::time::UNIX_EPOCH;

use bytes::Bytes;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use quorate_client::internal::generate_op_id;
use quorate_protocol::Quorum;
use serde_json::Value as Json;

use super::endpoints::Endpoints;
use super::{ErrorKind, Found, PutMode, RequestError};
use crate::commands::bench::BenchArgs;
use crate::failure::Failure;

const HEADERS_MAX: usize = 64;
const JSON_HEADER: &str = "content-type: application/json\r\n";
const SIBLINGS_STATUS: u16 = 300;

pub(crate) struct HttpStore {
    endpoints: Endpoints,
    /// The header line with the token, or nothing.
    authorization: String,
    bucket_path: String,
    read_query: String,
    write_query: String,
}

#[derive(Debug)]
struct Response {
    status: u16,
    context: Bytes,
    body: Vec<u8>,
    keep_alive: bool,
}

impl HttpStore {
    pub(super) fn new(args: &BenchArgs) -> Result<HttpStore, Failure> {
        let authorization = match args.read_token()? {
            Some(token) => format!("authorization: Bearer {token}\r\n"),
            None => String::new(),
        };
        let bucket = utf8_percent_encode(&args.bucket, NON_ALPHANUMERIC);
        let write = args.write;
        Ok(HttpStore {
            endpoints: Endpoints::resolve(args)?,
            authorization,
            bucket_path: format!("/v1/buckets/{bucket}"),
            read_query: query(args, &[("r", args.read.r), ("pr", args.read.pr)]),
            write_query: query(args, &[("w", write.w), ("pw", write.pw), ("dw", write.dw)]),
        })
    }

    pub(super) async fn get(&self, key: &str) -> Result<Option<Found>, RequestError> {
        let target = format!("{}/keys/{key}{}", self.bucket_path, self.read_query);
        let response = self.send("GET", &target, "", &[]).await?;
        // A missing bucket has the same status.
        if response.status == 404 && response.problem("type").ends_with(":key-not-found") {
            return Ok(None);
        }
        response.check()?;
        Ok(Some(Found {
            value_bytes: (response.status != SIBLINGS_STATUS).then_some(response.body.len()),
            context: response.context,
        }))
    }

    pub(super) async fn put(
        &self,
        key: &str,
        value: &[u8],
        mode: PutMode,
    ) -> Result<Bytes, RequestError> {
        let header = match mode {
            PutMode::Context(context) if !context.is_empty() => {
                format!("quorate-context: {}\r\n", String::from_utf8_lossy(&context))
            }
            // HTTP clients usually write a new key without a context.
            PutMode::Context(_) | PutMode::Blind => String::new(),
            PutMode::IfAbsent => "if-none-match: *\r\n".to_owned(),
        };
        let target = format!("{}/keys/{key}{}", self.bucket_path, self.write_query);
        let response = self.send("PUT", &target, &header, value).await?;
        response.check()?;
        Ok(response.context)
    }

    pub(super) async fn increment(&self, key: &str) -> Result<(), RequestError> {
        let target = format!("{}/crdt/{key}{}", self.bucket_path, self.write_query);
        let op_id = generate_op_id(UNIX_EPOCH.elapsed().unwrap_or_default());
        let body = format!(r#"{{"increment":1,"op_id":"{op_id}"}}"#);
        let response = self.send("POST", &target, JSON_HEADER, body.as_bytes());
        response.await?.check()
    }

    /// Sends a method, a path, and optionally a JSON body.
    pub(super) async fn send_custom(&self, words: &[String]) -> Result<(), RequestError> {
        let (header, body) = match words.get(2) {
            Some(body) => (JSON_HEADER, body.as_str()),
            None => ("", ""),
        };
        let response = self.send(&words[0], &words[1], header, body.as_bytes());
        response.await?.check()
    }

    /// `headers` consists of complete lines.
    async fn send(
        &self,
        method: &str,
        target: &str,
        headers: &str,
        body: &[u8],
    ) -> Result<Response, RequestError> {
        let endpoint = self.endpoints.choose();
        let host = endpoint.url().authority();
        let authorization = &self.authorization;
        let length = match body.len() {
            0 if method == "GET" => String::new(),
            bytes => format!("content-length: {bytes}\r\n"),
        };
        let head = format!(
            "{method} {target} HTTP/1.1\r\nhost: {host}\r\n{authorization}{headers}{length}\r\n"
        );
        let request = [head.as_bytes(), body].concat();
        let mut connection = match endpoint.take_idle() {
            Some(connection) => connection,
            None => endpoint.connect().await?,
        };
        let response = connection.exchange(&request, Response::parse).await?;
        if response.keep_alive {
            endpoint.release(connection);
        }
        Ok(response)
    }
}

/// Returns the query string with `--timeout` and these quorums, as far as they are set.
fn query(args: &BenchArgs, quorums: &[(&str, Option<Quorum>)]) -> String {
    let mut parameters = Vec::new();
    for (name, quorum) in quorums {
        parameters.extend(quorum.map(|quorum| format!("{name}={quorum}")));
    }
    if let Some(timeout) = args.timeout.timeout {
        parameters.push(format!("timeout={}ms", timeout.as_millis()));
    }
    if parameters.is_empty() {
        return String::new();
    }
    format!("?{}", parameters.join("&"))
}

impl Response {
    /// Returns `None` if the response is incomplete.
    fn parse(received: &[u8]) -> Result<Option<Response>, RequestError> {
        let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
        let mut head = httparse::Response::new(&mut headers);
        let parsed = head
            .parse(received)
            .map_err(|error| RequestError::failed(format_args!("invalid response: {error}")))?;
        let httparse::Status::Complete(head_bytes) = parsed else {
            return Ok(None);
        };
        let header = |name: &str| {
            let mut headers = head.headers.iter();
            let found = headers.find(|header| header.name.eq_ignore_ascii_case(name))?;
            str::from_utf8(found.value).ok()
        };
        if header("transfer-encoding").is_some() {
            return Err(RequestError::failed("streamed responses are not supported"));
        }
        let body_bytes = header("content-length")
            .map_or(Ok(0), str::parse::<usize>)
            .map_err(|_| RequestError::failed("invalid response: malformed content-length"))?;
        let Some(body) = received[head_bytes..].get(..body_bytes) else {
            return Ok(None);
        };
        let context = header("quorate-context").unwrap_or_default();
        Ok(Some(Response {
            status: head.code.unwrap_or_default(),
            context: Bytes::copy_from_slice(context.as_bytes()),
            body: body.to_vec(),
            keep_alive: header("connection") != Some("close"),
        }))
    }

    /// Fails unless the status is a success.
    fn check(&self) -> Result<(), RequestError> {
        let kind = match self.status {
            200..=SIBLINGS_STATUS => return Ok(()),
            412 => ErrorKind::Conflict,
            400..500 | 503 | 507 => ErrorKind::Rejected,
            _ => ErrorKind::Failed,
        };
        let message = format!("HTTP {}: {}", self.status, self.problem("detail"));
        Err(RequestError::new(kind, message))
    }

    /// Returns a member of the problem document in the body.
    fn problem(&self, member: &str) -> String {
        let problem: Json = serde_json::from_slice(&self.body).unwrap_or_default();
        let text = problem[member].as_str();
        text.unwrap_or("no problem document").to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_response_is_complete_with_its_last_byte() {
        let bytes = b"HTTP/1.1 200 OK\r\nContent-Length: 3\r\nconnection: close\r\n\r\nabc";
        for end in 0..bytes.len() {
            assert!(Response::parse(&bytes[..end]).unwrap().is_none(), "{end}");
        }
        let response = Response::parse(bytes).unwrap().unwrap();
        assert_eq!(response.body, b"abc");
        assert!(!response.keep_alive);
    }

    #[test]
    fn responses_of_unknown_length_are_errors() {
        for response in [
            "-ERR unknown command\r\n",
            "HTTP/1.1 200 OK\r\ncontent-length: -1\r\n\r\n",
            "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n",
        ] {
            assert!(Response::parse(response.as_bytes()).is_err(), "{response}");
        }
    }
}

//! Quorate's HTTP API, over HTTP/1.1.

use std::time::UNIX_EPOCH;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use quorate_client::internal::generate_op_id;
use quorate_protocol::Quorum;
use serde::Deserialize;
use serde_json::{Value as Json, json};

use super::endpoints::Endpoints;
use super::{ErrorKind, Found, KeyValue, PutMode, RequestError};
use crate::commands::bench::BenchArgs;
use crate::failure::Failure;

const HEADERS_MAX: usize = 64;
const JSON_HEADER: &str = "content-type: application/json\r\n";
const SIBLINGS_STATUS: u16 = 300;

pub(crate) struct HttpStore {
    endpoints: Endpoints,
    /// The header line with the token, or nothing.
    authorization: String,
    bucket: String,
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

#[derive(Deserialize)]
struct BatchResponse {
    results: Vec<BatchResult>,
}

#[derive(Deserialize)]
struct BatchResult {
    status: u16,
    /// The problem document of a failed operation.
    #[serde(default)]
    error: Json,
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
            bucket: args.bucket.clone(),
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

    pub(super) async fn get_batch(&self, keys: &[String]) -> Result<usize, RequestError> {
        let gets = keys
            .iter()
            .map(|key| json!({"op": "get", "bucket": self.bucket, "key": key}));
        self.send_batch(gets.collect(), &self.read_query).await
    }

    pub(super) async fn put_batch(&self, entries: Vec<KeyValue>) -> Result<(), RequestError> {
        let puts = entries.into_iter().map(|(key, value)| {
            let value = STANDARD.encode(value);
            json!({"op": "put", "bucket": self.bucket, "key": key, "value_base64": value})
        });
        self.send_batch(puts.collect(), &self.write_query).await?;
        Ok(())
    }

    /// Returns the number of operations that succeeded. The others have not found their key.
    async fn send_batch(&self, operations: Json, query: &str) -> Result<usize, RequestError> {
        let target = format!("/v1/batch{query}");
        let body = format!(r#"{{"ops":{operations}}}"#);
        let response = self.send("POST", &target, JSON_HEADER, body.as_bytes());
        let response = response.await?;
        response.check()?;
        count_batch_successes(&response.body)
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

/// Fails if an operation has failed for another reason than a missing key.
fn count_batch_successes(body: &[u8]) -> Result<usize, RequestError> {
    let batch: BatchResponse = serde_json::from_slice(body)
        .map_err(|error| RequestError::failed(format_args!("invalid response: {error}")))?;
    let mut successes = 0;
    for BatchResult { status, error } in batch.results {
        let problem = |member: &str| error[member].as_str().unwrap_or_default();
        if status <= SIBLINGS_STATUS {
            successes += 1;
        } else if !problem("type").ends_with(":key-not-found") {
            let message = format!("HTTP {status}: {}", problem("detail"));
            return Err(RequestError::failed(message));
        }
    }
    Ok(successes)
}

/// Decodes a chunked body without trailers. Returns `None` if it is incomplete.
fn decode_chunks(mut remaining: &[u8]) -> Result<Option<Vec<u8>>, RequestError> {
    let mut chunks = Vec::new();
    loop {
        let parsed = httparse::parse_chunk_size(remaining)
            .map_err(|_| RequestError::failed("invalid response: malformed chunk size"))?;
        let httparse::Status::Complete((line_bytes, chunk_bytes)) = parsed else {
            return Ok(None);
        };
        let chunk_bytes = usize::try_from(chunk_bytes).unwrap_or(usize::MAX);
        let Some((chunk, rest)) = remaining[line_bytes..].split_at_checked(chunk_bytes) else {
            return Ok(None);
        };
        remaining = match rest {
            [b'\r', b'\n', rest @ ..] => rest,
            [] | [b'\r'] => return Ok(None),
            _ => return Err(RequestError::failed("invalid response: malformed chunk")),
        };
        if chunk.is_empty() {
            return Ok(Some(chunks.concat()));
        }
        chunks.push(chunk);
    }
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
        let body = if header("transfer-encoding").is_some() {
            decode_chunks(&received[head_bytes..])?
        } else {
            let body_bytes = header("content-length")
                .map_or(Ok(0), str::parse::<usize>)
                .map_err(|_| RequestError::failed("invalid response: malformed content-length"))?;
            received[head_bytes..].get(..body_bytes).map(<[u8]>::to_vec)
        };
        let Some(body) = body else {
            return Ok(None);
        };
        let context = header("quorate-context").unwrap_or_default();
        Ok(Some(Response {
            status: head.code.unwrap_or_default(),
            context: Bytes::copy_from_slice(context.as_bytes()),
            body,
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
        for rest in [
            "Content-Length: 3\r\n\r\nabc",
            "transfer-encoding: chunked\r\n\r\n2\r\nab\r\n1\r\nc\r\n0\r\n\r\n",
        ] {
            let bytes = format!("HTTP/1.1 200 OK\r\nconnection: close\r\n{rest}").into_bytes();
            for end in 0..bytes.len() {
                assert!(Response::parse(&bytes[..end]).unwrap().is_none(), "{end}");
            }
            let response = Response::parse(&bytes).unwrap().unwrap();
            assert_eq!(response.body, b"abc");
            assert!(!response.keep_alive);
        }
    }

    #[test]
    fn a_batch_fails_with_any_operation_except_for_a_missing_key() {
        let count = |result: Json| {
            let body = json!({"results": [{"status": 200, "siblings": []}, result]});
            count_batch_successes(body.to_string().as_bytes()).map_err(|error| error.message)
        };
        assert_eq!(count(json!({"status": 204})), Ok(2));
        let missing = json!({"type": "urn:quorate:problem:key-not-found"});
        assert_eq!(count(json!({"status": 404, "error": missing})), Ok(1));
        let overloaded = json!({"status": 503, "error": {"detail": "overloaded"}});
        assert_eq!(count(overloaded), Err("HTTP 503: overloaded".to_owned()));
        assert!(count_batch_successes(b"{").is_err());
    }

    #[test]
    fn responses_of_unknown_length_are_errors() {
        for response in [
            "-ERR unknown command\r\n",
            "HTTP/1.1 200 OK\r\ncontent-length: -1\r\n\r\n",
            "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\nx\r\n",
            "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n1\r\nabc",
        ] {
            assert!(Response::parse(response.as_bytes()).is_err(), "{response}");
        }
    }
}

//! The Redis protocol (RESP2), for Quorate's Redis frontend and for other servers that speak it.

use bytes::Bytes;
use resp_rs::ParseError;
use resp_rs::resp2::{Frame, frame_to_bytes, parse_frame};

use super::endpoints::{Connection, Endpoint, Endpoints};
use super::{ErrorKind, Found, KeyValue, PutMode, RequestError};
use crate::commands::bench::BenchArgs;
use crate::failure::Failure;

/// Without a timeout, Kvrocks may leave the last writes before a pause waiting.
const WAIT_TIMEOUT_MS: &str = "1000";

/// The words of a command.
type Command = Vec<Bytes>;

pub(crate) struct RedisStore {
    endpoints: Endpoints,
    token: Option<String>,
    /// The number of replicas that must acknowledge a write.
    wait: Option<u16>,
}

impl RedisStore {
    pub(super) fn new(args: &BenchArgs) -> Result<RedisStore, Failure> {
        Ok(RedisStore {
            endpoints: Endpoints::resolve(args)?,
            token: args.read_token()?,
            wait: args.wait,
        })
    }

    pub(super) async fn get(&self, key: &str) -> Result<Option<Found>, RequestError> {
        let replies = self.send(vec![command(&["GET", key])]).await?;
        Ok(replies[0].as_bytes().map(|value| Found {
            value_bytes: Some(value.len()),
            context: Bytes::new(),
        }))
    }

    pub(super) async fn put(
        &self,
        key: &str,
        value: Vec<u8>,
        mode: PutMode,
    ) -> Result<Bytes, RequestError> {
        let mut set = set_command(key, value);
        if matches!(mode, PutMode::IfAbsent) {
            set.push("NX".into());
        }
        if self.write(vec![set]).await?.is_null() {
            return Err(RequestError::new(ErrorKind::Conflict, "key exists"));
        }
        Ok(Bytes::new())
    }

    pub(super) async fn get_batch(&self, keys: &[String]) -> Result<usize, RequestError> {
        let gets = keys.iter().map(|key| command(&["GET", key]));
        let replies = self.send(gets.collect()).await?;
        Ok(replies.iter().filter(|reply| !reply.is_null()).count())
    }

    pub(super) async fn put_batch(&self, entries: Vec<KeyValue>) -> Result<(), RequestError> {
        let sets = entries
            .into_iter()
            .map(|(key, value)| set_command(&key, value));
        self.write(sets.collect()).await.map(drop)
    }

    pub(super) async fn increment(&self, key: &str) -> Result<(), RequestError> {
        self.write(vec![command(&["INCR", key])]).await.map(drop)
    }

    pub(super) async fn send_custom(&self, words: Vec<String>) -> Result<(), RequestError> {
        let command = words.into_iter().map(Bytes::from).collect();
        self.write(vec![command]).await.map(drop)
    }

    /// Sends commands, followed by one `WAIT` if requested. Returns the first reply.
    async fn write(&self, mut commands: Vec<Command>) -> Result<Frame, RequestError> {
        if let Some(replicas) = self.wait {
            commands.push(command(&["WAIT", &replicas.to_string(), WAIT_TIMEOUT_MS]));
        }
        let mut replies = self.send(commands).await?;
        if let Some(replicas) = self.wait
            && replies.last().and_then(Frame::as_integer) < Some(replicas.into())
        {
            return Err(RequestError::failed("too few replicas acknowledged"));
        }
        Ok(replies.swap_remove(0))
    }

    async fn send(&self, commands: Vec<Command>) -> Result<Vec<Frame>, RequestError> {
        let endpoint = self.endpoints.choose();
        let mut connection = match endpoint.take_idle() {
            Some(connection) => connection,
            None => self.connect(endpoint).await?,
        };
        let replies = exchange(&mut connection, commands).await?;
        endpoint.release(connection);
        check(&replies)?;
        Ok(replies)
    }

    /// Opens a connection, authenticates, and selects the database in the URL's path.
    async fn connect(&self, endpoint: &Endpoint) -> Result<Connection, RequestError> {
        let mut connection = endpoint.connect().await?;
        let mut commands = Vec::new();
        if let Some(token) = &self.token {
            commands.push(command(&["AUTH", token]));
        }
        let database = endpoint.url().path().trim_start_matches('/');
        if !database.is_empty() {
            commands.push(command(&["SELECT", database]));
        }
        if !commands.is_empty() {
            check(&exchange(&mut connection, commands).await?)?;
        }
        Ok(connection)
    }
}

fn command(words: &[&str]) -> Command {
    words
        .iter()
        .map(|word| Bytes::copy_from_slice(word.as_bytes()))
        .collect()
}

fn set_command(key: &str, value: Vec<u8>) -> Command {
    let mut set = command(&["SET", key]);
    set.push(value.into());
    set
}

/// Sends the commands as a pipeline, and returns one reply for each.
async fn exchange(
    connection: &mut Connection,
    commands: Vec<Command>,
) -> Result<Vec<Frame>, RequestError> {
    let count = commands.len();
    let mut request = Vec::new();
    for command in commands {
        let words = command.into_iter().map(Some).map(Frame::BulkString);
        request.extend_from_slice(&frame_to_bytes(&Frame::Array(Some(words.collect()))));
    }
    connection
        .exchange(&request, |received| parse_replies(received, count))
        .await
}

/// Returns `None` unless `count` replies are complete.
fn parse_replies(received: &[u8], count: usize) -> Result<Option<Vec<Frame>>, RequestError> {
    let mut remaining = Bytes::copy_from_slice(received);
    let mut replies = Vec::new();
    while replies.len() < count {
        match parse_frame(remaining) {
            Ok((reply, rest)) => {
                replies.push(reply);
                remaining = rest;
            }
            Err(ParseError::Incomplete) => return Ok(None),
            Err(error) => return Err(RequestError::failed(format!("invalid reply: {error}"))),
        }
    }
    Ok(Some(replies))
}

/// Fails with the first error among the replies.
fn check(replies: &[Frame]) -> Result<(), RequestError> {
    let Some(error) = replies.iter().find(|reply| reply.is_error()) else {
        return Ok(());
    };
    let message = error.as_str().unwrap_or("error reply");
    // If only a later command such as `WAIT` has failed, the first one has taken effect.
    if message.starts_with("ERR outcome unknown") || !replies[0].is_error() {
        return Err(RequestError::failed(message));
    }
    Err(RequestError::new(ErrorKind::Rejected, message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pipeline_is_complete_with_its_last_byte() {
        let bytes = b"$4\r\na\r\nb\r\n:1\r\n";
        for end in 0..bytes.len() {
            assert_eq!(parse_replies(&bytes[..end], 2).unwrap(), None, "{end}");
        }
        let value = Frame::BulkString(Some("a\r\nb".into()));
        let replies = parse_replies(bytes, 2).unwrap();
        assert_eq!(replies, Some(vec![value, Frame::Integer(1)]));
        assert!(parse_replies(b"HTTP/1.1 400 Bad Request\r\n", 1).is_err());
    }
}

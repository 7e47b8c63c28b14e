//! Tests with the S3 client, and a server that is slow or gives a fixed response.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener};
use std::thread;
use std::time::Duration;

use crate::location::Storage;
use crate::{Error, Key, Repository};

fn repository(address: SocketAddr) -> Repository {
    let url = format!("http://{address}");
    let variables = [
        ("AWS_ENDPOINT_URL", &*url),
        ("AWS_METADATA_ENDPOINT", &*url),
        ("AWS_ALLOW_HTTP", "true"),
        ("AWS_ACCESS_KEY_ID", "test"),
        ("AWS_SECRET_ACCESS_KEY", "test"),
        ("AWS_PROFILE", "dev"),
    ];
    let variables = variables.map(|(name, value)| (name.to_owned(), value.to_owned()));
    let storage = Storage::open("s3://backups", &variables.into()).unwrap();
    Repository::with_storage(storage, Key::generate())
}

/// Responds to one request after `delay`. Further connections are refused.
fn serve_once(delay: Duration, status: &'static str, body: &'static str) -> Repository {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    thread::spawn(move || {
        let mut stream = BufReader::new(listener.accept().unwrap().0);
        let mut length = 0;
        for line in stream.by_ref().lines().map(Result::unwrap) {
            match line.strip_prefix("content-length: ") {
                Some(number) => length = number.parse().unwrap(),
                None if line.is_empty() => break,
                None => {}
            }
        }
        stream.read_exact(&mut vec![0; length]).unwrap();
        thread::sleep(delay);
        let headers = format!("etag: \"1\"\r\ncontent-length: {}", body.len());
        write!(
            stream.get_mut(),
            "HTTP/1.1 {status}\r\n{headers}\r\n\r\n{body}"
        )
        .unwrap();
    });
    repository(address)
}

#[tokio::test]
#[ignore = "waits for the library's default timeout"]
async fn an_upload_may_take_more_than_30_seconds() {
    let repository = serve_once(Duration::from_secs(32), "200 OK", "");
    repository.put("file", vec![0; 1 << 20]).await.unwrap();
}

#[tokio::test]
async fn an_archived_file_is_recognized() {
    let body = "<Error><Code>InvalidObjectState</Code></Error>";
    let repository = serve_once(Duration::ZERO, "403 Forbidden", body);
    let read = repository.get_range("file", 0..10).await;
    assert!(matches!(read, Err(Error::Archived { .. })), "{read:?}");
}

#[tokio::test]
#[ignore = "waits for the library's retries"]
async fn a_network_error_names_its_cause_and_the_ignored_variables() {
    // The socket reserves a port, but does not listen.
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let repository = repository(socket.local_addr().unwrap());
    let error = repository.get("file", 10).await.unwrap_err().to_string();
    assert!(error.contains("Connection refused"), "{error}");
    assert!(error.contains("AWS_PROFILE is not supported"), "{error}");
}

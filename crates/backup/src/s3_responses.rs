//! Tests with the S3 client, and a server that is slow or gives a fixed response.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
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

/// Responds to each request with the status and body that `respond` returns for its head.
fn serve(respond: impl Fn(&str) -> (&'static str, String) + Send + 'static) -> Repository {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = BufReader::new(stream.unwrap());
            let (status, body) = respond(&read_request(&mut stream));
            write_response(stream.get_mut(), status, &body);
        }
    });
    repository(address)
}

/// Reads a request, and returns its head.
fn read_request(stream: &mut BufReader<TcpStream>) -> String {
    let head: Vec<String> = stream
        .lines()
        .map(Result::unwrap)
        .take_while(|line| !line.is_empty())
        .collect();
    let length = head
        .iter()
        .find_map(|line| line.strip_prefix("content-length: "))
        .map_or(0, |number| number.parse().unwrap());
    stream.read_exact(&mut vec![0; length]).unwrap();
    head.join("\n")
}

fn write_response(stream: &mut TcpStream, status: &str, body: &str) {
    let length = body.len();
    let headers = format!("etag: \"1\"\r\nconnection: close\r\ncontent-length: {length}");
    write!(stream, "HTTP/1.1 {status}\r\n{headers}\r\n\r\n{body}").unwrap();
}

/// Lists these objects in the folder `backups`. They must be sorted.
fn serve_listing(names: &'static [&str]) -> Repository {
    serve(move |head| {
        let target = head.split(' ').nth(1).unwrap();
        let (_, query) = target.split_once('?').unwrap();
        let query: BTreeMap<_, _> = url::form_urlencoded::parse(query.as_bytes()).collect();
        let contents: String = names
            .iter()
            .map(|name| format!("{}{name}", query["prefix"]))
            .filter(|key| query.get("start-after").is_none_or(|after| **key > **after))
            .map(|key| {
                format!(
                    "<Contents><Key>{key}</Key><Size>1</Size>\
                     <LastModified>2030-01-31T12:00:00Z</LastModified></Contents>"
                )
            })
            .collect();
        let body = format!("<ListBucketResult>{contents}</ListBucketResult>");
        ("200 OK", body)
    })
}

/// Responds to one request after `delay`. Further connections are refused.
fn serve_once(delay: Duration, status: &'static str, body: &'static str) -> Repository {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    thread::spawn(move || {
        let mut stream = BufReader::new(listener.accept().unwrap().0);
        read_request(&mut stream);
        thread::sleep(delay);
        write_response(stream.get_mut(), status, body);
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

#[tokio::test]
async fn uploads_have_the_checksum_that_object_lock_requires() {
    let repository = serve(|head| {
        if head.contains("x-amz-checksum-sha256: ") {
            ("200 OK", String::new())
        } else {
            ("400 Bad Request", "InvalidRequest".to_owned())
        }
    });
    for bytes in [1, 1 << 20] {
        repository.put("file", vec![0; bytes]).await.unwrap();
    }
}

#[tokio::test]
async fn a_foreign_object_with_an_empty_segment_is_skipped() {
    let repository = serve_listing(&["/notes.txt", "00ab/1-a", "ffab/1-a"]);
    assert_eq!(repository.list("backups").await.unwrap().len(), 2);
}

#[tokio::test]
async fn a_foreign_object_that_cannot_be_skipped_is_named() {
    let repository = serve_listing(&["00ab/1-a", "a//notes.txt", "ffab/1-a"]);
    let error = repository.list("backups").await.unwrap_err().to_string();
    assert!(error.contains("a//notes.txt"), "{error}");
    assert!(error.contains("move this object"), "{error}");
}

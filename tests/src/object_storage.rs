//! A local S3-compatible object storage server.

use std::path::Path;
use std::process::Command;

use crate::{Process, free_base_port, http, wait_until};

/// A running server with an empty bucket. It keeps its objects in memory.
#[derive(Debug)]
pub struct ObjectStorage {
    _server: Process,
    _dir: tempfile::TempDir,
    url: String,
}

impl ObjectStorage {
    /// Starts the server that `scripts/test --long` has installed in the directory `tools`.
    ///
    /// # Panics
    /// If it is not installed or does not start.
    #[must_use]
    pub fn start(tools: &Path) -> ObjectStorage {
        let program = tools.join("object-storage/bin/moto_server");
        assert!(program.exists(), "`scripts/test processes` installs moto");
        let dir = tempfile::tempdir().expect("a temporary directory");
        // The port after the base port is free, too.
        let port = free_base_port(1) + 1;
        let url = format!("http://127.0.0.1:{port}");
        let mut server = Command::new(program);
        server.args(["--port", &port.to_string()]);
        let server = Process::start(&mut server, dir.path(), "object-storage");
        let bucket = format!("{url}/backups");
        let is_created = || {
            http()
                .put(&bucket)
                .send_empty()
                .is_ok_and(|response| response.status() == 200)
        };
        assert!(
            wait_until(crate::START_MAX, is_created),
            "it does not respond: {}",
            server.log()
        );
        ObjectStorage {
            _server: server,
            _dir: dir,
            url,
        }
    }

    /// Whether an object has this text in its path.
    #[must_use]
    pub fn has(&self, text: &str) -> bool {
        let listed = http()
            .get(format!("{}/backups?list-type=2", self.url))
            .call()
            .ok()
            .and_then(|mut response| response.body_mut().read_to_string().ok());
        listed.is_some_and(|listed| listed.contains(text))
    }

    /// Lets a command use this server. Its bucket is `backups`.
    pub fn used_by(&self, command: &mut Command) {
        command.env("AWS_ENDPOINT_URL", &self.url);
        command.env("AWS_ALLOW_HTTP", "true");
        command.env("AWS_REGION", "us-east-1");
        command.env("AWS_ACCESS_KEY_ID", "test");
        command.env("AWS_SECRET_ACCESS_KEY", "test");
    }
}

//! Manages the certificate of a running node, and serves certificate requests.

use std::fmt::Display;
use std::path::PathBuf;
use std::time::SystemTime;

use bytes::Bytes;
use quorate_access::audit::{self, Actor, Entry};
use quorate_protocol::{
    CertificateMessage, CertificateRequest, CertificateResponse, CertificateValidity, RequestId,
};
use quorate_ring::NodeId;
use quorate_transport::{
    CertificateAuthority, Credentials, Endpoint, Identity, PendingKey, Reloader, Sender,
};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until};

use crate::files::CertificatePaths;
use crate::renewal::RenewalSchedule;
use crate::{certificate_validity, unix_seconds};

/// The maximum number of queued certificate requests. Each only creates a key or writes a few
/// files, and simultaneous requests are rare.
const REQUESTS_WAITING_MAX: usize = 32;

/// The messages to the certificate manager.
enum Command {
    Request(RequestId, CertificateRequest, Sender, Option<Entry>),
    CheckFiles,
}

/// A node's handle to its certificate manager. Cheap to clone.
#[derive(Clone)]
pub struct CertificateHandle {
    commands: mpsc::Sender<Command>,
    times: watch::Receiver<CertificateValidity>,
}

impl CertificateHandle {
    /// Queues a request for the certificate manager, which responds on `reply_to`.
    pub fn submit(&self, id: RequestId, request: CertificateRequest, reply_to: &Sender) {
        let entry = begin_audit(&request, reply_to);
        if let Ok(permit) = self.commands.try_reserve() {
            permit.send(Command::Request(id, request, reply_to.clone(), entry));
        } else {
            let reason = "too many pending certificate requests; retry later";
            let rejected = CertificateResponse::Rejected(reason.to_owned());
            respond(reply_to, id, rejected, entry);
        }
    }

    /// Makes the certificate manager check the files now.
    pub fn check_files(&self) {
        // Ignore a full queue, because the next periodic check also reloads the files.
        let _ = self.commands.try_send(Command::CheckFiles);
    }

    /// The validity of the current certificate.
    #[must_use]
    pub fn validity(&self) -> CertificateValidity {
        *self.times.borrow()
    }
}

/// Begins the audit entry of a request that changes something.
fn begin_audit(request: &CertificateRequest, from: &Sender) -> Option<Entry> {
    let action = match request {
        CertificateRequest::Show => return None,
        CertificateRequest::Prepare => "certificate.prepare",
        CertificateRequest::Install(_) => "certificate.install",
    };
    let name = match from.peer() {
        Identity::Client(name) => name.clone(),
        node @ Identity::Node(_) => node.to_string(),
    };
    Some(Actor::quic(&name, from.remote_address()).begin_action(action))
}

/// Logs the outcome and sends the response, unless the client has disconnected.
fn respond(reply_to: &Sender, id: RequestId, response: CertificateResponse, entry: Option<Entry>) {
    if let Some(entry) = entry {
        entry.finish_action(match &response {
            CertificateResponse::Rejected(reason) => Some(reason),
            _ => None,
        });
    }
    let _ = reply_to.send(CertificateMessage::Response(id, response).encode());
}

/// Manages a node's certificate. It installs new certificates, and renews the node's own if the
/// node has the CA's key.
pub struct CertificateManager {
    /// The node's name, for the log.
    node: String,
    id: NodeId,
    files: CertificatePaths,
    endpoint: Endpoint,
    /// The CA's directory, if this node has the key.
    ca_dir: Option<PathBuf>,
    /// The private key that is awaiting its certificate. Concurrent renewals share this one key.
    pending_key: Option<PendingKey>,
    reloader: Reloader,
    /// The certificate for which a renewal reminder was already logged.
    reminded_for: CertificateValidity,
    commands: mpsc::Receiver<Command>,
    times: watch::Sender<CertificateValidity>,
}

impl CertificateManager {
    /// Creates the certificate manager of a node with this name and id. The endpoint must have been
    /// opened with these credentials from these files.
    #[must_use]
    pub fn new(
        node: String,
        id: NodeId,
        files: CertificatePaths,
        credentials: &Credentials,
        endpoint: Endpoint,
        ca_dir: Option<PathBuf>,
    ) -> (Self, CertificateHandle) {
        let (sender, commands) = mpsc::channel(REQUESTS_WAITING_MAX);
        let (times_sender, times_receiver) = watch::channel(certificate_validity(credentials));
        let manager = CertificateManager {
            node,
            id,
            files: files.clone(),
            endpoint,
            ca_dir,
            pending_key: None,
            reloader: Reloader::new(move || files.read()),
            reminded_for: CertificateValidity::default(),
            commands,
            times: times_sender,
        };
        let handle = CertificateHandle {
            commands: sender,
            times: times_receiver,
        };
        (manager, handle)
    }

    /// Runs until the last [`CertificateHandle`] is dropped.
    pub async fn run(mut self) {
        // Reload the files first: if the database was reopened within this process, the endpoint
        // still has the credentials from process startup.
        self.reload().await;
        let mut checks = interval(Reloader::INTERVAL);
        checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut schedule = RenewalSchedule::new();
        let mut earliest = Instant::now();
        loop {
            let renewal =
                earliest.max(Instant::now() + schedule.time_until_renewal(&self.times.borrow()));
            tokio::select! {
                command = self.commands.recv() => match command {
                    Some(Command::Request(id, request, reply_to, entry)) => {
                        let response = self.handle_request(request).await;
                        respond(&reply_to, id, response, entry);
                    }
                    Some(Command::CheckFiles) => self.reload().await,
                    None => return,
                },
                _ = checks.tick() => self.check_files().await,
                () = sleep_until(renewal), if self.ca_dir.is_some() => {
                    let renewed = self.renew().await;
                    if let Err(why) = &renewed {
                        tracing::warn!(node = self.node, why, "failed to renew local node \
                            certificate; retrying");
                    }
                    earliest = Instant::now() + schedule.record_attempt(renewed.is_ok());
                }
            }
        }
    }

    async fn handle_request(&mut self, request: CertificateRequest) -> CertificateResponse {
        let result = match request {
            CertificateRequest::Show => Ok(CertificateResponse::Current(*self.times.borrow())),
            CertificateRequest::Prepare => self
                .prepare_signing_request()
                .map(CertificateResponse::Prepared),
            CertificateRequest::Install(certificate) => self
                .install(certificate)
                .await
                .map(|()| CertificateResponse::Current(*self.times.borrow())),
        };
        result.unwrap_or_else(CertificateResponse::Rejected)
    }

    /// Returns the signing request for the pending key, generating that key if necessary.
    fn prepare_signing_request(&mut self) -> Result<Bytes, String> {
        if self.pending_key.is_none() {
            self.pending_key = Some(PendingKey::generate().map_err(error_to_string)?);
        }
        let next = self
            .pending_key
            .as_ref()
            .expect("the key was created above");
        Ok(Bytes::copy_from_slice(next.request()))
    }

    /// Installs a certificate for the pending key. It is written to disk first, so that a crash
    /// does not lose it.
    async fn install(&mut self, certificate: String) -> Result<(), String> {
        let files = self.files.clone();
        let Some(next) = &self.pending_key else {
            // Without a pending key, succeed if the certificate matches the key on disk. A
            // concurrent renewal may have installed that key.
            let verified = run_blocking(move || {
                let key = files.read_key()?;
                files.credentials_with(&certificate, &key).map(drop)
            });
            return verified.await.map_err(|_| {
                "certificate does not match the pending private key; generate and sign a new \
                 signing request for this node"
                    .to_owned()
            });
        };
        let key = next.pem();
        let own = self.endpoint.credentials().name().clone();
        let installed = run_blocking(move || {
            let credentials = files.credentials_with(&certificate, &key)?;
            if *credentials.name() != own {
                let name = credentials.name();
                return Err(format!(
                    "identity mismatch: new certificate belongs to {name}, expected {own}"
                ));
            }
            files.replace(&certificate, &key).map_err(|error| {
                format!("failed to write certificate files, keeping the old certificate: {error}")
            })?;
            Ok(credentials)
        });
        let credentials = installed.await?;
        self.pending_key = None;
        self.endpoint.renew(&credentials).map_err(error_to_string)?;
        self.publish_validity(&credentials);
        Ok(())
    }

    fn publish_validity(&self, credentials: &Credentials) {
        let times = certificate_validity(credentials);
        let previous = self.times.send_replace(times);
        // Log only if the certificate itself is new. A new CA file may change just the CA's expiry.
        if previous.since_s != times.since_s || previous.until_s != times.until_s {
            let until = times.format_expiry();
            tracing::info!(
                target: audit::TARGET,
                node = self.node,
                until,
                "installed new certificate"
            );
        }
    }

    /// Renews this node's own certificate with the CA's key.
    async fn renew(&mut self) -> Result<(), String> {
        let request = self.prepare_signing_request()?;
        let dir = self.ca_dir.clone();
        let authority = load_ca(dir.ok_or("CA key not available on this node")?).await?;
        let own = Identity::Node(self.id.0);
        let generation = self.endpoint.credentials().name().generation;
        let signed = authority.sign(&request, &own, generation, authority.lifetime());
        self.install(signed.map_err(error_to_string)?).await
    }

    async fn reload(&mut self) {
        if let Some(credentials) = self.reloader.reload(&self.endpoint).await {
            self.publish_validity(&credentials);
        }
    }

    /// Loads replaced files, and logs a reminder if the certificate is due.
    async fn check_files(&mut self) {
        if let Some(credentials) = self.reloader.poll(&self.endpoint).await {
            self.publish_validity(&credentials);
        }
        let own = *self.times.borrow();
        if own.is_due(unix_seconds(SystemTime::now()))
            && self.reminded_for != own
            && self.ca_dir.is_none()
        {
            self.reminded_for = own;
            tracing::warn!(
                node = self.node,
                until = own.format_expiry(),
                "node certificate is due for renewal; run `quorate certificates renew` on the \
                 machine with the CA key"
            );
        }
    }
}

/// Loads the CA. Every renewal reloads it, because it may have been rotated.
pub(crate) async fn load_ca(dir: PathBuf) -> Result<CertificateAuthority, String> {
    run_blocking(move || CertificateAuthority::load(&dir).map_err(error_to_string)).await
}

fn error_to_string(error: impl Display) -> String {
    error.to_string()
}

/// Runs blocking work on another thread, because this thread also serves requests.
async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match tokio::task::spawn_blocking(work).await {
        Ok(done) => done,
        Err(error) => std::panic::resume_unwind(error.into_panic()),
    }
}

//! Manages the certificate of a running node, and answers certificate requests.

use std::fmt::Display;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use quorate_protocol::{
    CertificateAnswer, CertificateMessage, CertificateRequest, CertificateTimes, RequestId,
};
use quorate_ring::NodeId;
use quorate_transport::{Authority, Credentials, Endpoint, Identity, NewKey, Sender};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until};

use crate::files::{Contents, Files};
use crate::renewal::RenewalSchedule;
use crate::{seconds, times};

/// How often the files are checked, because other tools may replace them.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// The maximum number of waiting requests. Each creates a key or writes a few files, and
/// simultaneous requests are rare.
const REQUESTS_WAITING_MAX: usize = 32;

/// The CA's key and its use, for a node that signs certificates.
#[derive(Clone, Debug)]
pub struct Signing {
    /// The authority itself.
    pub authority: Arc<Authority>,
    /// The validity of the certificates that this node signs.
    pub valid: Duration,
}

/// The messages to the certificate manager.
enum Command {
    Request(RequestId, CertificateRequest, Sender),
    CheckFiles,
}

/// The handle with which the node talks to its certificate manager. Cheap to clone.
#[derive(Clone)]
pub struct CertificateHandle {
    commands: mpsc::Sender<Command>,
    times: watch::Receiver<CertificateTimes>,
}

impl CertificateHandle {
    /// Lets the certificate manager answer a request that arrived on this connection.
    pub fn ask(&self, id: RequestId, request: CertificateRequest, reply_to: &Sender) {
        let command = Command::Request(id, request, reply_to.clone());
        if self.commands.try_send(command).is_err() {
            let why = "this node has too many pending certificate requests: try again shortly";
            answer(reply_to, id, CertificateAnswer::Refused(why.to_owned()));
        }
    }

    /// Makes the certificate manager check the files now.
    pub fn check_files(&self) {
        // If the queue is full, the next periodic check is enough.
        let _ = self.commands.try_send(Command::CheckFiles);
    }

    /// The validity of the current certificate.
    #[must_use]
    pub fn times(&self) -> CertificateTimes {
        *self.times.borrow()
    }
}

/// Sends an answer. The client may be gone.
fn answer(reply_to: &Sender, id: RequestId, answer: CertificateAnswer) {
    let _ = reply_to.send(CertificateMessage::Answer(id, answer).encode());
}

/// Manages a node's certificate. It installs new certificates, and renews the node's own if the
/// node has the CA's key.
pub struct CertificateManager {
    /// The node's name, for the log.
    node: String,
    id: NodeId,
    files: Files,
    endpoint: Endpoint,
    signing: Option<Signing>,
    /// The key that waits for its certificate. There is only one, so two simultaneous renewals sign
    /// the same key.
    pending_key: Option<NewKey>,
    /// The contents of the files at the last check, or why they could not be read.
    last_contents: Option<Result<Contents, String>>,
    /// The certificate for which a renewal reminder was already logged.
    reminded_for: CertificateTimes,
    commands: mpsc::Receiver<Command>,
    times: watch::Sender<CertificateTimes>,
}

impl CertificateManager {
    /// Creates the certificate manager of a node with this name and id. The endpoint must have been
    /// opened with these credentials from these files.
    #[must_use]
    pub fn new(
        node: String,
        id: NodeId,
        files: Files,
        credentials: &Credentials,
        endpoint: Endpoint,
        signing: Option<Signing>,
    ) -> (Self, CertificateHandle) {
        let (sender, commands) = mpsc::channel(REQUESTS_WAITING_MAX);
        let (times_sender, times_receiver) = watch::channel(times(credentials.validity()));
        let manager = CertificateManager {
            node,
            id,
            files,
            endpoint,
            signing,
            pending_key: None,
            last_contents: None,
            reminded_for: CertificateTimes::default(),
            commands,
            times: times_sender,
        };
        let handle = CertificateHandle {
            commands: sender,
            times: times_receiver,
        };
        (manager, handle)
    }

    /// Runs until the last [`CertificateHandle`] is gone.
    pub async fn run(mut self) {
        let mut checks = interval(CHECK_INTERVAL);
        checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut schedule = RenewalSchedule::new();
        let mut earliest = Instant::now();
        loop {
            let renewal = earliest.max(Instant::now() + schedule.until_due(&self.times.borrow()));
            tokio::select! {
                command = self.commands.recv() => match command {
                    Some(Command::Request(id, request, reply_to)) => {
                        let answered = self.answer(request).await;
                        answer(&reply_to, id, answered);
                    }
                    Some(Command::CheckFiles) => self.check_files().await,
                    None => return,
                },
                _ = checks.tick() => self.check_files().await,
                () = sleep_until(renewal), if self.signing.is_some() => {
                    let renewed = self.renew().await;
                    if let Err(why) = &renewed {
                        tracing::warn!(node = self.node, why, "could not renew this node's \
                                                               certificate; retrying");
                    }
                    earliest = Instant::now() + schedule.after(renewed.is_ok());
                }
            }
        }
    }

    async fn answer(&mut self, request: CertificateRequest) -> CertificateAnswer {
        let answered = match request {
            CertificateRequest::Show => Ok(CertificateAnswer::Shown(*self.times.borrow())),
            CertificateRequest::Prepare => self.prepare().map(CertificateAnswer::Prepared),
            CertificateRequest::Install(certificate) => self
                .install(certificate)
                .await
                .map(|()| CertificateAnswer::Shown(*self.times.borrow())),
        };
        answered.unwrap_or_else(CertificateAnswer::Refused)
    }

    /// Returns the signing request for the next key.
    fn prepare(&mut self) -> Result<Bytes, String> {
        if self.pending_key.is_none() {
            self.pending_key = Some(NewKey::generate().map_err(message)?);
        }
        let next = self
            .pending_key
            .as_ref()
            .expect("the key was created above");
        Ok(Bytes::copy_from_slice(next.request()))
    }

    /// Installs a certificate for the next key. It is written to disk first, so that a crash does
    /// not lose it.
    async fn install(&mut self, certificate: String) -> Result<(), String> {
        let files = self.files.clone();
        let Some(next) = &self.pending_key else {
            // Another renewal may have installed a certificate for the same key already.
            let is_done = move || {
                let key = files.key()?;
                files.with(&certificate, &key).map(drop)
            };
            return run_blocking(is_done).await.map_err(|_| {
                "the certificate does not match the key that waits for one: get a new signing \
                 request from this node, and sign the latest"
                    .to_owned()
            });
        };
        let key = next.pem();
        let own = self.endpoint.name().clone();
        let installed = run_blocking(move || {
            let credentials = files.with(&certificate, &key)?;
            if *credentials.name() != own {
                let name = credentials.name();
                return Err(format!(
                    "the new certificate belongs to {name}, but this is {own}"
                ));
            }
            files.replace(&certificate, &key).map_err(|error| {
                format!(
                    "cannot write the certificate to its files, so the old one stays valid: \
                     {error}"
                )
            })?;
            Ok((credentials, files.read()))
        });
        let (credentials, contents) = installed.await?;
        self.pending_key = None;
        self.last_contents = Some(contents);
        self.activate(&credentials)
    }

    fn activate(&mut self, credentials: &Credentials) -> Result<(), String> {
        self.endpoint.renew(credentials).map_err(message)?;
        let times = times(credentials.validity());
        if self.times.send_replace(times) == times {
            return Ok(());
        }
        let until = times.until_text();
        tracing::info!(node = self.node, until, "a new certificate is in use");
        Ok(())
    }

    /// Renews this node's own certificate with the CA's key.
    async fn renew(&mut self) -> Result<(), String> {
        let request = self.prepare()?;
        let signing = self
            .signing
            .as_ref()
            .ok_or("this node does not have the CA's key")?;
        let own = Identity::Node(self.id.0);
        let signed = signing.authority.sign(&request, &own, signing.valid);
        self.install(signed.map_err(message)?).await
    }

    /// Checks whether the files were replaced, and uses the new certificate if it is valid.
    async fn check_files(&mut self) {
        let (files, seen) = (self.files.clone(), self.last_contents.take());
        let (found, loaded) = run_blocking(move || {
            let found = files.read();
            let has_changed = seen.is_none_or(|seen| seen != found);
            let loaded = has_changed.then(|| files.load().map_err(message));
            (found, loaded)
        })
        .await;
        self.last_contents = Some(found);
        let used = match loaded {
            Some(Ok(credentials)) => self.activate(&credentials),
            Some(Err(why)) => Err(why),
            None => Ok(()),
        };
        let own = *self.times.borrow();
        let until = own.until_text();
        if let Err(why) = used {
            tracing::warn!(
                node = self.node,
                why,
                until,
                "the certificate files have changed but are not usable: the previous certificate \
                 stays in use"
            );
        }
        if own.is_due(seconds(SystemTime::now()))
            && self.reminded_for != own
            && self.signing.is_none()
        {
            self.reminded_for = own;
            tracing::warn!(
                node = self.node,
                until,
                "this node's certificate is due for renewal: run `quorate certificates renew` on \
                 the machine that has the CA's key"
            );
        }
    }
}

fn message(error: impl Display) -> String {
    error.to_string()
}

/// Runs blocking work on another thread, because this thread also serves requests.
async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match tokio::task::spawn_blocking(work).await {
        Ok(done) => done,
        Err(error) => std::panic::resume_unwind(error.into_panic()),
    }
}

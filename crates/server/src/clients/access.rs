//! Authentication and authorization of requests, against this node's cache of the credentials.
//!
//! The cluster stores the credentials under one key in its system bucket. Each node reads that key
//! every few seconds, and immediately when a client presents an unknown, possibly new, credential.
//! The node also saves the value in its data directory and keeps its cached credentials if a read
//! fails, so clients can use a partitioned node even across restarts. After a restart, however, the
//! node first tries to read the current credentials, because saved ones may have been revoked while
//! it was down.
//!
//! The nodes of a new cluster also add its first token to the credentials.

use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::{Duration, Instant, UNIX_EPOCH};
use std::{fs, io};

use bytes::Bytes;
use quorate_access::{
    ACCESS_KEY, AccessTable, AuthError, Credential, FirstToken, TokenHash, has_all_roles,
};
use quorate_protocol::{
    CLUSTER_BUCKET, Flow, Get, Header, KeyContent, KeyResponse, Options, Quorum, Rejection,
    Request, Response, Revocations,
};
use quorate_trust::replace_file;
use tokio::sync::{Notify, watch};

use super::first_token;

/// How often a node reads the credentials. While the node can reach a quorum, a revocation takes
/// effect within this time.
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);

/// The minimum delay between reads of the credentials, so that a client sending invalid tokens
/// cannot keep the node busy with reads.
const PAUSE_MIN: Duration = Duration::from_millis(500);

/// The retry delay after a read fails to reach quorum.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// How long after startup a node accepts only credentials from a quorum read. Connecting to its
/// peers takes less than a second, even on a busy machine.
const ALONE_AFTER: Duration = Duration::from_secs(5);

/// If a read of the credentials takes longer than this, the cache counts as stale until the read
/// completes.
const OVERDUE_AFTER: Duration = Duration::from_secs(1);

/// How long a client with an unknown credential waits for a refresh. This covers the read in
/// progress, [`PAUSE_MIN`], and one read that starts after the client's request.
const WAIT_MAX: Duration = Duration::from_secs(3);

/// The file in the data directory that caches the credentials.
const FILE: &str = "ACCESS";

/// The retry delay after a failure to save the credentials.
const SAVE_RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// A node's current view of the access table.
#[derive(Clone, Debug)]
struct CredentialSnapshot {
    table: Arc<AccessTable>,
    /// When the last read of the access table started. `None` if that read failed to reach a
    /// quorum, so the cache may be stale.
    current_since: Option<Instant>,
}

/// This node's credential cache, which [`CredentialRefresher`] keeps up to date.
#[derive(Clone, Debug)]
pub(crate) struct CredentialCache {
    /// `None` if no credentials were saved or read yet.
    known: watch::Receiver<Option<CredentialSnapshot>>,
    /// Token revocations, which apply even if the stored table was overwritten.
    revocations: watch::Sender<Revocations>,
    is_node_removed: Arc<AtomicBool>,
    /// How far the cluster's time, by which credentials expire, is ahead of the system clock.
    pub(crate) clock_correction_ms: Arc<AtomicI64>,
    read_now: Arc<Notify>,
}

/// Periodically reads the credentials into a [`CredentialCache`].
#[derive(Clone, Debug)]
pub(crate) struct CredentialRefresher {
    known: watch::Sender<Option<CredentialSnapshot>>,
    read_now: Arc<Notify>,
    /// The credentials saved by the previous run.
    saved: Option<AccessTable>,
    /// If no quorum has responded by this time, the node falls back to the saved credentials and
    /// those of a single replica.
    alone_from: Instant,
    /// The token to add if the credentials lack it, unless it is among `revocations`.
    first_token: Option<FirstToken>,
    revocations: watch::Receiver<Revocations>,
}

impl CredentialCache {
    /// Creates an empty cache and its refresher. `saved` holds the credentials from the previous
    /// run, which are used if no quorum read succeeds.
    pub(crate) fn new(saved: Option<AccessTable>) -> (CredentialRefresher, CredentialCache) {
        let (sender, receiver) = watch::channel(None);
        let read_now = Arc::new(Notify::new());
        let (revocations, revocations_receiver) = watch::channel(Revocations::default());
        let reader = CredentialRefresher {
            known: sender,
            read_now: Arc::clone(&read_now),
            saved,
            alone_from: Instant::now() + ALONE_AFTER,
            first_token: None,
            revocations: revocations_receiver,
        };
        let access = CredentialCache {
            known: receiver,
            revocations,
            is_node_removed: Arc::default(),
            clock_correction_ms: Arc::default(),
            read_now,
        };
        (reader, access)
    }

    /// Rejects the revoked tokens from now on. The transport rejects revoked certificates.
    pub(crate) fn revoke(&self, new: &Revocations) {
        self.revocations.send_modify(|all| all.merge(new));
    }

    /// A removed node accepts no token, because it would never learn of its revocation.
    pub(crate) fn set_node_removed(&self, is_removed: bool) {
        self.is_node_removed.store(is_removed, Ordering::Relaxed);
    }

    /// Whether any credentials are known.
    pub(crate) fn is_loaded(&self) -> bool {
        self.known.borrow().is_some()
    }

    /// Waits for the next read of the credentials. Call this if a credential is unknown, because it
    /// may be newer than the last read. Returns early if the node cannot reach a quorum.
    pub(crate) async fn refresh(&self) {
        let requested_at = Instant::now();
        self.read_now.notify_one();
        let is_done = |known: &Option<CredentialSnapshot>| {
            let current_since = known.as_ref().and_then(|known| known.current_since);
            current_since.is_none_or(|since| since >= requested_at)
        };
        let mut known = self.known.clone();
        let _ = tokio::time::timeout(WAIT_MAX, known.wait_for(is_done)).await;
    }

    /// If the certificate of a new client is unknown, waits for the next read of the credentials.
    pub(crate) async fn refresh_for_client(&self, name: &str, generation: u64) {
        let found = self.find(|table| table.find_certificate_credential(name, self.now_s()));
        // Treat the certificate as unknown if its generation differs from the cached one, because
        // it may be the replacement for a revoked certificate.
        let is_known = found.is_ok_and(|credential| credential.generation == generation);
        if !is_known && !has_all_roles(name) {
            self.refresh().await;
        }
    }

    /// Whether the current credentials reject the client certificate with this name.
    pub(crate) fn rejects_client(&self, name: &str) -> bool {
        let checked = self.check_certificate(name, |_| Ok(()));
        matches!(checked, Err(Rejection::PermissionDenied(_)))
    }

    /// Whether the named client certificate has all roles, or satisfies `privilege`.
    pub(crate) fn client_has_privilege(
        &self,
        name: &str,
        privilege: fn(&Credential) -> bool,
    ) -> bool {
        let found = self.find(|table| table.find_certificate_credential(name, self.now_s()));
        has_all_roles(name) || found.is_ok_and(|credential| privilege(&credential))
    }

    /// Returns the credential that a bearer token belongs to.
    pub(crate) fn credential_for_token(
        &self,
        token: &TokenHash,
    ) -> Result<Arc<Credential>, AuthError> {
        if self.is_node_removed.load(Ordering::Relaxed) {
            return Err(AuthError::NodeRemoved);
        }
        let revoked = self.revocations.borrow();
        self.find(|table| table.authenticate(token, &revoked, self.now_s()))
    }

    /// Returns the name of the credential that an admission control flow belongs to.
    pub(crate) fn credential_name(&self, flow: Flow) -> Option<String> {
        let known = self.known.borrow();
        let all = known.as_ref()?.table.all();
        let mut names = all.into_iter().map(|credential| &credential.name);
        let name = names.find(|name| Flow::for_client(name, flow.prefers_backpressure) == flow);
        name.cloned()
    }

    /// The corrected time, in seconds since the Unix epoch.
    fn now_s(&self) -> u64 {
        let system_ms = UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64;
        system_ms.saturating_add_signed(self.clock_correction_ms.load(Ordering::Relaxed)) / 1_000
    }

    fn find(
        &self,
        find: impl FnOnce(&AccessTable) -> Result<&Arc<Credential>, AuthError>,
    ) -> Result<Arc<Credential>, AuthError> {
        let guard = self.known.borrow();
        let known = guard.as_ref().ok_or(AuthError::NotLoaded)?;
        match find(&known.table) {
            // Report a retryable error while the cache is stale, because the credential may be new.
            Err(AuthError::Unknown) if known.current_since.is_none() => Err(AuthError::NotLoaded),
            found => found.cloned(),
        }
    }

    /// Whether the client whose certificate has this name may read a bucket.
    pub(crate) fn client_may_read(&self, name: &str, bucket: &str) -> bool {
        let get = Request::Get(Get::new(bucket, "", Options::default()));
        self.check_certificate(name, |credential| credential.check(&get))
            .is_ok()
    }

    /// Checks that the named client certificate has the role `metrics`.
    pub(crate) fn check_metrics(&self, name: &str) -> Result<(), Rejection> {
        self.check_certificate(name, Credential::check_metrics)
    }

    /// Checks whether the client whose certificate has this name and generation may send a request.
    /// See [`Credential::authorize`].
    pub(crate) fn authorize_enrolled(
        &self,
        name: &str,
        generation: u64,
        header: &mut Header,
        request: &Request,
    ) -> Result<(), Rejection> {
        self.check_certificate(name, |credential| {
            check_generation(credential, generation)?;
            credential.authorize(header, request)
        })
    }

    /// Checks that the named client certificate has the operator role, which is required to manage
    /// the node's certificate.
    pub(crate) fn check_operator(&self, name: &str, generation: u64) -> Result<(), Rejection> {
        self.check_certificate(name, |credential| {
            check_generation(credential, generation)?;
            if credential.is_operator() {
                Ok(())
            } else {
                Err(Rejection::PermissionDenied(format!(
                    "certificate '{name}' does not have the role 'operator'"
                )))
            }
        })
    }

    fn check_certificate(
        &self,
        name: &str,
        check: impl FnOnce(&Credential) -> Result<(), Rejection>,
    ) -> Result<(), Rejection> {
        if has_all_roles(name) {
            return Ok(());
        }
        match self.find(|table| table.find_certificate_credential(name, self.now_s())) {
            Ok(credential) => check(&credential),
            Err(AuthError::NotLoaded) => {
                Err(Rejection::Recovering(AuthError::NotLoaded.to_string()))
            }
            Err(denied) => Err(Rejection::PermissionDenied(format!(
                "client certificate '{name}' rejected: {denied}"
            ))),
        }
    }
}

/// Checks that a certificate has the same generation as its credential, because roles are granted
/// to one generation only.
fn check_generation(credential: &Credential, generation: u64) -> Result<(), Rejection> {
    if credential.generation == generation {
        return Ok(());
    }
    Err(Rejection::PermissionDenied(format!(
        "client certificate '{}' rejected: generation mismatch (got {generation}, expected {}); \
         reissue it with `quorate certificates issue`",
        credential.name, credential.generation
    )))
}

impl CredentialRefresher {
    /// Makes the refresher add this token to the cluster's credentials if they lack it.
    pub(crate) fn with_first_token(self, first_token: Option<FirstToken>) -> Self {
        CredentialRefresher {
            first_token,
            ..self
        }
    }

    /// Refreshes the credentials from the cluster through `send_request`. Never returns.
    pub(crate) async fn run(mut self, send_request: impl AsyncFn(Header, Request) -> Response) {
        // The last quorum read result, and its decoded table if valid.
        let mut last: Option<Vec<Bytes>> = None;
        let mut table: Option<Arc<AccessTable>> = None;
        let mut has_replica_table = false;
        let mut was_denied = false;
        loop {
            let began = Instant::now();
            let stored = {
                let mut read = pin!(read(&send_request, None));
                match tokio::time::timeout(OVERDUE_AFTER, &mut read).await {
                    Ok(stored) => stored,
                    Err(_) => {
                        self.mark_outdated();
                        read.await
                    }
                }
            };
            let is_denied = matches!(
                &stored,
                Err(Response::Rejected(Rejection::PermissionDenied(_)))
            );
            match stored {
                Ok(versions) => {
                    if last.as_ref() != Some(&versions) {
                        table = decode(&versions).map(Arc::new);
                        last = Some(versions);
                    }
                    // Do this before loading the cache, so that a ready node accepts the token.
                    if let (Some(first), Some(table)) = (&self.first_token, &mut table)
                        && first.is_missing(table, &self.revocations.borrow())
                        && let Some(added) = first_token::store(first, &send_request).await
                    {
                        Arc::make_mut(table).merge(added);
                    }
                    match &table {
                        Some(table) => drop(self.known.send_replace(Some(CredentialSnapshot {
                            table: Arc::clone(table),
                            current_since: Some(began),
                        }))),
                        None => self.mark_outdated(),
                    }
                }
                // Clear the cache if the read is denied, as it is for a gateway whose certificate
                // lacks the required role. With stale credentials, the gateway would miss
                // revocations.
                Err(response) if is_denied => {
                    last = None;
                    self.known.send_replace(None);
                    if !was_denied {
                        tracing::warn!(?response, "failed to read credentials: permission denied");
                    }
                }
                Err(_) => {
                    self.mark_outdated();
                    if last.is_none() && Instant::now() >= self.alone_from {
                        if let Some(saved) = self.saved.take() {
                            self.merge_stale(saved);
                        }
                        has_replica_table = has_replica_table
                            || self.merge_from_single_replica(&send_request).await;
                    }
                    tokio::time::sleep(RETRY_INTERVAL).await;
                    continue;
                }
            }
            was_denied = is_denied;
            tokio::time::sleep(PAUSE_MIN).await;
            tokio::select! {
                () = tokio::time::sleep(REFRESH_INTERVAL - PAUSE_MIN) => {}
                () = self.read_now.notified() => {}
            }
        }
    }

    /// Marks the cache as possibly stale.
    fn mark_outdated(&self) {
        self.known.send_if_modified(|known| {
            let known = known.as_mut();
            known.is_some_and(|known| known.current_since.take().is_some())
        });
    }

    /// Merges the credentials of a single replica into the cache, for a node that has not reached a
    /// quorum since startup. They may be older than the saved ones, so a revocation in either table
    /// applies. Returns false if no replica returned any.
    async fn merge_from_single_replica(
        &self,
        send_request: &impl AsyncFn(Header, Request) -> Response,
    ) -> bool {
        let versions = read(send_request, Some(Quorum::Count(1)))
            .await
            .unwrap_or_default();
        if versions.is_empty() {
            return false;
        }
        let Some(table) = decode(&versions) else {
            return false;
        };
        self.merge_stale(table);
        true
    }

    /// Merges possibly stale credentials into the cache.
    fn merge_stale(&self, mut table: AccessTable) {
        self.known.send_modify(|known| {
            if let Some(known) = known.take() {
                table.merge(Arc::unwrap_or_clone(known.table));
            }
            *known = Some(CredentialSnapshot {
                table: Arc::new(table),
                current_since: None,
            });
        });
    }
}

/// Loads the credentials saved by the previous run. If the directory was restored from a backup,
/// deletes them instead, because they may have been revoked long ago.
pub(crate) fn load(dir: &Path, is_restored: bool) -> Option<AccessTable> {
    let path = dir.join(FILE);
    if is_restored {
        delete(&path);
        return None;
    }
    let loaded = match fs::read(&path) {
        Ok(text) => AccessTable::decode(&text),
        Err(error) if error.kind() == io::ErrorKind::NotFound => return None,
        Err(error) => Err(error.to_string()),
    };
    match loaded {
        Ok(table) => Some(table),
        Err(reason) => {
            let file = path.display();
            tracing::warn!(%file, why = reason, "failed to load cached credentials");
            None
        }
    }
}

/// Saves the credentials in the data directory after each change. Returns when the node stops
/// reading them.
pub(crate) fn save_changes(access: CredentialCache, dir: PathBuf) -> impl Future<Output = ()> {
    let mut known = access.known;
    let mut saved = None;
    async move {
        while known.changed().await.is_ok() {
            loop {
                let new = known
                    .borrow_and_update()
                    .as_ref()
                    .map(|snapshot| Arc::clone(&snapshot.table));
                let Some(new) = new.filter(|new| saved.as_ref() != Some(new)) else {
                    break;
                };
                let file = dir.join(FILE);
                let text = new.encode();
                // Save on another thread, because the disk may be slow and this thread serves the
                // whole node.
                let saving = tokio::task::spawn_blocking(move || try_save(&file, &text));
                if saving.await.unwrap_or_default() {
                    saved = Some(new);
                } else {
                    saved = None;
                    tokio::time::sleep(SAVE_RETRY_INTERVAL).await;
                }
            }
        }
    }
}

/// Writes the credentials to `file`, and returns whether that succeeded.
fn try_save(file: &Path, text: &[u8]) -> bool {
    let saved = replace_file(file, text, 0o600);
    if let Err(error) = &saved {
        tracing::warn!(%error, "failed to cache credentials on disk");
        // Delete the old file, because credentials in it may have been revoked since. This works
        // even if the disk is full.
        delete(file);
    }
    saved.is_ok()
}

fn delete(file: &Path) {
    match fs::remove_file(file) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            let file = file.display();
            tracing::warn!(%file, %error, "failed to delete stale credentials");
        }
        _ => {}
    }
}

/// Reads the stored versions (siblings) of the access table. There are several after concurrent
/// changes, and none before the first credential is created. If the read fails, its response is the
/// error.
pub(crate) async fn read(
    send_request: &impl AsyncFn(Header, Request) -> Response,
    r: Option<Quorum>,
) -> Result<Vec<Bytes>, Response> {
    let header = Header {
        is_admin: true,
        ..Header::default()
    };
    let request = Request::Get(Get::new(
        CLUSTER_BUCKET,
        ACCESS_KEY,
        Options {
            r,
            // Require a strict quorum, because a fallback replica without a hint would report the
            // table as missing.
            sloppy: Some(false),
            ..Options::default()
        },
    ));
    match send_request(header, request).await.into_key_response() {
        Ok(KeyResponse::Found(KeyContent::Values { siblings, .. })) => {
            Ok(siblings.into_iter().map(|found| found.value.data).collect())
        }
        Ok(_) => Ok(Vec::new()),
        Err(other) => {
            tracing::debug!(response = other.name(), "failed to read credentials");
            Err(other)
        }
    }
}

/// Decodes and merges the stored versions of the table. Returns `None` if any is invalid, so that
/// the node keeps its cached credentials.
fn decode(versions: &[Bytes]) -> Option<AccessTable> {
    let mut table = AccessTable::default();
    for version in versions {
        match AccessTable::decode(version) {
            Ok(version) => table.merge(version),
            Err(why) => {
                tracing::warn!(why, "invalid access table; keeping previous credentials");
                return None;
            }
        }
    }
    Some(table)
}

#[cfg(test)]
mod tests {
    use quorate_access::{Grant, Role};

    use super::*;

    fn table_with(token: u8) -> (AccessTable, String) {
        let mut table = AccessTable::default();
        let grant = Grant {
            roles: [Role::Read].into(),
            ..Grant::default()
        };
        let name = format!("token-{token}");
        let token = table.add_token(&name, grant, 0, None, [token; 32]);
        (table, token.unwrap())
    }

    fn response_with(table: &AccessTable) -> Response {
        let value = quorate_protocol::Value::new(table.encode());
        let content = KeyContent::Values {
            siblings: vec![quorate_protocol::LiveValue {
                dot: String::new(),
                value,
                expires_ms: None,
            }],
            context: Bytes::new(),
        };
        KeyResponse::Found(content).into()
    }

    #[tokio::test]
    async fn restarted_node_without_a_quorum_uses_saved_credentials() {
        let dir = tempfile::tempdir().unwrap();
        let (table, token) = table_with(1);
        assert!(load(dir.path(), false).is_none());
        let (reader, access) = CredentialCache::new(None);
        assert_eq!(
            access.credential_for_token(&TokenHash::new(&token)),
            Err(AuthError::NotLoaded)
        );
        let saving = tokio::spawn(save_changes(access, dir.path().to_owned()));
        reader.known.send_replace(Some(CredentialSnapshot {
            table: Arc::new(table),
            current_since: Some(Instant::now()),
        }));
        drop(reader);
        saving.await.unwrap();

        // The token may have been revoked while the node was down, so the node first waits for a
        // quorum.
        let (mut reader, mut access) = CredentialCache::new(load(dir.path(), false));
        assert_eq!(
            access.credential_for_token(&TokenHash::new(&token)),
            Err(AuthError::NotLoaded)
        );
        reader.alone_from = Instant::now();
        let no_quorum = async |_: Header, _| Response::Rejected(Rejection::Overloaded);
        tokio::select! {
            () = reader.run(no_quorum) => unreachable!("it never returns"),
            changed = access.known.changed() => changed.unwrap(),
        }
        assert_eq!(
            access
                .credential_for_token(&TokenHash::new(&token))
                .unwrap()
                .name,
            "token-1"
        );
        // An unknown token may have been created since the credentials were saved.
        let (_, new) = table_with(2);
        assert_eq!(
            access.credential_for_token(&TokenHash::new(&new)),
            Err(AuthError::NotLoaded)
        );
        assert!(load(dir.path(), true).is_none(), "it was restored");
        assert!(load(dir.path(), false).is_none(), "it was deleted");
        fs::write(dir.path().join(FILE), "{").unwrap();
        assert!(load(dir.path(), false).is_none());
    }

    /// The only reachable replica does not know the saved token, but knows that another one was
    /// revoked.
    #[tokio::test]
    async fn one_replica_adds_to_the_saved_credentials() {
        let (mut saved, token) = table_with(1);
        let (mut other, revoked) = table_with(2);
        saved.merge(other.clone());
        assert_eq!(other.revoke("token-2", 1), 1);
        let (mut reader, mut access) = CredentialCache::new(Some(saved));
        reader.alone_from = Instant::now();
        let send_request = async |_: Header, request| match request {
            Request::Get(get) if get.options.r == Some(Quorum::Count(1)) => response_with(&other),
            _ => Response::Rejected(Rejection::Overloaded),
        };
        let is_revoked = |known: &Option<CredentialSnapshot>| {
            let found = known
                .as_ref()
                .map(|known| known.table.find_token_credential(&revoked, 2));
            matches!(found, Some(Err(AuthError::Revoked(..))))
        };
        tokio::select! {
            () = reader.run(send_request) => unreachable!("it never returns"),
            known = access.known.wait_for(is_revoked) => drop(known.unwrap()),
        }
        assert!(access.credential_for_token(&TokenHash::new(&token)).is_ok());
    }

    /// A node loses its quorum after it has read the credentials.
    #[tokio::test]
    async fn unknown_token_is_retryable_without_a_quorum() {
        let (table, _) = table_with(1);
        let (_, new) = table_with(2);
        let (reader, mut access) = CredentialCache::new(None);
        let reads = std::cell::Cell::new(0);
        let send_request = async |_: Header, _| {
            reads.set(reads.get() + 1);
            match reads.get() {
                1 => response_with(&table),
                _ => Response::Rejected(Rejection::Overloaded),
            }
        };
        let changes = async {
            access.known.changed().await.unwrap();
            assert_eq!(
                access.credential_for_token(&TokenHash::new(&new)),
                Err(AuthError::Unknown)
            );
            access.known.changed().await.unwrap();
            assert_eq!(
                access.credential_for_token(&TokenHash::new(&new)),
                Err(AuthError::NotLoaded)
            );
        };
        tokio::select! {
            () = reader.run(send_request) => unreachable!("it never returns"),
            () = changes => {}
        }
    }

    /// Clients can use a credential as soon as it is created.
    #[tokio::test]
    #[ignore = "asserts latency"]
    async fn unknown_token_triggers_an_immediate_refresh() {
        let (mut table, old) = table_with(1);
        let (new_table, new) = table_with(2);
        let (reader, access) = CredentialCache::new(None);
        let stored = std::cell::RefCell::new(table.clone());
        let send_request = async |_: Header, _| response_with(&stored.borrow());
        let client = async {
            access.known.clone().changed().await.unwrap();
            assert!(access.credential_for_token(&TokenHash::new(&old)).is_ok());
            assert_eq!(
                access.credential_for_token(&TokenHash::new(&new)),
                Err(AuthError::Unknown)
            );
            table.merge(new_table);
            stored.replace(table);
            let began = Instant::now();
            access.refresh().await;
            assert!(access.credential_for_token(&TokenHash::new(&new)).is_ok());
            assert!(began.elapsed() < REFRESH_INTERVAL / 2);
        };
        tokio::select! {
            () = reader.run(send_request) => unreachable!("it never returns"),
            () = client => {}
        }
    }

    #[test]
    fn failed_save_deletes_the_stale_credentials_file() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join(FILE);
        assert!(try_save(&file, &table_with(1).0.encode()));
        assert!(load(dir.path(), false).is_some());
        // The new file cannot be created, because there is a directory in its place.
        fs::create_dir(dir.path().join("ACCESS.new")).unwrap();
        assert!(!try_save(&file, &table_with(2).0.encode()));
        assert!(load(dir.path(), false).is_none());
    }
}

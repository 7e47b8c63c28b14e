//! `quorate access`: manages the credentials of the cluster's clients.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use clap::Subcommand;
use quorate_access::{ACCESS_KEY, AccessTable, BucketPattern, Credential, Grant, Role};
use quorate_client::{Client, Context};
use quorate_protocol::{CLUSTER_BUCKET, Quorum, format_timestamp_s};
use rand::Rng as _;
use serde_json::json;

use super::revoke::RevokeArgs;
use crate::failure::Failure;
use crate::options::{ClusterArgs, duration};
use crate::output::{self, Format};
use crate::runtime;

/// Manage client credentials
///
/// Clients authenticate with a token over HTTP, or with a client certificate over QUIC. Each
/// credential has a set of roles and is valid immediately. Revocations take effect on all reachable
/// nodes within a few seconds.
#[derive(clap::Args)]
pub(crate) struct AccessArgs {
    #[command(subcommand)]
    command: AccessCommand,
}

#[derive(Subcommand)]
enum AccessCommand {
    Create(CreateArgs),
    List(ListArgs),
    Revoke(RevokeArgs),
}

impl AccessArgs {
    pub(crate) fn run(self, format: Format) -> Result<(), Failure> {
        match self.command {
            AccessCommand::Create(create) => create.run(format),
            AccessCommand::List(list) => list.run(format),
            AccessCommand::Revoke(revoke) => revoke.run(format),
        }
    }
}

/// The permissions of a credential.
#[derive(clap::Args, Clone, Debug)]
pub(crate) struct GrantArgs {
    /// Roles to grant, comma-separated: `read`, `write` (includes `read`), `buckets` (manage
    /// buckets), `metrics` (read metrics and status), `operator` (administer the cluster)
    #[arg(long = "role", value_name = "ROLE", value_delimiter = ',')]
    pub(crate) roles: Vec<Role>,

    /// Restrict `read`, `write` and `buckets` to these buckets, comma-separated; 'cart*' matches a
    /// prefix [default: all buckets]
    #[arg(long = "bucket", value_name = "PATTERN", value_delimiter = ',')]
    pub(crate) buckets: Vec<BucketPattern>,
}

impl GrantArgs {
    pub(crate) fn grant(&self) -> Grant {
        Grant {
            roles: self.roles.iter().copied().collect(),
            buckets: self.buckets.clone(),
        }
    }
}

/// Create a token for HTTP clients, and print it
///
/// The cluster stores only a hash, so the token cannot be shown again. Clients send it as
/// `Authorization: Bearer TOKEN`. For QUIC clients, use `quorate certificates issue`.
#[derive(clap::Args)]
struct CreateArgs {
    /// Token name, typically the application name
    name: String,

    #[command(flatten)]
    grant: GrantArgs,

    /// Token lifetime, such as 90d [default: no expiry]
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    expires: Option<Duration>,

    #[command(flatten)]
    cluster: ClusterArgs,
}

/// List the credentials
#[derive(clap::Args)]
struct ListArgs {
    /// Also list revoked and expired credentials
    #[arg(long)]
    all: bool,

    #[command(flatten)]
    cluster: ClusterArgs,
}

impl CreateArgs {
    fn run(self, format: Format) -> Result<(), Failure> {
        let grant = self.grant.grant();
        if grant.roles.is_empty() {
            return Err(missing_role_error());
        }
        let now_s = now_s();
        let expires_s = self
            .expires
            .map(|time| now_s.saturating_add(time.as_secs()));
        let mut random = [0; 32];
        rand::rng().fill_bytes(&mut random);
        let token = runtime::block_on(async {
            let client = self.cluster.connect().await?;
            update_table(&client, |table| {
                table.add_token(&self.name, grant.clone(), now_s, expires_s, random)
            })
            .await
        })?;
        match format {
            Format::Json => output::json(&json!({ "name": self.name, "token": token })),
            Format::Table => {
                output::line(&token)?;
                output::remark(
                    "\nSave this token: it cannot be shown again. Send it in the request \
                     header:\nAuthorization: Bearer TOKEN",
                );
                Ok(())
            }
        }
    }
}

impl ListArgs {
    fn run(self, format: Format) -> Result<(), Failure> {
        let (table, _) = runtime::block_on(async {
            let client = self.cluster.connect().await?;
            read_table(&client.for_commands()).await
        })?;
        let now_s = now_s();
        let mut credentials = table.all();
        credentials.retain(|credential| self.all || credential.check_valid(now_s).is_ok());
        if format == Format::Json {
            return output::json(&json!({ "credentials": credentials }));
        }
        let columns = ["NAME", "KIND", "ROLES", "BUCKETS", "ROLES EXPIRE", "STATE"];
        let mut rows = output::table(&columns);
        for credential in credentials {
            rows.add_row(credential_row(credential, now_s));
        }
        output::lines(&rows.trim_fmt())
    }
}

fn credential_row(credential: &Credential, now_s: u64) -> [String; 6] {
    let Grant { roles, buckets } = &credential.grant;
    let expires = credential
        .expires_s
        .map_or("never".to_owned(), format_timestamp_s);
    let state = match (credential.revoked_s, credential.check_valid(now_s)) {
        (Some(_), _) => "revoked",
        (None, Err(_)) => "expired",
        (None, Ok(())) => "valid",
    };
    [
        credential.name.clone(),
        credential.kind.name().to_owned(),
        join_or(roles.iter().map(Role::to_string).collect(), "none"),
        join_or(
            buckets.iter().map(BucketPattern::to_string).collect(),
            "all",
        ),
        expires,
        state.to_owned(),
    ]
}

/// Joins `items` with commas, or returns `placeholder` if there are none.
fn join_or(items: Vec<String>, placeholder: &str) -> String {
    if items.is_empty() {
        placeholder.to_owned()
    } else {
        items.join(",")
    }
}

/// Returns the usage error for a missing `--role`.
pub(crate) fn missing_role_error() -> Failure {
    let names = Role::ALL.map(Role::name).join(", ");
    Failure::Usage(format!("at least one --role is required: {names}"))
}

pub(crate) fn now_s() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    now.map_or(0, |since| since.as_secs())
}

/// Reads the access table, and returns it with the causal context needed to overwrite it.
pub(crate) async fn read_table(client: &Client) -> Result<(AccessTable, Option<Context>), Failure> {
    read_table_with_quorum(client, Quorum::Local).await
}

/// Like [`read_table`], but with an explicit read quorum.
pub(crate) async fn read_table_with_quorum(
    client: &Client,
    quorum: Quorum,
) -> Result<(AccessTable, Option<Context>), Failure> {
    // Count only primary replicas, because fallback replicas may not have the table.
    let bucket = client.bucket(CLUSTER_BUCKET);
    let found = bucket.get(ACCESS_KEY).r(quorum).pr(quorum).await;
    let Some(found) = found.map_err(|error| Failure::from_client_error(&error))? else {
        return Ok((AccessTable::default(), None));
    };
    let mut table = AccessTable::default();
    for sibling in &found.siblings {
        // Skip an invalid sibling, so that it cannot block updates. The next update overwrites it.
        match AccessTable::decode(&sibling.value.data) {
            Ok(version) => table.merge(version),
            Err(error) => output::remark(&format!("{error}; ignoring this version")),
        }
    }
    let revoked = client
        .revocations()
        .await
        .map_err(|error| Failure::from_client_error(&error))?;
    table.mark_revoked(&revoked, now_s());
    Ok((table, Some(found.context)))
}

/// Applies `change` to the cluster's access table, and writes the table back if it was modified.
pub(crate) async fn update_table<T>(
    client: &Client,
    change: impl FnOnce(&mut AccessTable) -> Result<T, String>,
) -> Result<T, Failure> {
    let client = client.for_commands();
    let (mut table, context) = read_table(&client).await?;
    let before = table.clone();
    let result = change(&mut table).map_err(Failure::new)?;
    if table != before {
        let put = client
            .bucket(CLUSTER_BUCKET)
            .put(ACCESS_KEY, table.encode())
            .content_type("application/json")
            .pw(Quorum::Local)
            .context(context);
        put.await
            .map_err(|error| Failure::from_client_error(&error))?;
    }
    Ok(result)
}

//! `quorate keyspace`

pub(crate) mod description;

use clap::{Args, Subcommand};
use quorate_client::Client;
use quorate_protocol::{BucketDescription, NamedKeyspace, NodeLayoutStatus};
use quorate_report::{STAGED_KEYSPACE_PREFIX, StagedChange, StagedKeyspaceChange};
use serde_json::json;

use self::description::{KeyspaceDescription, regions_text};
use super::bucket::all_buckets;
use crate::failure::Failure;
use crate::options::ClusterArgs;
use crate::output::{self, Format};
use crate::runtime;

/// Manage keyspaces and their replication
///
/// A keyspace is a group of buckets with the same replication factor (n), regions and home region.
/// `quorate bucket create --keyspace NAME` creates one. Implicitly created buckets belong to the
/// keyspace `default`.
#[derive(Args)]
pub(crate) struct KeyspaceArgs {
    #[command(subcommand)]
    action: KeyspaceCommand,
}

#[derive(Subcommand)]
enum KeyspaceCommand {
    /// List the keyspaces and their buckets
    List(ListArgs),
    /// Show a keyspace
    #[command(alias = "show")]
    Describe(DescribeArgs),
    /// Stage a change to the replication factor, regions or home region
    ///
    /// No data moves until `quorate cluster apply`, and the buckets stay online. Multiple changes
    /// to a keyspace are merged. To undo an applied change, alter the keyspace back, even while the
    /// change is in progress.
    Alter(AlterArgs),
}

#[derive(Args)]
struct ListArgs {
    #[command(flatten)]
    cluster: ClusterArgs,
}

#[derive(Args)]
struct DescribeArgs {
    /// Keyspace name or id
    name: String,

    #[command(flatten)]
    cluster: ClusterArgs,
}

#[derive(Args)]
struct AlterArgs {
    /// Keyspace name or id
    name: String,

    #[command(flatten)]
    replication: ReplicationArgs,

    /// Stage the change even if a bucket's numeric quorum exceeds the new replica count. Also pass
    /// this flag to `quorate cluster apply`
    #[arg(long)]
    override_buckets: bool,

    #[command(flatten)]
    cluster: ClusterArgs,
}

#[derive(Args)]
#[group(required = true, multiple = true)]
struct ReplicationArgs {
    /// Replication factor per region
    #[arg(long)]
    n: Option<u8>,

    /// Regions to replicate to, comma-separated; may include regions that are staged to join
    #[arg(long, value_delimiter = ',', conflicts_with = "all_regions")]
    regions: Option<Vec<String>>,

    /// Replicate to all current and future regions
    #[arg(long)]
    all_regions: bool,

    /// Home region, where conditional writes are coordinated
    #[arg(long, value_name = "REGION")]
    home: Option<String>,
}

impl KeyspaceArgs {
    pub(crate) fn run(self, format: Format) -> Result<(), Failure> {
        match self.action {
            KeyspaceCommand::List(ListArgs { cluster }) => runtime::block_on(async {
                let (known, buckets) = read_layouts_and_buckets(&cluster.connect().await?).await?;
                let keyspaces: Vec<_> = known
                    .keyspaces
                    .iter()
                    .map(|named| KeyspaceDescription::new(named, known.live.newest(), &buckets))
                    .collect();
                print_keyspace_list(&keyspaces, format)
            }),
            KeyspaceCommand::Describe(DescribeArgs { name, cluster }) => runtime::block_on(async {
                let (known, buckets) = read_layouts_and_buckets(&cluster.connect().await?).await?;
                let named = find_keyspace(&name, &known.keyspaces, &buckets)?;
                let keyspace = KeyspaceDescription::new(named, known.live.newest(), &buckets);
                print_keyspace(&keyspace, format)
            }),
            KeyspaceCommand::Alter(alter) => runtime::block_on(alter.run(format)),
        }
    }
}

impl AlterArgs {
    async fn run(self, format: Format) -> Result<(), Failure> {
        let client = self.cluster.connect().await?;
        let (known, buckets) = read_layouts_and_buckets(&client).await?;
        let named = find_keyspace(&self.name, &known.keyspaces, &buckets)?;
        // Stage the change under the keyspace's name unless that name is ambiguous, so that
        // selecting the keyspace by name or by id produces the same staged change.
        let is_ambiguous = find_keyspace(&named.name, &known.keyspaces, &buckets).is_err();
        let name = if is_ambiguous {
            &self.name
        } else {
            &named.name
        };
        let change = StagedChange::Alter(StagedKeyspaceChange {
            set: named.keyspace.clone(),
            n: self.replication.n,
            regions: self.replication.regions,
            all_regions: self.replication.all_regions,
            home: self.replication.home,
        });
        let changes = vec![(format!("{STAGED_KEYSPACE_PREFIX}{name}"), change)];
        super::cluster::stage_with_override(&client, format, changes, self.override_buckets).await
    }
}

async fn read_layouts_and_buckets(
    client: &Client,
) -> Result<(NodeLayoutStatus, Vec<BucketDescription>), Failure> {
    let known = client.layouts().await.map_err(Failure::new)?;
    Ok((known, all_buckets(client).await?))
}

/// Finds a keyspace by its name or its id.
fn find_keyspace<'a>(
    name: &str,
    keyspaces: &'a [NamedKeyspace],
    buckets: &[BucketDescription],
) -> Result<&'a NamedKeyspace, Failure> {
    let found: Vec<&NamedKeyspace> = keyspaces
        .iter()
        .filter(|named| named.name == name || named.keyspace.id().to_string() == name)
        .collect();
    match found[..] {
        [named] => Ok(named),
        [] => Err(Failure::NotFound(no_such_keyspace(name, buckets))),
        _ => {
            let ids: Vec<_> = found
                .iter()
                .map(|named| named.keyspace.id().to_string())
                .collect();
            Err(Failure::new(format!(
                "ambiguous keyspace name '{name}'; use one of these ids: {}",
                ids.join(", ")
            )))
        }
    }
}

fn no_such_keyspace(name: &str, buckets: &[BucketDescription]) -> String {
    let Some(bucket) = buckets.iter().find(|bucket| bucket.name == name) else {
        return format!("keyspace not found: '{name}'; see `quorate keyspace list`");
    };
    let others: Vec<_> = buckets
        .iter()
        .filter(|other| other.keyspace_id == bucket.keyspace_id && other.name != name)
        .map(|other| other.name.as_str())
        .collect();
    let others = if others.is_empty() {
        String::new()
    } else {
        format!(" (other buckets: {})", others.join(", "))
    };
    format!(
        "expected a keyspace, but '{name}' is a bucket in keyspace '{}'{others}; specify the \
         keyspace, or move the bucket with export and import",
        bucket.keyspace
    )
}

fn print_keyspace_list(keyspaces: &[KeyspaceDescription], format: Format) -> Result<(), Failure> {
    if format == Format::Json {
        return output::json(&json!({ "keyspaces": keyspaces }));
    }
    let mut table = output::table(&["NAME", "N", "REGIONS", "HOME", "CONSISTENCY", "BUCKETS"]);
    for keyspace in keyspaces {
        table.add_row([
            keyspace.name.clone(),
            keyspace.n_text(),
            regions_text(keyspace.replication.regions.as_deref()),
            dash_if_empty(keyspace.replication.home.clone().unwrap_or_default()),
            keyspace.consistency.to_string(),
            dash_if_empty(keyspace.buckets.join(",")),
        ]);
    }
    output::lines(&table.trim_fmt())
}

fn print_keyspace(keyspace: &KeyspaceDescription, format: Format) -> Result<(), Failure> {
    if format == Format::Json {
        return output::json(keyspace);
    }
    let replicas: Vec<_> = keyspace
        .replicas
        .0
        .iter()
        .map(|(region, count)| format!("{count} in {region}"))
        .collect();
    let mut table = output::table(&["PROPERTY", "VALUE"]);
    for (name, text) in [
        ("name", keyspace.name.clone()),
        ("id", keyspace.id.to_string()),
        ("n", keyspace.replication.n.to_string()),
        (
            "regions",
            regions_text(keyspace.replication.regions.as_deref()),
        ),
        (
            "home",
            keyspace.replication.home.clone().unwrap_or_default(),
        ),
        ("consistency", keyspace.consistency.to_string()),
        ("replicas", replicas.join(", ")),
        ("quorum", keyspace.replicas.quorum_text()),
        ("buckets", keyspace.buckets.join(", ")),
    ] {
        table.add_row([name.to_owned(), dash_if_empty(text)]);
    }
    output::lines(&table.trim_fmt())
}

fn dash_if_empty(text: String) -> String {
    if text.is_empty() {
        "-".to_owned()
    } else {
        text
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use quorate_protocol::Consistency;

    use super::*;

    /// Returns a keyspace named `shop`, created with `n` replicas in every region.
    pub(crate) fn shop(n: u8) -> NamedKeyspace {
        let keyspace = quorate_ring::Keyspace::new(n, None).unwrap();
        NamedKeyspace {
            name: "shop".to_owned(),
            keyspace: keyspace.named(Some("shop")).unwrap(),
        }
    }

    /// Returns a bucket in the keyspace that uses `quorum` for both `r` and `w`.
    pub(crate) fn bucket(name: &str, named: &NamedKeyspace, quorum: &str) -> BucketDescription {
        BucketDescription {
            name: name.to_owned(),
            generation: 0,
            version: 1,
            created: true,
            accepts_writes: true,
            restore: None,
            kind: "multi-value".to_owned(),
            n: named.keyspace.n,
            regions: None,
            r: quorum.to_owned(),
            w: quorum.to_owned(),
            pr: "0".to_owned(),
            pw: "0".to_owned(),
            dw: "0".to_owned(),
            max_siblings: 1,
            ttl_ms: None,
            sloppy: false,
            local_conditions: false,
            non_atomic_multi: None,
            group_by: None,
            consistency: Consistency::Eventual,
            keyspace: named.name.clone(),
            keyspace_id: named.keyspace.id(),
            home: None,
        }
    }

    #[test]
    fn an_ambiguous_name_needs_an_id() {
        let keyspaces = [shop(3), shop(5)];
        assert_eq!(
            find_keyspace("shop", &keyspaces[..1], &[]).unwrap(),
            &keyspaces[0]
        );
        let id = keyspaces[1].keyspace.id().to_string();
        let error = find_keyspace("shop", &keyspaces, &[]).unwrap_err();
        assert!(error.to_string().contains(&id), "{error}");
        assert_eq!(find_keyspace(&id, &keyspaces, &[]).unwrap(), &keyspaces[1]);
    }

    #[test]
    fn error_for_a_bucket_name_suggests_its_keyspace() {
        let keyspaces = [shop(3)];
        let buckets = ["carts", "orders"].map(|name| bucket(name, &keyspaces[0], "quorum"));
        let error = find_keyspace("orders", &keyspaces, &buckets)
            .unwrap_err()
            .to_string();
        assert!(error.contains("'shop' (other buckets: carts);"), "{error}");
        assert!(error.contains("with export and import"), "{error}");
    }
}

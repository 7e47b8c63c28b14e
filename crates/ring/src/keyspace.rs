use crate::error::LayoutError;
use crate::ids::KeyspaceId;
use crate::spec;
use serde::{Deserialize, Serialize};

/// Maximum replication factor per region. A quorum of 32 is already slower and less available than
/// anyone wants. The bound also keeps a malicious layout from requesting millions of replicas.
pub const MAX_REPLICATION_FACTOR: u8 = 32;

/// The name of the keyspace of implicitly created buckets.
pub const DEFAULT_KEYSPACE_NAME: &str = "default";

/// The name of the keyspace of the cluster's own bucket.
pub const CLUSTER_KEYSPACE_NAME: &str = "quorate.cluster";

/// The name prefix of keyspaces that no client has named.
const UNNAMED_PREFIX: &str = "auto-";

/// Whether this is a keyspace name that clients may choose, as opposed to a reserved or generated
/// one.
#[must_use]
pub fn is_user_keyspace_name(name: &str) -> bool {
    name != DEFAULT_KEYSPACE_NAME
        && !name.starts_with(UNNAMED_PREFIX)
        && !name.starts_with("quorate.")
}

/// The identity of a keyspace: a group of buckets that have the same replicas, like a keyspace
/// in Cassandra. It holds the *initial* `n` and regions. [`Layout::replication`] returns the
/// current ones.
///
/// Buckets in one keyspace share dot clocks, Merkle trees and tombstones. Different keyspaces share
/// none of them, because a replica's clock would otherwise have gaps for data that was never sent
/// to it.
///
/// [`Keyspace::new`] and [`Keyspace::named`] validate a keyspace, and deserialisation calls them
/// too.
///
/// [`Layout::replication`]: crate::Layout::replication
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "RawKeyspace", into = "RawKeyspace")]
#[non_exhaustive]
pub struct Keyspace {
    /// The initial replication factor per region, from 1 to [`MAX_REPLICATION_FACTOR`].
    pub n: u8,
    /// The initial regions: sorted, distinct, at least one. `None` means every region.
    pub regions: Option<Vec<String>>,
    /// Whether the keyspace's buckets are linearizable. Such a keyspace has the same nodes as the
    /// ordinary keyspace with the same `n` and regions, but its own vnodes.
    pub is_linearizable: bool,
    /// The name that a client chose, if any.
    pub name: Option<String>,
    /// Distinguishes this keyspace from older ones that had the same initial properties but whose
    /// replication has since changed.
    pub salt: u16,
}

/// The serialised form of a [`Keyspace`]: the same fields, not yet validated.
#[derive(Serialize, Deserialize)]
#[serde(rename = "Keyspace")]
struct RawKeyspace {
    n: u8,
    regions: Option<Vec<String>>,
    #[serde(default)]
    is_linearizable: bool,
    #[serde(default)]
    name: Option<String>,
    #[serde(default)]
    salt: u16,
}

impl Keyspace {
    /// Creates a keyspace with `n` replicas in each of `regions`, which may be in any order and
    /// contain duplicates.
    ///
    /// A region need not exist. It holds no replicas until a layout has nodes there.
    ///
    /// # Errors
    ///
    /// [`LayoutError::ReplicationFactor`] if `n` is out of bounds, [`LayoutError::NoRegions`] for
    /// an empty list, and [`LayoutError::Text`] for an invalid region name.
    pub fn new(n: u8, regions: Option<Vec<String>>) -> Result<Keyspace, LayoutError> {
        spec::check_replication_factor(n)?;
        Ok(Keyspace {
            n,
            regions: normalize_regions(regions)?,
            is_linearizable: false,
            name: None,
            salt: 0,
        })
    }

    /// Returns the system keyspace of the cluster's own bucket, with `n` replicas in every region.
    /// It is never altered.
    ///
    /// # Errors
    ///
    /// [`LayoutError::ReplicationFactor`] if `n` is out of bounds.
    pub fn system_keyspace(n: u8) -> Result<Keyspace, LayoutError> {
        Keyspace::new(n, None)?.named(Some(CLUSTER_KEYSPACE_NAME))
    }

    /// Whether this is the system keyspace of the cluster's own bucket.
    #[must_use]
    pub fn is_system_keyspace(&self) -> bool {
        self.name.as_deref() == Some(CLUSTER_KEYSPACE_NAME)
    }

    /// Returns a keyspace with the same properties and this name.
    ///
    /// # Errors
    ///
    /// [`LayoutError::Text`] unless the name has 1 to 63 letters, digits, `-`, `_` and `.`.
    pub fn named(mut self, name: Option<&str>) -> Result<Keyspace, LayoutError> {
        if let Some(name) = name {
            spec::check_name("keyspace", name)?;
            let has_valid_chars = name
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.'));
            if name.starts_with('-') || !has_valid_chars {
                return Err(LayoutError::Text {
                    what: "keyspace",
                    text: name.to_owned(),
                    reason: "must contain only letters, digits, '-', '_' and '.', and must not \
                         start with '-'",
                });
            }
        }
        self.name = name.map(str::to_owned);
        Ok(self)
    }

    /// Returns the user-facing name: the chosen name, `default`, or `auto-` followed by the first
    /// digits of the id. `default_n` is the initial `n` of the `default` keyspace.
    #[must_use]
    pub fn display_name(&self, default_n: u8) -> String {
        if let Some(name) = &self.name {
            name.clone()
        } else if Keyspace::new(default_n, None).is_ok_and(|default| default == *self) {
            DEFAULT_KEYSPACE_NAME.to_owned()
        } else {
            format!("{UNNAMED_PREFIX}{:08x}", self.id().0 >> 32)
        }
    }

    /// Returns the keyspace id: the first 8 bytes, big-endian, of the BLAKE3 hash of the canonical
    /// encoding.
    ///
    /// The id is part of stored keys and of messages, so it must never change for a given keyspace.
    /// The encoding is the string `quorate replica set 1`, then `n`, and then 0 if the keyspace
    /// covers all regions. Otherwise, 1 follows, and each region as its length (one byte) and name.
    /// A linearizable keyspace appends another 0. A keyspace with a name or a salt appends 255, the
    /// salt (two bytes, big-endian), and the name.
    pub fn id(&self) -> KeyspaceId {
        let mut hasher = blake3::Hasher::new();
        hasher.update(b"quorate replica set 1");
        hasher.update(&[self.n, u8::from(self.regions.is_some())]);
        for region in self.regions.iter().flatten() {
            let length =
                u8::try_from(region.len()).expect("a validated region has at most 63 bytes");
            hasher.update(&[length]);
            hasher.update(region.as_bytes());
        }
        if self.is_linearizable {
            hasher.update(&[0]);
        }
        if self.name.is_some() || self.salt > 0 {
            hasher.update(&[u8::MAX]);
            hasher.update(&self.salt.to_be_bytes());
            hasher.update(self.name.as_deref().unwrap_or_default().as_bytes());
        }
        let mut first = [0; 8];
        first.copy_from_slice(&hasher.finalize().as_bytes()[..8]);
        KeyspaceId(u64::from_be_bytes(first))
    }
}

/// Validates and sorts a keyspace's regions, and removes duplicates.
pub(crate) fn normalize_regions(
    regions: Option<Vec<String>>,
) -> Result<Option<Vec<String>>, LayoutError> {
    let Some(mut names) = regions else {
        return Ok(None);
    };
    if names.is_empty() {
        return Err(LayoutError::NoRegions);
    }
    for name in &names {
        spec::check_name("region", name)?;
    }
    names.sort_unstable();
    names.dedup();
    Ok(Some(names))
}

impl TryFrom<RawKeyspace> for Keyspace {
    type Error = LayoutError;

    fn try_from(raw: RawKeyspace) -> Result<Keyspace, LayoutError> {
        Ok(Keyspace {
            is_linearizable: raw.is_linearizable,
            salt: raw.salt,
            ..Keyspace::new(raw.n, raw.regions)?.named(raw.name.as_deref())?
        })
    }
}

impl From<Keyspace> for RawKeyspace {
    fn from(keyspace: Keyspace) -> RawKeyspace {
        RawKeyspace {
            n: keyspace.n,
            regions: keyspace.regions,
            is_linearizable: keyspace.is_linearizable,
            name: keyspace.name,
            salt: keyspace.salt,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn regions(names: &[&str]) -> Option<Vec<String>> {
        Some(names.iter().map(|name| name.to_string()).collect())
    }

    #[test]
    fn equal_keyspaces_have_one_canonical_form() {
        let keyspace = Keyspace::new(3, regions(&["us", "eu", "us"])).unwrap();
        assert_eq!(keyspace.regions, regions(&["eu", "us"]));
        assert_eq!(keyspace, Keyspace::new(3, regions(&["eu", "us"])).unwrap());
    }

    #[test]
    fn ids_are_stored_and_never_change() {
        let id = |n, regions| Keyspace::new(n, regions).unwrap().id().to_string();
        assert_eq!(id(3, None), "fdfa7073ef4d73c6");
        assert_eq!(id(5, None), "33c8e8042823f9d1");
        assert_eq!(id(3, regions(&["eu", "us"])), "626e3674df0f64f0");
        assert_ne!(id(3, regions(&["eu", "us"])), id(3, regions(&["euus"])));
    }

    #[test]
    fn a_linearizable_keyspace_has_its_own_id() {
        let ordinary = Keyspace::new(3, regions(&["eu", "us"])).unwrap();
        let keyspace = Keyspace {
            is_linearizable: true,
            ..ordinary.clone()
        };
        assert_eq!(keyspace.id().to_string(), "a59fa9fd287f1cdd");
        assert_ne!(keyspace.id(), ordinary.id());
        let json = serde_json::to_string(&keyspace).unwrap();
        assert_eq!(serde_json::from_str::<Keyspace>(&json).unwrap(), keyspace);
    }

    #[test]
    fn invalid_keyspaces_are_rejected() {
        assert_eq!(
            Keyspace::new(0, None),
            Err(LayoutError::ReplicationFactor(0))
        );
        assert_eq!(
            Keyspace::new(33, None),
            Err(LayoutError::ReplicationFactor(33))
        );
        assert_eq!(Keyspace::new(1, Some(vec![])), Err(LayoutError::NoRegions));
        assert!(matches!(
            Keyspace::new(1, regions(&["a b"])),
            Err(LayoutError::Text { what: "region", .. })
        ));
        assert!(serde_json::from_str::<Keyspace>(r#"{"n":0,"regions":null}"#).is_err());
        let keyspace: Keyspace = serde_json::from_str(r#"{"n":2,"regions":["b","a"]}"#).unwrap();
        assert_eq!(keyspace.regions, regions(&["a", "b"]));
    }
}

//! Bucket updates: one last-writer-wins register per mutable property.
//!
//! An update writes only the registers of the properties that it names, so it cannot undo an
//! update of another property. The validity of a mutable property does not depend on other mutable
//! properties, so every merge is valid.

use serde::{Deserialize, Serialize};

#[cfg(test)]
use crate::arbitrary::*;
use crate::expiry::ExpirySpec;

/// Identifies the bucket entry that updated a property. The greater stamp wins a merge.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct UpdateStamp {
    /// The entry's generation. It is compared first, because a clear resets the version.
    pub generation: u32,
    /// The entry's version.
    pub version: u64,
}

/// The stamp and the value of a property's last update, if any.
pub(super) type Register<T> = Option<(UpdateStamp, T)>;

/// Defines `PropertyUpdates` and the methods that change mutable properties. The property table
/// invokes it with its `mutable` rows.
macro_rules! mutable_properties {
    ($($stored:ident: $type:ty = $assign:ident($requested:ident);)*) => {
        /// The properties that were updated since a bucket was created.
        #[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
        #[cfg_attr(test, derive(Arbitrary))]
        pub struct PropertyUpdates {
            $($stored: Register<$type>,)*
        }

        impl PropertyUpdates {
            /// The number of mutable properties.
            pub const COUNT: usize = [$(stringify!($stored)),*].len();

            /// Creates an update that sets each property in `changes` to its value in `result`.
            #[must_use]
            pub fn new(stamp: UpdateStamp, changes: &PropertyChanges, result: &Properties) -> Self {
                let mut updates = PropertyUpdates::default();
                $(if changes.$requested.is_some() {
                    updates.$stored = Some((stamp, result.$stored.clone()));
                })*
                updates
            }

            /// Whether no property was updated.
            #[must_use]
            pub fn is_empty(&self) -> bool {
                *self == PropertyUpdates::default()
            }

            /// Returns the later update of each property.
            #[must_use]
            pub fn join(&self, other: &PropertyUpdates) -> PropertyUpdates {
                PropertyUpdates {
                    $($stored: std::cmp::max(&self.$stored, &other.$stored).clone(),)*
                }
            }

            pub(super) fn apply_to(&self, properties: &mut Properties) {
                $(if let Some((_, value)) = &self.$stored {
                    properties.$stored = value.clone();
                })*
            }
        }

        impl Properties {
            /// Applies the mutable properties in `changes`, and ignores the fixed ones.
            ///
            /// # Errors
            /// Returns an error message if a value cannot be stored. Other changes may have been
            /// applied.
            pub fn apply_mutable(&mut self, changes: &PropertyChanges) -> Result<(), String> {
                $(if let Some(value) = &changes.$requested {
                    self.$stored = $assign(value)?;
                })*
                Ok(())
            }
        }
    };
}
pub(super) use mutable_properties;

/// Stores a requested value unchanged, in a field of type `T` or `Option<T>`.
pub(super) fn assign<T: Clone, Stored: From<T>>(value: &T) -> Result<Stored, String> {
    Ok(value.clone().into())
}

/// Stores a requested TTL in milliseconds.
pub(super) fn assign_ttl(ttl: &ExpirySpec) -> Result<Option<u64>, String> {
    match *ttl {
        ExpirySpec::Unlimited => Ok(None),
        ExpirySpec::Ms(ms) => Ok(Some(ms)),
        ExpirySpec::MsIfNew(_) | ExpirySpec::MsAtLeast(_) | ExpirySpec::Until(_) => {
            Err("invalid bucket ttl: expected a duration, got a timestamp".to_owned())
        }
    }
}

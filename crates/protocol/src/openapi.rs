//! Schemas that cannot be derived, for the OpenAPI document of the HTTP interface.

use utoipa::openapi::RefOr;
use utoipa::openapi::schema::{ObjectBuilder, OneOfBuilder, Schema, Type};
use utoipa::{PartialSchema, ToSchema};

use crate::quorum::{QUORUM_COUNT_MAX, Quorum};

impl PartialSchema for Quorum {
    fn schema() -> RefOr<Schema> {
        quorum(1, "Required number of replicas: a count or a named quorum.")
    }
}

impl ToSchema for Quorum {}

/// A quorum that a request need not have. HTTP clients read and write 0 if there is none.
pub struct OptionalQuorum;

impl PartialSchema for OptionalQuorum {
    fn schema() -> RefOr<Schema> {
        quorum(0, "Required number of replicas, or 0 for no requirement.")
    }
}

impl ToSchema for OptionalQuorum {}

fn quorum(least: u8, description: &str) -> RefOr<Schema> {
    let count = ObjectBuilder::new()
        .schema_type(Type::Integer)
        .minimum(Some(least))
        .maximum(Some(QUORUM_COUNT_MAX));
    let words = ["one", "quorum", "all", "local_quorum", "each_quorum"];
    let word = ObjectBuilder::new()
        .schema_type(Type::String)
        .title(Some("QuorumName"))
        .enum_values(Some(words));
    OneOfBuilder::new()
        .description(Some(description))
        .item(count)
        .item(word)
        .into()
}

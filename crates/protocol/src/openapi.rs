//! Schemas that cannot be derived, for the OpenAPI document of the HTTP interface.

use utoipa::openapi::RefOr;
use utoipa::openapi::schema::{ObjectBuilder, OneOfBuilder, Schema, Type};
use utoipa::{PartialSchema, ToSchema};

use crate::quorum::{QUORUM_COUNT_MAX, Quorum};

impl PartialSchema for Quorum {
    fn schema() -> RefOr<Schema> {
        quorum_schema(1, "Required number of replicas: a count or a named quorum.")
    }
}

impl ToSchema for Quorum {}

/// The schema of an optional quorum, for which HTTP clients read and write 0 to mean none.
pub struct OptionalQuorum;

impl PartialSchema for OptionalQuorum {
    fn schema() -> RefOr<Schema> {
        quorum_schema(0, "Required number of replicas, or 0 for no requirement.")
    }
}

impl ToSchema for OptionalQuorum {}

fn quorum_schema(minimum: u8, description: &str) -> RefOr<Schema> {
    let count = ObjectBuilder::new()
        .schema_type(Type::Integer)
        .minimum(Some(minimum))
        .maximum(Some(QUORUM_COUNT_MAX));
    let names = ["one", "quorum", "all", "local_quorum", "each_quorum"];
    let name = ObjectBuilder::new()
        .schema_type(Type::String)
        .title(Some("QuorumName"))
        .enum_values(Some(names));
    OneOfBuilder::new()
        .description(Some(description))
        .item(count)
        .item(name)
        .into()
}

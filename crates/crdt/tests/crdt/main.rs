//! Tests of CRDTs: models, laws, scenarios and encodings.

mod budgets;
mod common;
mod encoding;
mod headers;
mod index;
mod json;
mod late_items;
mod laws;
mod model;
mod orders;
mod redis;
mod reference;
mod removals;
mod stories;
mod survivors;
mod traps;

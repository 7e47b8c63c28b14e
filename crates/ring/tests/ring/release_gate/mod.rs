//! Measurements that only `scripts/test --all` runs.

mod figures;

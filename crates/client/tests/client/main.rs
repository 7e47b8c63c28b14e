//! Tests of the client, against nodes that the tests control.

mod clock;
mod contacts;
mod regions;
mod writes;

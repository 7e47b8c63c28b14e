//! Runs the model checker on each model, with all its rules and without each one.

mod consensus;
mod fencing;
mod holds;
mod layouts;
mod mutants;
mod ownership;
mod witnesses;

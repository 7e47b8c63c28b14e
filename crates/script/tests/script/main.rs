//! Tests with real child processes.

#![cfg(target_os = "linux")]

mod children;
mod cjson;
mod common;
mod fair_queue;
mod hostile_children;
mod hostile_scripts;
mod lua;

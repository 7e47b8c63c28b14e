//! Links `src/cpu_check.c` into the binary, if the build targets x86-64-v2 on Linux.

use std::env;

// Cargo.toml says why this is a dependency.
use syn as _;

const SOURCE: &str = "src/cpu_check.c";

fn main() {
    println!("cargo::rerun-if-changed={SOURCE}");
    let is_linux = env::var("CARGO_CFG_TARGET_OS").is_ok_and(|os| os == "linux");
    let features = env::var("CARGO_CFG_TARGET_FEATURE").unwrap_or_default();
    let needs_v2 = features.split(',').any(|feature| feature == "sse4.2");
    if !is_linux || !needs_v2 {
        return;
    }
    let objects = cc::Build::new()
        .file(SOURCE)
        .inherit_rustflags(false)
        .flag("-march=x86-64")
        .compile_intermediates();
    // No code refers to the check, so the linker would omit it if it were in a library.
    for object in objects {
        println!("cargo::rustc-link-arg-bins={}", object.display());
    }
}

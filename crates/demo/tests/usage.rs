//! Checks the error for wrong arguments. `scripts/test demo` runs the demo itself.

use std::process::Command;

#[test]
fn an_unknown_chapter_is_rejected_before_anything_starts() {
    let output = Command::new(env!("CARGO_BIN_EXE_demo-multi-region"))
        .args(["--chapter", "9"])
        .output()
        .expect("it runs");
    assert_eq!(output.status.code(), Some(2));
    let said = String::from_utf8(output.stderr).expect("text");
    assert!(said.contains("9 is not in 1..=8"), "{said}");
}

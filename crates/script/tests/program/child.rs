//! The child of the tests. With the argument `escape`, it confines itself like a child, and then
//! tries what an attacker would try who has taken over Lua.

use std::fs::File;
use std::net::UdpSocket;
use std::os::unix::net::UnixStream;
use std::process::Command;
use std::{env, io, thread};

use quorate_script::{Owner, Pool, Script, Settings, internals};
use rustix::process::{Resource, getppid, getrlimit, setrlimit, test_kill_process};

fn main() {
    quorate_script::run_if_child();
    match env::args().nth(1).as_deref() {
        Some("escape") => escape(true),
        Some("escape-unconfined") => escape(false),
        Some("parent") => parent(),
        _ => eprintln!("Only the tests of quorate-script use this program."),
    }
}

/// Prints whether each attempt has worked.
fn escape(is_confined: bool) {
    let parent = getppid().expect("a parent");
    let limit = getrlimit(Resource::As);
    if is_confined {
        internals::confine().expect("confinement");
    }
    for (attempt, has_worked) in [
        ("open a file", File::open("/proc/self/exe").is_ok()),
        ("look at a file", std::fs::metadata("/").is_ok()),
        ("open a socket", UdpSocket::bind("127.0.0.1:0").is_ok()),
        ("open a local socket", UnixStream::pair().is_ok()),
        ("signal a process", test_kill_process(parent).is_ok()),
        (
            "start a process",
            Command::new("/bin/true").status().is_ok(),
        ),
        (
            "start a thread",
            thread::Builder::new().spawn(|| ()).is_ok(),
        ),
        ("set a limit", setrlimit(Resource::As, limit).is_ok()),
        (
            "write elsewhere",
            rustix::io::write(io::stderr(), b"").is_ok(),
        ),
    ] {
        println!("{attempt}: {has_worked}");
    }
}

/// Runs a script that never ends, and prints the process ID of its child once it runs.
fn parent() {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    runtime.expect("a runtime").block_on(async {
        let pool = Pool::new(Settings {
            time_max: std::time::Duration::from_secs(3600),
            ..Settings::default()
        });
        let owner = Owner {
            credential: None,
            bucket: "b".into(),
        };
        let text = "redis.call('a') while true do end";
        let script = Script::new(text.into()).expect("a script");
        let mut runner = pool.runner(&owner).await.expect("a child");
        let child = runner.process_id().expect("a child");
        let mut call = |_| {
            println!("{child}");
            quorate_redis::Reply::Nil
        };
        let _ = runner.run(&script, &[], &[], &mut call).await;
    });
}

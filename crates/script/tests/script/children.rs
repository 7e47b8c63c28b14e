//! Child process privileges and lifecycle.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};
use std::time::Duration;

use quorate_redis::Reply;
use quorate_script::{Failure, Owner, Pool, Settings};
use rustix::process::{Pid, Signal, kill_process};

use crate::common::{ENDLESS, PROGRAM, has_ended, owner, response, run, script, settings, until};

async fn child_of(pool: &Pool, owner: &Owner) -> u32 {
    pool.runner(owner).await.unwrap().process_id().unwrap()
}

#[test]
fn a_sandboxed_process_cannot_access_files_sockets_or_processes() {
    for (argument, expected) in [("escape-unconfined", ": true"), ("escape", ": false")] {
        let output = Command::new(PROGRAM).arg(argument).output().unwrap();
        let text = String::from_utf8(output.stdout).unwrap();
        let attempts = text.lines().filter(|line| line.ends_with(expected));
        assert_eq!(attempts.count(), 9, "{argument}:\n{text}");
    }
}

#[tokio::test]
async fn a_child_is_confined_before_it_gets_a_script() {
    let pool = Pool::new(settings());
    let child = child_of(&pool, &owner("a")).await;
    let read = |name| fs::read_to_string(format!("/proc/{child}/{name}"));
    let status = read("status").unwrap();
    for line in ["Seccomp:\t2", "NoNewPrivs:\t1", "Threads:\t1"] {
        assert!(status.contains(line), "{status}");
    }
    let limits = read("limits").unwrap();
    let memory = limits.lines().find(|line| line.contains("address space"));
    assert!(
        memory.unwrap().contains(&(512 << 20).to_string()),
        "{limits}"
    );
}

#[tokio::test]
#[ignore = "needs root"]
async fn inspected_as_root_a_child_has_no_inherited_variables_or_files() {
    // This one is inherited, because `dup` does not set `O_CLOEXEC`.
    let _inherited = rustix::io::dup(std::io::stderr()).unwrap();
    let pool = Pool::new(settings());
    let child = child_of(&pool, &owner("a")).await;
    assert_eq!(fs::read(format!("/proc/{child}/environ")).unwrap(), b"");
    let files = fs::read_dir(format!("/proc/{child}/fd")).unwrap();
    assert_eq!(files.count(), 3);
}

#[tokio::test]
async fn a_child_serves_one_credential_in_one_bucket() {
    let pool = Pool::new(settings());
    assert_eq!(pool.children(), 0);
    let first = child_of(&pool, &owner("a")).await;
    let elsewhere = Owner {
        bucket: "redis-1".into(),
        ..owner("a")
    };
    assert_ne!(child_of(&pool, &elsewhere).await, first);
    assert_ne!(child_of(&pool, &owner("b")).await, first);
    assert_eq!(child_of(&pool, &owner("a")).await, first);
}

#[tokio::test]
async fn the_number_of_children_is_limited() {
    let pool = Pool::new(Settings {
        children_max: 2,
        ..settings()
    });
    let mut all = Vec::new();
    for name in ["a", "b", "c", "d"] {
        all.push(child_of(&pool, &owner(name)).await);
    }
    assert_eq!(pool.children(), 2);
    until("the oldest end", || has_ended(all[0]) && has_ended(all[1])).await;
    assert!(!has_ended(all[2]) && !has_ended(all[3]));
    drop(pool);
    until("all end", || all.iter().copied().all(has_ended)).await;
}

#[tokio::test]
async fn an_idle_child_ends() {
    let pool = Pool::new(Settings {
        idle_max: Duration::from_millis(50),
        ..settings()
    });
    let child = child_of(&pool, &owner("a")).await;
    let is_reaped = || !fs::exists(format!("/proc/{child}")).unwrap();
    until("it is reaped", is_reaped).await;
    assert_eq!(pool.children(), 0);
}

#[tokio::test]
async fn an_idle_child_that_was_killed_fails_no_script() {
    let pool = Pool::new(settings());
    let child = child_of(&pool, &owner("a")).await;
    kill_process(Pid::from_raw(child.cast_signed()).unwrap(), Signal::KILL).unwrap();
    until("it ends", || has_ended(child)).await;
    // The runtime looks at the pipes.
    tokio::task::yield_now().await;
    assert_eq!(run(&pool, "return 1").await, Ok(Reply::Int(1)));
}

#[tokio::test]
async fn a_child_ends_if_its_script_is_given_up() {
    let pool = Pool::new(settings());
    let mut runner = pool.runner(&owner("a")).await.unwrap();
    let child = runner.process_id().unwrap();
    let endless = script(ENDLESS);
    let mut response = response;
    let running = runner.run(&endless, &[], &[], &mut response);
    assert!(
        tokio::time::timeout(Duration::from_millis(50), running)
            .await
            .is_err()
    );
    until("it ends", || has_ended(child)).await;
}

#[tokio::test]
async fn a_busy_child_ends_with_its_parent() {
    let mut parent = Command::new(PROGRAM)
        .arg("parent")
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(parent.stdout.take().unwrap()).lines();
    let child: u32 = lines.next().unwrap().unwrap().parse().unwrap();
    // Now it no longer reads its pipe, and so cannot notice that it is closed.
    let ticks = || {
        let stat = fs::read_to_string(format!("/proc/{child}/stat")).unwrap();
        stat.split(' ').nth(13).unwrap().parse::<u32>().unwrap()
    };
    until("it computes", || ticks() > 10).await;
    parent.kill().unwrap();
    parent.wait().unwrap();
    until("it ends", || has_ended(child)).await;
}

#[tokio::test]
async fn scripts_are_rejected_if_no_child_starts() {
    for (program, expected) in [
        ("/absent", "No such file"),
        ("/bin/false", "exited during startup"),
    ] {
        let pool = Pool::new(Settings {
            program: program.into(),
            ..settings()
        });
        match run(&pool, "return 1").await {
            Err(Failure::CannotConfine(why)) => assert!(why.contains(expected), "{why}"),
            other => panic!("{other:?}"),
        }
        assert_eq!(pool.children(), 0);
    }
}

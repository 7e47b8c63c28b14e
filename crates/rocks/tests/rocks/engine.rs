//! The RocksDB engine on a real file system: what survives, what is rejected, and how it fails.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::Duration;

use quorate_rocks::Rocks;
use quorate_storage::disk::{
    DataLoss, Database as _, DatabaseOptions, Durability, OpenError, SupportedVersions,
};
use quorate_storage::{
    Batch, CommitEvent, CommitSeq, DiskSpace, DurabilityLevel, Family, PrefetchSkipRule,
    PrefetchTarget, Priority, Storage, StorageError,
};
use tempfile::tempdir;

/// Longer than any write takes. Only a failing test waits this long.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) const READABLE: SupportedVersions = SupportedVersions {
    format: 1,
    max_feature_level: 1,
};

pub(crate) fn no_loss(loss: &DataLoss) -> std::io::Result<()> {
    panic!("unexpected {loss:?}")
}

fn try_open(
    dir: &Path,
    durability: Durability,
) -> Result<(Rocks, Receiver<CommitEvent>), OpenError> {
    // Discard the events of an earlier database.
    AT_ONCE.with_borrow_mut(VecDeque::clear);
    let (tell, events) = channel();
    let on_event = Box::new(move |event| drop(tell.send(event)));
    let options = DatabaseOptions {
        durability,
        ..DatabaseOptions::default()
    };
    Ok((
        Rocks::open(dir, READABLE, options, &no_loss, on_event)?,
        events,
    ))
}

fn open(dir: &Path, durability: Durability) -> (Rocks, Receiver<CommitEvent>) {
    try_open(dir, durability).unwrap()
}

fn put(
    rocks: &mut Rocks,
    key: impl Into<Vec<u8>>,
    value: impl Into<Vec<u8>>,
    level: DurabilityLevel,
) -> CommitSeq {
    let mut batch = Batch::new();
    batch.put(Family::Records, key.into(), value.into());
    let seq = rocks.commit(batch, level);
    submit(rocks);
    seq
}

thread_local! {
    /// Events that `submit` returned.
    static AT_ONCE: RefCell<VecDeque<CommitEvent>> = const { RefCell::new(VecDeque::new()) };
}

fn submit(rocks: &mut Rocks) {
    let event = rocks.submit();
    AT_ONCE.with_borrow_mut(|reports| reports.extend(event));
}

/// The next event, from `submit` or from the committer.
fn next_event(events: &Receiver<CommitEvent>) -> CommitEvent {
    let at_once = AT_ONCE.with_borrow_mut(VecDeque::pop_front);
    at_once.unwrap_or_else(|| events.recv_timeout(TIMEOUT).expect("the engine reports"))
}

/// Waits until a commit is synced. Fails if the engine has failed.
fn synced(rocks: &mut Rocks, events: &Receiver<CommitEvent>, seq: CommitSeq) -> Result<(), String> {
    loop {
        match next_event(events) {
            CommitEvent::Durable(durable_up_to) => {
                rocks.advance(durable_up_to);
                if durable_up_to.synced >= seq {
                    return Ok(());
                }
            }
            CommitEvent::DiskFailed(reason) => return Err(reason),
        }
    }
}

fn files(dir: &Path, extension: &str) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(dir.join("db"))
        .unwrap()
        .map(|entry| entry.unwrap().path());
    entries
        .filter(|path| path.extension().is_some_and(|e| e == extension))
        .collect()
}

/// Bytes that do not compress, so that files get the expected size.
pub(crate) fn noise(len: usize) -> Vec<u8> {
    let mut state = 0x9e37_79b9_7f4a_7c15_u64;
    let mut byte = || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state as u8
    };
    (0..len).map(|_| byte()).collect()
}

#[test]
fn a_handle_can_move_to_the_thread_of_its_core() {
    fn moves<T: Send>() {}
    moves::<Rocks>();
}

#[test]
fn commits_survive_a_close() {
    for durability in [Durability::Fsync, Durability::Os] {
        let dir = tempdir().unwrap();
        let (mut rocks, _events) = open(dir.path(), durability);
        for i in 0..1000_u32 {
            put(
                &mut rocks,
                i.to_be_bytes(),
                vec![7; 100],
                DurabilityLevel::Written,
            );
        }
        let mut batch = Batch::new();
        batch.delete(Family::Records, 500_u32.to_be_bytes().to_vec());
        batch.put(Family::Meta, "node", "n1");
        rocks.commit(batch, DurabilityLevel::Written);
        rocks.close().unwrap();

        let (rocks, _events) = open(dir.path(), durability);
        assert_eq!(
            rocks
                .scan(Family::Records, b"", None, usize::MAX)
                .unwrap()
                .len(),
            999
        );
        assert_eq!(
            rocks.get(Family::Records, &500_u32.to_be_bytes()).unwrap(),
            None
        );
        assert_eq!(rocks.get(Family::Meta, b"node").unwrap().unwrap(), "n1");
        let stats = rocks.stats();
        assert!((900..1200).contains(&stats.records_estimate), "{stats:?}");
    }
}

#[test]
fn commits_survive_without_a_close() {
    let dir = tempdir().unwrap();
    let (mut rocks, _events) = open(dir.path(), Durability::Os);
    put(&mut rocks, "a", "1", DurabilityLevel::Written);
    drop(rocks);
    let (rocks, _events) = open(dir.path(), Durability::Os);
    assert_eq!(rocks.get(Family::Records, b"a").unwrap().unwrap(), "1");
}

#[test]
fn a_read_sees_commits_that_are_not_written_yet() {
    let dir = tempdir().unwrap();
    let (mut rocks, events) = open(dir.path(), Durability::Os);
    let seq = put(&mut rocks, "a", "1", DurabilityLevel::Synced);
    assert_eq!(rocks.get(Family::Records, b"a").unwrap().unwrap(), "1");
    synced(&mut rocks, &events, seq).unwrap();
    assert_eq!(rocks.get(Family::Records, b"a").unwrap().unwrap(), "1");
    put(&mut rocks, "a", "2", DurabilityLevel::Written);
    assert_eq!(rocks.get(Family::Records, b"a").unwrap().unwrap(), "2");
}

#[test]
fn a_group_write_stores_only_the_last_of_consecutive_puts() {
    let dir = tempdir().unwrap();
    let (mut rocks, events) = open(dir.path(), Durability::Fsync);
    for number in 1..=3_u8 {
        let mut batch = Batch::new();
        batch.put(Family::Records, vec![number], "v");
        batch.put(Family::Meta, "commits", format!("number {number}"));
        rocks.commit(batch, DurabilityLevel::Synced);
    }
    submit(&mut rocks);
    synced(&mut rocks, &events, CommitSeq(3)).unwrap();
    let stored = rocks.get(Family::Meta, b"commits").unwrap();
    assert_eq!(stored.unwrap(), "number 3");
    assert_eq!(rocks.scan(Family::Records, b"", None, 9).unwrap().len(), 3);
    let log: Vec<u8> = files(dir.path(), "log")
        .iter()
        .flat_map(|path| std::fs::read(path).unwrap_or_default())
        .collect();
    assert_eq!(String::from_utf8_lossy(&log).matches("number").count(), 1);
}

#[test]
fn under_fsync_every_write_is_synced() {
    let dir = tempdir().unwrap();
    let (mut rocks, events) = open(dir.path(), Durability::Fsync);
    for i in 0..100_u32 {
        put(&mut rocks, i.to_be_bytes(), "", DurabilityLevel::Written);
    }
    loop {
        let CommitEvent::Durable(durable_up_to) = next_event(&events) else {
            panic!("the disk is sound");
        };
        assert_eq!(durable_up_to.written, durable_up_to.synced);
        if durable_up_to.synced == CommitSeq(100) {
            break;
        }
    }
}

#[test]
fn under_os_only_requested_syncs_happen() {
    let dir = tempdir().unwrap();
    let (mut rocks, events) = open(dir.path(), Durability::Os);
    let next = |rocks: &mut Rocks| match next_event(&events) {
        CommitEvent::Durable(durable_up_to) => {
            rocks.advance(durable_up_to);
            (durable_up_to.written.0, durable_up_to.synced.0)
        }
        CommitEvent::DiskFailed(reason) => panic!("{reason}"),
    };
    put(&mut rocks, "a", "1", DurabilityLevel::Written);
    assert_eq!(next(&mut rocks), (1, 0));
    put(&mut rocks, "b", "1", DurabilityLevel::Written);
    assert_eq!(next(&mut rocks), (2, 0));
    put(&mut rocks, "c", "1", DurabilityLevel::Synced);
    assert_eq!(next(&mut rocks), (3, 3));
    put(&mut rocks, "d", "1", DurabilityLevel::Written);
    assert_eq!(next(&mut rocks), (4, 3));
    rocks.commit(Batch::new(), DurabilityLevel::Synced);
    submit(&mut rocks);
    assert_eq!(next(&mut rocks), (5, 5));
}

#[test]
fn a_directory_in_use_is_rejected() {
    let dir = tempdir().unwrap();
    let (mut rocks, events) = open(dir.path(), Durability::Fsync);
    let message = try_open(dir.path(), Durability::Fsync)
        .unwrap_err()
        .to_string();
    let pid = std::process::id();
    assert!(
        message.contains(&format!("is in use by process {pid}; ")),
        "{message}"
    );
    // The process that holds the directory is not affected.
    let seq = put(&mut rocks, "a", "1", DurabilityLevel::Written);
    synced(&mut rocks, &events, seq).unwrap();
    rocks.close().unwrap();
    open(dir.path(), Durability::Fsync);
}

/// Every file below `dir` with its content, to check that nothing was changed.
pub(crate) fn content(dir: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(content(&path));
        } else {
            found.push((path.clone(), std::fs::read(&path).unwrap()));
        }
    }
    found.sort();
    found
}

#[test]
fn a_rejected_open_changes_nothing() {
    // Another level.
    let dir = tempdir().unwrap();
    let (mut rocks, _events) = open(dir.path(), Durability::Fsync);
    put(&mut rocks, "a", "1", DurabilityLevel::Written);
    rocks.close().unwrap();
    let format = dir.path().join("FORMAT");
    let current = std::fs::read(&format).unwrap();
    std::fs::write(
        &format,
        "quorate data directory, format 1, level 7, since version 0.7.0\n",
    )
    .unwrap();
    let before = content(dir.path());
    let error = try_open(dir.path(), Durability::Fsync).unwrap_err();
    assert!(matches!(error, OpenError::FeatureLevel { .. }), "{error}");
    assert_eq!(content(dir.path()), before);
    std::fs::write(&format, current).unwrap();
    let (rocks, _events) = open(dir.path(), Durability::Fsync);
    assert_eq!(rocks.get(Family::Records, b"a").unwrap().unwrap(), "1");

    // A directory with other files.
    let dir = tempdir().unwrap();
    std::fs::write(dir.path().join("notes.txt"), "mine").unwrap();
    let error = try_open(dir.path(), Durability::Fsync).unwrap_err();
    assert!(
        error
            .to_string()
            .contains("is not a Quorate data directory: found \"notes.txt\""),
        "{error}"
    );
    assert_eq!(content(dir.path()).len(), 1);
}

/// Creates a database with a few hundred records in one file.
fn one_file(dir: &Path) -> PathBuf {
    let (mut rocks, _events) = open(dir, Durability::Os);
    for i in 0..300_u32 {
        put(
            &mut rocks,
            i.to_be_bytes(),
            noise(1000),
            DurabilityLevel::Written,
        );
    }
    rocks.close().unwrap();
    let mut found = files(dir, "sst");
    assert_eq!(found.len(), 1);
    found.remove(0)
}

/// RocksDB's probe of its cache also returns an empty value for a row that it would have to read.
#[test]
fn an_empty_row_needs_a_prefetch_only_while_it_is_cold() {
    let prefetch = |rocks: &Rocks, key: &str| {
        let row = PrefetchTarget::Row((Family::Records, key.into()));
        rocks.prefetch(vec![row], Priority::Request)
    };
    let dir = tempdir().unwrap();
    let (mut rocks, events) = open(dir.path(), Durability::Os);
    rocks.enable_prefetch(Box::new(|| ()));
    put(&mut rocks, "a", "", DurabilityLevel::Written);
    // This value puts the empty rows into different blocks.
    put(&mut rocks, "b", noise(8_000), DurabilityLevel::Written);
    let last = put(&mut rocks, "c", "", DurabilityLevel::Synced);
    synced(&mut rocks, &events, last).unwrap();
    assert!(prefetch(&rocks, "a").is_none(), "it is in the memtable");
    rocks.close().unwrap();

    // The first prefetch also loads the index of the table.
    let (mut rocks, _events) = open(dir.path(), Durability::Os);
    let (tell, prefetched) = channel();
    rocks.enable_prefetch(Box::new(move || _ = tell.send(())));
    for key in ["a", "c"] {
        let ticket = prefetch(&rocks, key);
        assert!(ticket.is_some(), "{key} is cold");
        prefetched.recv_timeout(TIMEOUT).unwrap();
        assert!(prefetch(&rocks, key).is_none(), "{key} is cached");
    }
}

#[test]
fn a_prefetch_skips_other_rows_only_if_its_shortcut_suffices() {
    let dir = tempdir().unwrap();
    let (mut rocks, events) = open(dir.path(), Durability::Os);
    put(&mut rocks, "enough", "yes", DurabilityLevel::Written);
    put(&mut rocks, "few", "no", DurabilityLevel::Written);
    // This value puts the last row into another block.
    put(&mut rocks, "gap", noise(8_000), DurabilityLevel::Written);
    let last = put(&mut rocks, "other", "v", DurabilityLevel::Synced);
    synced(&mut rocks, &events, last).unwrap();
    rocks.close().unwrap();

    for first in ["enough", "few", "absent"] {
        let (mut rocks, _events) = open(dir.path(), Durability::Os);
        let (tell, prefetched) = channel();
        rocks.enable_prefetch(Box::new(move || _ = tell.send(())));
        let other = || (Family::Records, b"other".to_vec());
        let either = || {
            let shortcut = PrefetchSkipRule {
                row: (Family::Records, first.into()),
                suffices: |value| value == b"yes",
            };
            let wanted = PrefetchTarget::Either(shortcut, vec![other()]);
            rocks.prefetch(vec![wanted], Priority::Request)
        };
        let ticket = either().expect("the rows are cold");
        prefetched.recv_timeout(TIMEOUT).unwrap();
        assert!(ticket.is_done() && either().is_none(), "{first}");
        let ticket = rocks.prefetch(vec![PrefetchTarget::Row(other())], Priority::Request);
        assert_eq!(ticket.is_some(), first == "enough", "{first}");
    }
}

/// RocksDB opens a file when it is first read. Here that fails because the file is renamed for a
/// moment. With too many open files it fails in the same way.
#[test]
fn a_file_that_cannot_be_opened_for_now_is_not_corrupt() {
    let dir = tempdir().unwrap();
    let value = noise(100_000); // large enough for a file of its own
    let (mut rocks, _events) = open(dir.path(), Durability::Os);
    put(&mut rocks, "large", value.clone(), DurabilityLevel::Written);
    rocks.close().unwrap();

    let (rocks, _events) = open(dir.path(), Durability::Os);
    let [file] = &files(dir.path(), "blob")[..] else {
        panic!("one file of large values is expected");
    };
    let elsewhere = file.with_extension("away");
    std::fs::rename(file, &elsewhere).unwrap();
    let error = rocks.get(Family::Records, b"large").unwrap_err();
    assert!(error.is_transient(), "{error}");
    let error = rocks.scan(Family::Records, b"", None, 1).unwrap_err();
    assert!(error.is_transient(), "{error}");

    std::fs::rename(&elsewhere, file).unwrap();
    let read = rocks.get(Family::Records, b"large").unwrap().unwrap();
    assert_eq!(read, value);
}

#[test]
fn a_flipped_bit_is_reported_as_corruption() {
    let dir = tempdir().unwrap();
    let file = one_file(dir.path());
    let mut bytes = std::fs::read(&file).unwrap();
    let middle = bytes.len() / 2; // in a data block: these come first, and the rest is small
    bytes[middle] ^= 0x10;
    std::fs::write(&file, bytes).unwrap();

    let (mut rocks, events) = open(dir.path(), Durability::Os);
    let mut corrupt = Vec::new();
    for i in 0..300_u32 {
        match rocks.get(Family::Records, &i.to_be_bytes()) {
            Ok(value) => assert_eq!(value.unwrap().len(), 1000),
            Err(StorageError::Corrupt { family, key, .. }) => {
                assert_eq!(
                    (family, key.as_ref()),
                    (Family::Records, &i.to_be_bytes()[..])
                );
                corrupt.push(i);
            }
            Err(other) => panic!("{other}"),
        }
    }
    // One block of four kilobytes is corrupt.
    assert!((1..8).contains(&corrupt.len()), "{corrupt:?}");

    let error = rocks
        .scan(Family::Records, b"", None, usize::MAX)
        .unwrap_err();
    let StorageError::Corrupt { key, .. } = &error else {
        panic!("{error}");
    };
    assert!(
        key.as_ref() < corrupt[0].to_be_bytes().as_slice(),
        "{error}"
    );
    // Entries well before the corrupt block can be read.
    let intact = rocks
        .scan(
            Family::Records,
            b"",
            Some(&(corrupt[0] - 1).to_be_bytes()),
            usize::MAX,
        )
        .unwrap();
    assert_eq!(intact.len(), corrupt[0] as usize - 1);

    // Writing the record again repairs it. A replica does the same.
    let seq = put(
        &mut rocks,
        corrupt[0].to_be_bytes(),
        "repaired",
        DurabilityLevel::Synced,
    );
    synced(&mut rocks, &events, seq).unwrap();
    assert_eq!(
        rocks
            .get(Family::Records, &corrupt[0].to_be_bytes())
            .unwrap()
            .unwrap(),
        "repaired"
    );
}

#[test]
fn a_lost_file_is_an_error_and_not_an_absent_value() {
    let dir = tempdir().unwrap();
    let file = one_file(dir.path());
    std::fs::remove_file(file).unwrap();
    match try_open(dir.path(), Durability::Os) {
        Err(OpenError::Corrupt { .. }) => {}
        Err(other) => panic!("{other}"),
        Ok((rocks, _)) => assert!(rocks.get(Family::Records, &0_u32.to_be_bytes()).is_err()),
    }
}

pub(crate) const ENOUGH: DiskSpace = DiskSpace {
    free_bytes: 1 << 40,
    is_nearly_full: false,
};

/// A fault injected into the directory of an open database.
type Damage<'a> = &'a dyn Fn(&Path);

/// A deleted file exists until the process closes it, so writes into it succeed.
#[test]
fn an_engine_whose_files_were_deleted_acknowledges_nothing() {
    let delete = |path: &Path| std::fs::remove_dir_all(path).unwrap();
    let replace = |path: &Path| {
        std::fs::rename(path, path.with_extension("old")).unwrap();
        std::fs::create_dir(path).unwrap();
        for file in std::fs::read_dir(path.with_extension("old")).unwrap() {
            let file = file.unwrap();
            std::fs::copy(file.path(), path.join(file.file_name())).unwrap();
        }
    };
    let cases: [(&str, Damage<'_>); 3] = [
        ("deleted", &delete),
        ("deleted with its parent", &|path| {
            delete(path.parent().unwrap())
        }),
        ("replaced by a copy", &replace),
    ];
    for durability in [Durability::Fsync, Durability::Os] {
        for (what, damage) in cases {
            let temp = tempdir().unwrap();
            let dir = temp.path().join("data");
            let (mut rocks, events) = open(&dir, durability);
            // The sync follows this check of the files, so the check cannot overlap the damage.
            rocks.free_space(ENOUGH);
            let seq = put(&mut rocks, "before", "1", DurabilityLevel::Synced);
            synced(&mut rocks, &events, seq).unwrap();

            damage(&dir.join("db"));
            rocks.free_space(ENOUGH);
            let CommitEvent::DiskFailed(reason) = next_event(&events) else {
                panic!("the engine has not noticed that its directory is {what}");
            };
            assert!(reason.contains("replaced or unmounted"), "{reason}");
            put(&mut rocks, "after", "2", DurabilityLevel::Synced);
            assert!(rocks.close().is_err(), "{what}");
            assert!(events.try_recv().is_err(), "{what}");
        }
    }
}

#[test]
fn a_torn_log_ends_at_a_whole_batch() {
    let dir = tempdir().unwrap();
    let (mut rocks, events) = open(dir.path(), Durability::Os);
    // Each batch is a separate record of the log, because the next one is committed only after this
    // one is written.
    for i in 0..20_u32 {
        let mut batch = Batch::new();
        batch.put(Family::Records, i.to_be_bytes().to_vec(), noise(1000));
        batch.put(Family::Vnodes, i.to_be_bytes().to_vec(), "seen");
        rocks.commit(batch, DurabilityLevel::Written);
        submit(&mut rocks);
        next_event(&events);
    }
    // Simulate a power loss that left only the first half of the log.
    let torn = tempdir().unwrap();
    for (path, mut bytes) in content(dir.path()) {
        if path.extension().is_some_and(|e| e == "log") {
            let text_end = bytes.iter().rposition(|&byte| byte != 0).unwrap_or(0);
            bytes.truncate(text_end / 2);
        }
        let path = torn.path().join(path.strip_prefix(dir.path()).unwrap());
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, bytes).unwrap();
    }
    let (rocks, _events) = open(torn.path(), Durability::Os);
    let count = |family| rocks.scan(family, b"", None, usize::MAX).unwrap().len();
    let left = count(Family::Records);
    assert!((5..15).contains(&left), "{left}");
    assert_eq!(count(Family::Vnodes), left); // each batch whole or not at all
}

/// The environment variable with which the test below starts itself in a process with a limit on
/// file sizes.
const LIMITED: &str = "QUORATE_TEST_LIMITED_DIR";

#[test]
fn a_failed_write_stops_writes() {
    if let Some(dir) = std::env::var_os(LIMITED) {
        return until_it_fails(Path::new(&dir));
    }
    let dir = tempdir().unwrap();
    // The shell ignores the signal of the limit. A write beyond the limit then fails, as it does on
    // a full disk. The shell counts the limit in blocks of 512 or 1024 bytes. Both limits are above
    // what an open needs, and below what the test then writes.
    let script = "trap '' XFSZ; ulimit -f 1024; \
         exec \"$0\" --exact engine::a_failed_write_stops_writes --nocapture";
    let limited = Command::new("sh")
        .args(["-c", script])
        .arg(std::env::current_exe().unwrap())
        .env(LIMITED, dir.path())
        .output()
        .unwrap();
    assert!(limited.status.success(), "{limited:?}");

    // Without the limit the database opens, and contains every acknowledged write.
    let acknowledged: u32 = std::fs::read_to_string(dir.path().with_extension("acknowledged"))
        .map(|text| text.parse().unwrap())
        .unwrap();
    std::fs::remove_file(dir.path().with_extension("acknowledged")).unwrap();
    assert!(acknowledged > 0);
    let (rocks, _events) = open(dir.path(), Durability::Fsync);
    for i in 0..acknowledged {
        assert!(
            rocks
                .get(Family::Records, &i.to_be_bytes())
                .unwrap()
                .is_some(),
            "{i} of {acknowledged}"
        );
    }
}

#[test]
fn a_database_on_a_full_disk_can_be_opened_for_reads() {
    let dir = tempdir().unwrap();
    let (mut rocks, events) = open(dir.path(), Durability::Fsync);
    for i in 0..100_u32 {
        put(
            &mut rocks,
            i.to_be_bytes(),
            noise(1_000),
            DurabilityLevel::Written,
        );
    }
    let last = put(&mut rocks, "last", "v", DurabilityLevel::Synced);
    synced(&mut rocks, &events, last).unwrap();
    drop(rocks);

    let before = content(dir.path());
    let reason = "no space left".to_owned();
    let options = DatabaseOptions::default();
    let mut rocks = Rocks::open_read_only(
        dir.path(),
        READABLE,
        options.clone(),
        &no_loss,
        reason.clone(),
    )
    .unwrap();
    let read = |rocks: &Rocks, key: &[u8]| rocks.get(Family::Records, key).unwrap();
    assert_eq!(read(&rocks, b"last").as_deref(), Some(&b"v"[..]));
    assert_eq!(
        read(&rocks, &7_u32.to_be_bytes()),
        Some(noise(1_000).into())
    );
    assert_eq!(read(&rocks, b"none"), None);
    // Reads see the batches that the core commits at its start, until it learns that nothing is
    // written.
    let mut batch = Batch::new();
    batch.put(Family::Meta, "early", "v");
    rocks.commit(batch, DurabilityLevel::Written);
    assert!(rocks.get(Family::Meta, b"early").unwrap().is_some());
    assert_eq!(rocks.submit(), Some(CommitEvent::DiskFailed(reason)));
    rocks.commit(Batch::new(), DurabilityLevel::Synced);
    assert_eq!(rocks.submit(), None);
    let mut discarded = Batch::new();
    discarded.put(Family::Records, "none", "v");
    rocks.commit(discarded, DurabilityLevel::Written);
    assert_eq!(rocks.get_cached(Family::Records, b"none"), Ok(None));
    assert!(rocks.close().is_err());
    assert_eq!(content(dir.path()), before, "something was written");

    let (rocks, _events) = open(dir.path(), Durability::Fsync);
    assert!(read(&rocks, b"last").is_some());
    assert!(rocks.get(Family::Meta, b"early").unwrap().is_none());
    drop(rocks);
    let empty = tempdir().unwrap();
    assert!(
        Rocks::open_read_only(empty.path(), READABLE, options, &no_loss, String::new()).is_err()
    );
}

fn until_it_fails(dir: &Path) {
    let (mut rocks, events) = open(dir, Durability::Fsync);
    let mut acknowledged = 0_u32;
    let reason = loop {
        assert!(acknowledged < 10_000, "the limit does not work");
        let seq = put(
            &mut rocks,
            acknowledged.to_be_bytes(),
            noise(10_000),
            DurabilityLevel::Synced,
        );
        match synced(&mut rocks, &events, seq) {
            Ok(()) => acknowledged += 1,
            Err(reason) => break reason,
        }
    };
    assert!(reason.contains("IO error"), "{reason}");
    std::fs::write(dir.with_extension("acknowledged"), acknowledged.to_string()).unwrap();

    // No later write is acknowledged, even if it would fit.
    put(&mut rocks, "small", "", DurabilityLevel::Synced);
    rocks.commit(Batch::new(), DurabilityLevel::Synced);
    submit(&mut rocks);
    let silence = events.recv_timeout(TIMEOUT);
    assert_eq!(silence, Err(RecvTimeoutError::Disconnected)); // the committer is gone
    // Reads still work, for entries on disk and for entries that will never be written.
    assert!(
        rocks
            .get(Family::Records, &0_u32.to_be_bytes())
            .unwrap()
            .is_some()
    );
    assert!(rocks.get(Family::Records, b"small").unwrap().is_some());
    assert_eq!(rocks.close(), Err(StorageError::DiskFailed { reason }));
}

#[test]
fn under_os_writes_without_a_sync_are_immediate_and_ordered() {
    let dir = tempdir().unwrap();
    let (mut rocks, events) = open(dir.path(), Durability::Os);
    let commit = |rocks: &mut Rocks, value: &str, level| {
        let mut batch = Batch::new();
        batch.put(Family::Records, "k", value.to_owned());
        rocks.commit(batch, level)
    };
    commit(&mut rocks, "1", DurabilityLevel::Written);
    let second = commit(&mut rocks, "2", DurabilityLevel::Written);
    let Some(CommitEvent::Durable(durable_up_to)) = rocks.submit() else {
        panic!("the write must be immediate");
    };
    assert_eq!(
        (durable_up_to.written, durable_up_to.synced),
        (second, CommitSeq(0))
    );
    rocks.advance(durable_up_to);
    assert_eq!(rocks.submit(), None);

    // While the committer has work, later batches queue behind it.
    let third = commit(&mut rocks, "3", DurabilityLevel::Synced);
    assert_eq!(rocks.submit(), None);
    let fourth = commit(&mut rocks, "4", DurabilityLevel::Written);
    assert_eq!(rocks.submit(), None);
    synced(&mut rocks, &events, third).unwrap();
    while let Ok(CommitEvent::Durable(durable_up_to)) =
        events.recv_timeout(Duration::from_millis(1))
    {
        rocks.advance(durable_up_to);
    }
    let fifth = commit(&mut rocks, "5", DurabilityLevel::Written);
    let at_once = rocks.submit();
    assert!(fourth < fifth);
    assert_eq!(rocks.get(Family::Records, b"k").unwrap().unwrap(), "5");
    drop(at_once);
    rocks.close().unwrap();
    let (rocks, _events) = open(dir.path(), Durability::Os);
    assert_eq!(rocks.get(Family::Records, b"k").unwrap().unwrap(), "5");
}

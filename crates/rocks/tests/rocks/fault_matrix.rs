//! Damages each kind of file in a real data directory, after Ganesan et al., "Redundancy Does Not
//! Imply Fault Tolerance" (FAST 2017). A copy of an idle database stands for a killed process.

use std::cell::RefCell;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use quorate_rocks::Rocks;
use quorate_storage::disk::{DataLoss, DatabaseOptions, Durability, OpenError};
use quorate_storage::{Batch, CommitEvent, DurabilityLevel, Family, Storage, StorageError};
use tempfile::{TempDir, tempdir};

use crate::engine::{ENOUGH, READABLE, TIMEOUT, content, no_loss, noise};

const BLOCK_BYTES: u64 = 32 << 10;

/// What a start makes of a directory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Outcome {
    Intact,
    /// Some reads fail with `Corrupt`, and all others are correct.
    Repairs,
    /// The latest commits are missing, and only peers can tell (rule R2).
    Rollback,
    /// A loss is reported that a power loss could explain.
    Recovers,
    /// Another loss is reported.
    Waits,
    Refuses,
}

/// Commit `i` writes the key `i` to two families, and its number to a third.
struct Writer {
    rocks: Rocks,
    events: Receiver<CommitEvent>,
    commits: u32,
    dir: TempDir,
}

fn value(commit: u32) -> Vec<u8> {
    // Some values go to blob files.
    let bytes = if commit % 10 == 5 { 200_000 } else { 1_000 };
    [&commit.to_be_bytes()[..], &noise(bytes)].concat()
}

impl Writer {
    /// A database in its second run, with tables, a blob file and one WAL file.
    fn new(durability: Durability) -> Self {
        let mut first_run = Self::open(tempdir().unwrap(), 0, durability);
        first_run.write(10).unwrap();
        let mut writer = Self::open(first_run.stop().dir, 10, durability);
        writer.write(20).unwrap();
        writer
    }

    /// A database with two WAL files. `Records` has flushed the older one, but `Trees` has not.
    fn partly_flushed() -> Self {
        let mut writer = Self::new(Durability::Fsync);
        writer.write(60).unwrap();
        wait_until(|| writer.rocks.stats().level0_files == 2);
        assert_eq!(find(writer.dir.path(), ".log").len(), 2);
        writer
    }

    fn open(dir: TempDir, commits: u32, durability: Durability) -> Self {
        let options = DatabaseOptions {
            durability,
            write_buffer_bytes: 4 << 20,
            ..DatabaseOptions::default()
        };
        let (sender, events) = channel();
        let on_event = Box::new(move |event| drop(sender.send(event)));
        let rocks = Rocks::open(dir.path(), READABLE, options, &no_loss, on_event).unwrap();
        Self {
            rocks,
            events,
            commits,
            dir,
        }
    }

    fn write(&mut self, count: u32) -> Result<(), String> {
        for _ in 0..count {
            let key = self.commits.to_be_bytes().to_vec();
            let mut batch = Batch::new();
            batch.put(Family::Records, key.clone(), value(self.commits));
            batch.put(Family::Trees, key, "leaf");
            batch.put(Family::Meta, "commits", (self.commits + 1).to_string());
            self.commit(batch)?;
            self.commits += 1;
        }
        Ok(())
    }

    fn commit(&mut self, batch: Batch) -> Result<(), String> {
        self.rocks.commit(batch, DurabilityLevel::Synced);
        assert_eq!(self.rocks.submit(), None);
        match self.events.recv_timeout(TIMEOUT).unwrap() {
            CommitEvent::Durable(watermark) => self.rocks.advance(watermark),
            CommitEvent::DiskFailed(reason) => return Err(reason),
        }
        Ok(())
    }

    /// Runs the periodic checks of this many seconds.
    fn tick(&mut self, seconds: u32) -> Result<(), String> {
        for _ in 0..seconds {
            self.rocks.free_space(ENOUGH);
            self.commit(Batch::new())?;
        }
        Ok(())
    }

    fn stop(self) -> Image {
        self.rocks.close().unwrap();
        Image {
            dir: self.dir,
            commits: self.commits,
        }
    }

    fn crash_image(&self) -> Image {
        Image {
            dir: copy(self.dir.path()),
            commits: self.commits,
        }
    }
}

/// A directory that no process uses, with the number of acknowledged commits.
struct Image {
    dir: TempDir,
    commits: u32,
}

impl Image {
    /// Opens a damaged copy. Panics on a wrong read, on families at different commits, and if a
    /// rejected open has removed data.
    fn open_after(&self, damage: impl FnOnce(&Path)) -> Outcome {
        let dir = copy(self.dir.path());
        damage(dir.path());
        let sizes_before = file_sizes(dir.path());
        let loss = RefCell::new(None);
        let result = open(dir.path(), &|found| {
            assert_eq!(file_sizes(dir.path()), sizes_before, "recovery came first");
            loss.replace(Some(found.may_be_power_loss));
            Ok(())
        });
        let rocks = match result {
            Ok(rocks) => rocks,
            Err(OpenError::Corrupt { .. } | OpenError::Format { .. }) => {
                assert_eq!(file_sizes(dir.path()), sizes_before);
                return Outcome::Refuses;
            }
            Err(error) => panic!("{error}"),
        };
        let stored = rocks.get(Family::Meta, b"commits").unwrap().unwrap();
        let commits: u32 = str::from_utf8(&stored).unwrap().parse().unwrap();
        let mut has_corrupt_records = false;
        for commit in 0..self.commits {
            let key = commit.to_be_bytes();
            let leaf = rocks.get(Family::Trees, &key).unwrap();
            assert_eq!(
                leaf.is_some(),
                commit < commits,
                "leaf {commit} of {commits}"
            );
            match rocks.get(Family::Records, &key) {
                Ok(Some(found)) => assert!(commit < commits && found.starts_with(&key)),
                Ok(None) => assert!(commit >= commits, "record {commit} of {commits}"),
                Err(StorageError::Corrupt { .. }) => has_corrupt_records = true,
                Err(error) => panic!("{error}"),
            }
        }
        match loss.take() {
            Some(true) => Outcome::Recovers,
            Some(false) => Outcome::Waits,
            None if commits < self.commits => Outcome::Rollback,
            None if has_corrupt_records => Outcome::Repairs,
            None => Outcome::Intact,
        }
    }
}

fn open(dir: &Path, on_loss: &dyn Fn(&DataLoss) -> io::Result<()>) -> Result<Rocks, OpenError> {
    Rocks::open(
        dir,
        READABLE,
        DatabaseOptions::default(),
        on_loss,
        Box::new(drop),
    )
}

fn wait_until(condition: impl Fn() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline);
        std::thread::sleep(Duration::from_millis(2));
    }
}

pub(crate) fn copy(dir: &Path) -> TempDir {
    let copy = tempdir().unwrap();
    fs::create_dir(copy.path().join("db")).unwrap();
    for file in find(dir, "") {
        match fs::copy(&file, copy.path().join(file.strip_prefix(dir).unwrap())) {
            // RocksDB deletes obsolete files in the background.
            Err(error) => assert_eq!(error.kind(), io::ErrorKind::NotFound),
            Ok(_) => continue,
        }
    }
    copy
}

fn file_sizes(dir: &Path) -> Vec<(PathBuf, usize)> {
    content(&dir.join("db"))
        .into_iter()
        .map(|(path, bytes)| (path, bytes.len()))
        .collect()
}

/// The files whose names contain `pattern`, oldest first.
fn find(dir: &Path, pattern: &str) -> Vec<PathBuf> {
    let mut files: Vec<PathBuf> = fs::read_dir(dir)
        .unwrap()
        .chain(fs::read_dir(dir.join("db")).unwrap())
        .map(Result::unwrap)
        .filter(|entry| entry.file_name().to_string_lossy().contains(pattern))
        .map(|entry| entry.path())
        .filter(|path| path.is_file())
        .collect();
    files.sort();
    files
}

fn newest(dir: &Path, pattern: &str) -> PathBuf {
    find(dir, pattern).pop().unwrap()
}

fn length(file: &Path) -> u64 {
    file.metadata().unwrap().len()
}

fn edit(file: &Path) -> File {
    File::options().read(true).write(true).open(file).unwrap()
}

fn flip(file: &Path, offset: u64, mask: u8) {
    let mut byte = [0];
    edit(file).read_at(&mut byte, offset).unwrap();
    edit(file).write_all_at(&[byte[0] ^ mask], offset).unwrap();
}

fn delete_wals(dir: &Path) {
    inject(dir, "all WAL files", "deleted");
}

/// Injects the fault of one row of the matrix.
fn inject(dir: &Path, kind: &str, fault: &str) {
    let files = match kind {
        "all WAL files" => find(dir, ".log"),
        "newest WAL file" => vec![newest(dir, ".log")],
        "oldest WAL file" => vec![find(dir, ".log").remove(0)],
        "table" => vec![
            find(dir, ".sst")
                .into_iter()
                .max_by_key(|file| length(file))
                .unwrap(),
        ],
        "blob file" => vec![newest(dir, ".blob")],
        "other database files" => ["LAST_RUN", "OPTIONS", "IDENTITY", "LOCK", "LOG"]
            .map(|name| newest(dir, name))
            .to_vec(),
        name => vec![newest(dir, name.trim_matches('`'))],
    };
    for file in files {
        let middle = length(&file) / 2;
        match fault {
            "deleted" => fs::remove_file(&file).unwrap(),
            "truncated" => edit(&file).set_len(middle).unwrap(),
            "flipped bit" => flip(&file, middle, 0x10),
            _ => unreachable!("{fault}"),
        }
    }
}

#[test]
#[ignore = "slow"]
fn outcomes_match_the_published_matrix() {
    let writer = Writer::partly_flushed();
    let killed = writer.crash_image();
    let stopped = writer.stop();
    let mut table = String::new();
    for kind in [
        "newest WAL file",
        "oldest WAL file",
        "all WAL files",
        "table",
        "blob file",
        "`MANIFEST`",
        "`CURRENT`",
        "`FORMAT`",
        "other database files",
    ] {
        for fault in ["deleted", "truncated", "flipped bit"] {
            let after_stop = stopped.open_after(|dir| inject(dir, kind, fault));
            let after_kill = killed.open_after(|dir| inject(dir, kind, fault));

            let mut writer = Writer::partly_flushed();
            writer.tick(1).unwrap();
            inject(writer.dir.path(), kind, fault);
            let reaction = match writer.write(2).and_then(|()| writer.tick(10)) {
                Ok(()) => "",
                Err(_) => "stops writing; ",
            };
            let running = writer.crash_image().open_after(|_| ());
            let outcomes = format!("{after_stop:?} | {after_kill:?} | {reaction}{running:?}");
            table += &format!("| {kind} | {fault} | {} |\n", outcomes.to_lowercase());
        }
    }
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/design/storage.md");
    assert!(
        fs::read_to_string(page).unwrap().contains(&table),
        "\n{table}"
    );
}

#[test]
fn clean_shutdown_makes_the_wal_unnecessary() {
    for durability in [Durability::Fsync, Durability::Os] {
        let image = Writer::new(durability).stop();
        assert_eq!(image.open_after(delete_wals), Outcome::Intact);
    }
}

#[test]
fn families_at_different_commits_are_rejected() {
    let image = Writer::partly_flushed().crash_image();
    let outcome = image.open_after(|dir| inject(dir, "oldest WAL file", "deleted"));
    assert_eq!(outcome, Outcome::Refuses);
}

#[test]
fn evidence_stays_until_the_loss_is_recorded() {
    for fault in ["deleted", "flipped bit"] {
        let image = Writer::new(Durability::Fsync).crash_image();
        let dir = image.dir.path();
        inject(dir, "all WAL files", fault);
        let fail = |_: &DataLoss| Err(io::Error::other("cannot record"));
        assert!(open(dir, &fail).is_err());
        let options = DatabaseOptions::default();
        assert!(Rocks::open_read_only(dir, READABLE, options, &fail, String::new()).is_err());
        assert_eq!(image.open_after(|_| ()), Outcome::Waits);

        let _recovered = open(dir, &|_| Ok(())).unwrap();
        open(copy(dir).path(), &no_loss).unwrap();
    }
}

#[test]
fn wal_truncated_while_running_is_repaired_or_reported() {
    let mut writer = Writer::open(
        Writer::new(Durability::Fsync).stop().dir,
        30,
        Durability::Fsync,
    );
    writer.write(2).unwrap();
    edit(&newest(writer.dir.path(), ".log")).set_len(0).unwrap();
    // These follow a gap of zeros within one block, which RocksDB alone would skip silently.
    writer.write(2).unwrap();
    assert_eq!(writer.crash_image().open_after(|_| ()), Outcome::Recovers);
    writer.tick(1).unwrap();
    writer.write(2).unwrap();
    assert_eq!(writer.crash_image().open_after(|_| ()), Outcome::Intact);
}

/// Replaces a file by an identical copy, as `rsync` and `sed -i` do.
fn replace_by_copy(file: &Path) {
    let temporary = file.with_file_name("copy");
    fs::copy(file, &temporary).unwrap();
    fs::rename(temporary, file).unwrap();
}

#[test]
fn wal_replaced_by_a_copy_is_repaired() {
    let mut writer = Writer::new(Durability::Fsync);
    replace_by_copy(&newest(writer.dir.path(), ".log"));
    writer.write(2).unwrap();
    writer.tick(1).unwrap();
    writer.write(2).unwrap();
    assert_eq!(writer.crash_image().open_after(|_| ()), Outcome::Intact);
}

/// Each rescue flush starts a WAL file that no check has seen yet.
#[test]
fn repeated_log_rotation_is_repaired() {
    let rotations: [fn(&Path); 3] = [
        |wal| {
            fs::rename(wal, wal.with_extension("old")).unwrap();
            File::create(wal).unwrap();
        },
        |wal| edit(wal).set_len(0).unwrap(),
        replace_by_copy,
    ];
    for (index, rotate) in rotations.into_iter().enumerate() {
        let mut writer = Writer::new(Durability::Fsync);
        for _ in 0..2 {
            writer.write(2).unwrap();
            rotate(&newest(writer.dir.path(), ".log"));
            writer.write(2).unwrap();
            writer.tick(1).unwrap();
        }
        let outcome = writer.crash_image().open_after(|_| ());
        assert_eq!(outcome, Outcome::Intact, "rotation {index}");
    }
}

#[test]
fn rescue_wal_that_is_replaced_and_closed_before_the_next_check_is_repaired() {
    let mut writer = Writer::open(tempdir().unwrap(), 0, Durability::Fsync);
    writer.write(2).unwrap();
    replace_by_copy(&newest(writer.dir.path(), ".log"));
    writer.tick(1).unwrap();
    replace_by_copy(&newest(writer.dir.path(), ".log"));
    writer.write(60).unwrap();
    wait_until(|| writer.rocks.stats().level0_files == 2);
    writer.tick(1).unwrap();
    assert_eq!(writer.crash_image().open_after(|_| ()), Outcome::Intact);
}

#[test]
fn start_keeps_a_referenced_blob_file_with_a_damaged_footer() {
    let image = Writer::new(Durability::Fsync).stop();
    let blob = newest(image.dir.path(), ".blob");
    edit(&blob)
        .write_all_at(&[0; 32], length(&blob) - 32)
        .unwrap();
    let _writer = Writer::open(image.dir, image.commits, Durability::Fsync);
    assert!(blob.exists());
}

#[test]
fn refused_start_keeps_incomplete_blob_files() {
    let image = Writer::new(Durability::Fsync).stop();
    let dir = image.dir.path();
    let blob = newest(dir, ".blob");
    edit(&blob).set_len(length(&blob) / 2).unwrap();
    inject(dir, "`MANIFEST`", "truncated");
    let opened = Rocks::open(
        dir,
        READABLE,
        DatabaseOptions::default(),
        &no_loss,
        Box::new(drop),
    );
    assert!(matches!(opened, Err(OpenError::Corrupt { .. })));
    assert!(blob.exists());
}

#[test]
fn wal_deleted_before_its_first_check_is_repaired() {
    let mut writer = Writer::partly_flushed();
    inject(writer.dir.path(), "newest WAL file", "deleted");
    writer.tick(1).unwrap();
    assert_eq!(writer.crash_image().open_after(|_| ()), Outcome::Intact);
}

#[test]
fn checks_of_an_intact_wal_cause_no_flush() {
    let mut writer = Writer::new(Durability::Fsync);
    let wal = newest(writer.dir.path(), ".log");
    writer.tick(1).unwrap();
    let idle_bytes = length(&wal);
    writer.tick(2).unwrap();
    assert_eq!(length(&wal), idle_bytes);
    assert_eq!(newest(writer.dir.path(), ".log"), wal);
    assert_eq!(writer.crash_image().open_after(|_| ()), Outcome::Intact);
}

#[test]
fn manifest_replaced_by_a_copy_fails_the_disk() {
    let mut writer = Writer::new(Durability::Fsync);
    replace_by_copy(&newest(writer.dir.path(), "MANIFEST"));
    let reason = writer.tick(2).unwrap_err();
    assert!(reason.contains("MANIFEST"), "{reason}");
}

/// RocksDB alone would hang on some of these types.
#[test]
fn every_flipped_bit_in_a_fragment_type_is_reported() {
    let image = Writer::new(Durability::Os).crash_image();
    for bit in 0..8 {
        let outcome = image.open_after(|dir| flip(&newest(dir, ".log"), BLOCK_BYTES + 6, 1 << bit));
        assert_eq!(outcome, Outcome::Recovers, "bit {bit}");
    }
}

#[test]
fn zeroed_sector_before_synced_writes_is_no_power_loss() {
    let outcome = Writer::new(Durability::Fsync)
        .crash_image()
        .open_after(|dir| {
            edit(&newest(dir, ".log"))
                .write_all_at(&[0; 4096], BLOCK_BYTES)
                .unwrap();
        });
    assert_eq!(outcome, Outcome::Waits);
}

#[test]
fn shutdown_during_a_flush_makes_the_wal_unnecessary() {
    let mut writer = Writer::new(Durability::Fsync);
    let mut large = Batch::new();
    large.put(Family::Hints, "large", noise(2 << 20));
    writer.commit(large).unwrap();
    // This starts the flush of `Hints`, and leaves its new memtable empty.
    writer.write(1).unwrap();
    assert_eq!(writer.stop().open_after(delete_wals), Outcome::Intact);
}

#[test]
fn torn_tails_need_no_operator() {
    for durability in [Durability::Fsync, Durability::Os] {
        let image = Writer::new(durability).crash_image();
        let end = length(&newest(image.dir.path(), ".log"));
        let outcome = image.open_after(|dir| edit(&newest(dir, ".log")).set_len(end - 9).unwrap());
        assert_eq!(outcome, Outcome::Rollback);
        for (offset, bytes) in [
            (end - 9, vec![0; 9]),
            (end, vec![0; 4096]),
            (end - 500, noise(4096)),
        ] {
            let outcome = image.open_after(|dir| {
                edit(&newest(dir, ".log"))
                    .write_all_at(&bytes, offset)
                    .unwrap();
            });
            assert_eq!(outcome, Outcome::Recovers);
        }
        let outcome = image.open_after(|dir| {
            let manifest = newest(dir, "MANIFEST");
            edit(&manifest).set_len(length(&manifest) + 100).unwrap();
        });
        assert_eq!(outcome, Outcome::Intact);
    }
}

/// With durability "os", a power loss can keep a new WAL file, but not the end of its predecessor.
#[test]
fn gap_between_unsynced_wal_files_ends_the_replay() {
    let mut writer = Writer::new(Durability::Os);
    let manifest = fs::read(newest(writer.dir.path(), "MANIFEST")).unwrap();
    let boundary = length(&newest(writer.dir.path(), ".log"));
    writer.write(60).unwrap();
    let image = writer.crash_image();
    // Neither the sync of the older file nor the flush has happened yet.
    fs::write(newest(image.dir.path(), "MANIFEST"), manifest).unwrap();
    assert_eq!(image.open_after(|_| ()), Outcome::Intact);
    for end in [0, boundary, boundary + 100] {
        let outcome = image.open_after(|dir| edit(&find(dir, ".log")[0]).set_len(end).unwrap());
        assert_eq!(outcome, Outcome::Recovers, "{end}");
    }
}

/// After a full disk, RocksDB may start a new WAL file and flush some families by itself.
#[test]
fn incomplete_write_in_an_older_wal_file_is_no_loss() {
    let outcome = Writer::partly_flushed().crash_image().open_after(|dir| {
        let wal = &find(dir, ".log")[0];
        let start_of_record = &fs::read(wal).unwrap()[..20];
        edit(wal)
            .write_all_at(start_of_record, length(wal))
            .unwrap();
    });
    assert_eq!(outcome, Outcome::Intact);
}

#[test]
#[ignore = "slow"]
fn damaged_manifest_never_yields_an_older_state() {
    let mut writer = Writer::partly_flushed();
    // This flushes all families, so that the MANIFEST is the only record of some tables.
    delete_wals(writer.dir.path());
    writer.tick(1).unwrap();
    writer.write(2).unwrap();
    for image in [writer.crash_image(), writer.stop()] {
        for offset in (0..length(&newest(image.dir.path(), "MANIFEST"))).step_by(29) {
            for outcome in [
                image.open_after(|dir| edit(&newest(dir, "MANIFEST")).set_len(offset).unwrap()),
                image.open_after(|dir| flip(&newest(dir, "MANIFEST"), offset, 1 << (offset % 8))),
            ] {
                assert!(
                    matches!(outcome, Outcome::Refuses | Outcome::Intact),
                    "{offset}: {outcome:?}"
                );
            }
        }
    }
}

#[test]
fn creation_interrupted_before_the_first_wal_file_is_repeated() {
    let image = Writer::open(tempdir().unwrap(), 0, Durability::Fsync).crash_image();
    let dir = image.dir.path();
    fs::rename(dir.join("FORMAT"), dir.join("FORMAT.new")).unwrap();
    fs::remove_file(newest(dir, "LAST_RUN")).unwrap();
    delete_wals(dir);
    open(dir, &no_loss).unwrap();
}

use quorate_causal::Record;
use quorate_protocol::ReplicaReply;
use quorate_storage::memory::MemoryDisk;
use quorate_storage::{DurabilityLevel, Family};

use super::{RecordTxn, TxnContext};
use crate::config::Limits;
use crate::replica::records::Records;
use crate::replica::rows::records::RecordIndexInfo;
use crate::replica::tests::{VNODE, dot, key_ref, open, record, sync};
use crate::replica::vnodes::Vnodes;

#[test]
fn a_commit_stores_the_record_with_its_indexes_and_clock_and_holds_back_reads() {
    let memory = MemoryDisk::new();
    let mut disk = open(&memory);
    let limits = Limits::default();
    let mut vnodes = Vnodes::new(disk.storage(), limits.clock_page_bytes).unwrap();
    let mut records = Records::new(&limits);
    vnodes
        .load(&disk, VNODE)
        .unwrap()
        .add_to_clock([dot(2)].into_iter());
    let cx = &mut TxnContext {
        disk: &mut disk,
        vnodes: &mut vnodes,
        records: &mut records,
        now_ms: 0,
    };
    memory.take_commits();

    let key = key_ref("ada");
    let mut txn = RecordTxn::new(VNODE);
    let absent = RecordIndexInfo::from_record(&Record::new());
    txn.put(cx, key, &absent, &record(2, &[1]));
    txn.commit(cx, DurabilityLevel::Written);
    // An empty transaction commits nothing.
    RecordTxn::new(VNODE).commit(cx, DurabilityLevel::Written);

    let [(batch, _)] = &memory.take_commits()[..] else {
        panic!("expected one commit");
    };
    for family in [
        Family::Records,
        Family::Trees,
        Family::Tombstones,
        Family::Vnodes,
    ] {
        assert!(batch.ops().any(|op| op.family == family), "{family:?}");
    }
    assert!(records.vnodes_with_tombstones().contains(&VNODE));
    assert_eq!(vnodes.change_count(VNODE), Some(1));
    let reply = ReplicaReply::SameRecord;
    assert_eq!(
        disk.reply_when_rows_written(key.bucket, [key.row()], reply.clone(), 1),
        None
    );
    assert_eq!(sync(&memory, &mut disk), [(1, reply)]);
    assert_eq!(disk.rollback().commit_report().number, 1);
}

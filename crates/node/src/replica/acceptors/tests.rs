use quorate_protocol::{Ballot, Phase, ReplicaReply, Vote};
use quorate_storage::memory::MemoryDisk;

use super::Acceptors;
use crate::replica::tests::{VNODE, open, sync};

fn prepare(round: u64) -> Phase {
    Phase::Prepare {
        ballot: Ballot { round, attempt: 0 },
        known: Default::default(),
        bytes_max: u32::MAX,
    }
}

#[test]
fn a_promise_is_sent_after_its_sync_and_kept_after_a_power_loss() {
    let memory = MemoryDisk::new();
    let mut disk = open(&memory);
    let mut acceptors = Acceptors::default();
    let vote = acceptors.vote(&mut disk, VNODE, &prepare(2)).unwrap();
    assert!(matches!(vote, Vote::Promised(_)));
    assert_eq!(
        acceptors.reply_when_vote_synced(&mut disk, VNODE, vote.clone(), 1),
        None
    );
    assert_eq!(sync(&memory, &mut disk), [(1, ReplicaReply::Vote(vote))]);

    memory.crash(0);
    let mut disk = open(&memory);
    let mut restarted = Acceptors::default();
    assert!(restarted.load(disk.storage()).unwrap());
    let rejected = Vote::Rejected(prepare(2).ballot());
    assert_eq!(restarted.vote(&mut disk, VNODE, &prepare(1)), Ok(rejected));
}

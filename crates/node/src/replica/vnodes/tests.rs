use quorate_causal::{DotSet, DotView as _, PagedDotSet};
use quorate_protocol::Rejection;
use quorate_storage::Family;
use quorate_storage::memory::MemoryDisk;

use super::Vnodes;
use crate::replica::tests::{TestDisk, VNODE, dot, open, sync};

const PAGE_BYTES: usize = 4;

fn load(disk: &TestDisk) -> Vnodes {
    Vnodes::new(disk.storage(), PAGE_BYTES).unwrap()
}

#[test]
fn a_vnode_stays_incomplete_after_a_restart() {
    let memory = MemoryDisk::new();
    let mut disk = open(&memory);
    load(&disk).mark_incomplete(&mut disk, &[VNODE]);
    let mut restarted = load(&disk);
    assert_eq!(restarted.incomplete_vnodes(), [VNODE]);
    assert!(restarted.needs_stream(VNODE));

    restarted.mark_complete(&mut disk, VNODE).unwrap();
    assert!(load(&disk).is_complete(VNODE));
}

#[test]
fn a_corrupt_clock_is_unusable_until_it_is_rebuilt() {
    let memory = MemoryDisk::new();
    let mut disk = open(&memory);
    let adopted: DotSet = [dot(1)].into_iter().collect();
    load(&disk).adopt(&mut disk, VNODE, &adopted).unwrap();
    sync(&memory, &mut disk);
    assert!(memory.corrupt(Family::Vnodes, &memory.keys(Family::Vnodes)[0]));

    let mut vnodes = load(&disk);
    assert!(matches!(
        vnodes.load(&disk, VNODE),
        Err(Rejection::Recovering(_))
    ));
    assert!(!vnodes.is_complete(VNODE));
    assert_eq!(vnodes.clocks_to_rebuild(), [VNODE]);

    let mut found = PagedDotSet::default();
    found.insert(dot(2));
    vnodes
        .install_rebuilt_clock(&mut disk, VNODE, &found)
        .unwrap();
    assert_eq!(vnodes.clocks_to_rebuild(), []);
    assert!(
        load(&disk)
            .load(&disk, VNODE)
            .unwrap()
            .clock()
            .contains(dot(2))
    );
}

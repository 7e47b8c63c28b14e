//! A page of a group shows an atomic batch as a whole or not at all.

use std::collections::BTreeSet;

use proptest::prelude::*;
use quorate_protocol::{
    KeyContent, ListRequest, Message, Options, ReplicaReply, Request, Response,
};

use crate::harness::*;

/// Three nodes whose bucket has groups.
fn with_slices_of(slice_units: usize) -> Cluster {
    Cluster::limited(3, |l| l.slice_units = slice_units).grouped()
}

fn page_of_ada(options: Options) -> Request {
    Request::List(ListRequest {
        values: true,
        options,
        ..list("ada/", 1_000)
    })
}

/// All keys of a page, each with one of its values.
fn listed_entries(response: &Response) -> BTreeSet<(String, String)> {
    let listing = response.listing();
    let items = listing.keys.iter().zip(&listing.contents);
    let values = items.flat_map(|(key, content)| {
        let KeyContent::Values { siblings, .. } = content else {
            panic!("{key} is a multi-value key");
        };
        siblings.iter().map(|sibling| {
            let value = String::from_utf8_lossy(&sibling.value.data);
            (key.clone(), value.into_owned())
        })
    });
    values.collect()
}

/// Two nodes write batches that have a key in common, while a client reads their group. The second
/// batch may begin at any time. `choose` gets the number of possible next events, and returns which
/// one happens. An event is the arrival of a message, or the second batch. Returns what is wrong
/// with the page.
fn read_during_batches(
    reader: usize,
    options: Options,
    mut choose: impl FnMut(usize) -> usize,
) -> Result<(), String> {
    let mut c = with_slices_of(512);
    for key in ["ada/1", "ada/2", "ada/3", "ada/4"] {
        c.store(0, put(key, "old").with(w(3)));
    }
    let seen = c.call(0, get("ada/4")).context();
    let deletes = delete("ada/4").with_context(&seen);
    let adds = |key: &str, value: &str| put(key, value).with_empty_context();
    let mut second = Some(batch(&[adds("ada/1", "b"), adds("ada/3", "b"), deletes]));
    let read = c.submit(reader, page_of_ada(options));
    // Nodes that are not asked do not matter.
    let mut asked: Vec<usize> = c.recipients(|_| true);
    asked.push(reader);
    c.submit(0, batch(&[adds("ada/1", "a"), adds("ada/2", "a")]));
    while c.response_to(read).is_none() {
        while c.sync_one() {}
        c.wire.retain(|e| {
            let is_acknowledgement =
                matches!(e.message, Message::Reply(_, ReplicaReply::Merged { .. }));
            !is_acknowledgement && (!is_merge(e) || asked.contains(&e.to))
        });
        let next = choose(c.wire.len() + usize::from(second.is_some()));
        if next < c.wire.len() {
            c.deliver_nth(next);
        } else if let Some(second) = second.take() {
            c.submit(1, second);
        }
    }
    let page = listed_entries(c.response(read));
    let has = |key: &str, value: &str| page.contains(&(key.to_owned(), value.to_owned()));
    let first = [has("ada/1", "a"), has("ada/2", "a")];
    let second = [has("ada/1", "b"), has("ada/3", "b"), !has("ada/4", "old")];
    let is_torn = |seen: &[bool]| seen.iter().any(|part| *part != seen[0]);
    if is_torn(&first) || is_torn(&second) {
        Err(format!("{page:?}\n{}", c.log))
    } else {
        Ok(())
    }
}

#[test]
#[ignore = "slow"]
fn a_page_shows_batches_atomically_in_every_message_order() {
    let mut orders = 0;
    for reader in 0..3 {
        let mut choices = Vec::<(usize, usize)>::new();
        loop {
            let mut step = 0;
            let torn = read_during_batches(reader, r(2), |events| {
                step += 1;
                if choices.len() < step {
                    choices.push((0, events));
                }
                choices[step - 1].0
            });
            assert_eq!(torn, Ok(()), "{choices:?}");
            orders += 1;
            // The next order differs in the last step that has another event left.
            while choices
                .pop_if(|(chosen, all)| *chosen + 1 == *all)
                .is_some()
            {}
            match choices.last_mut() {
                Some((chosen, _)) => *chosen += 1,
                None => break,
            }
        }
    }
    assert!(orders > 50, "{orders}");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    #[ignore = "slow"]
    fn a_page_read_from_all_replicas_shows_batches_atomically(
        reader in 0..3_usize,
        choices in proptest::collection::vec(any::<prop::sample::Index>(), 40),
    ) {
        let mut choices = choices.into_iter();
        let choose = |events| choices.next().map_or(0, |choice| choice.index(events));
        prop_assert_eq!(read_during_batches(reader, r(3), choose), Ok(()));
    }
}

/// The scan of a long group takes several slices. A batch arrives after the first one.
#[test]
fn a_page_ends_early_if_its_group_changes_during_the_scan() {
    let mut c = with_slices_of(20);
    let key = |number: usize| format!("ada/{number:02}");
    for number in 0..60 {
        c.store(0, put(&key(number), "old").with(w(3)));
    }
    let read = c.submit(0, page_of_ada(r(1)));
    assert_eq!(c.response_to(read), None, "one slice is not enough");
    c.call(0, batch(&[put(&key(0), "new"), put(&key(59), "new")]));
    let listing = c.wait_for(read).listing();
    assert!(listing.keys.len() < 60 && listing.next == listing.keys.last().cloned());
    // If nothing changes meanwhile, the page is complete.
    let all = listed_entries(&c.call_and_wait(0, page_of_ada(r(1))));
    assert_eq!(all.len(), 60);
    assert!(
        all.contains(&(key(0), "new".to_owned())) && all.contains(&(key(59), "new".to_owned()))
    );
}

/// The scan of all partitions pauses within the group. A batch arrives before it continues.
#[test]
fn a_page_of_the_whole_bucket_shows_batches_atomically() {
    let mut were_cut = 0;
    for slices in 0..40 {
        let mut c = with_slices_of(10);
        for key in ["ada/1", "ada/2", "ada/3", "ada/4"] {
            c.store(0, put(key, "old").with(w(3)));
        }
        let Request::List(list) = page_of_ada(r(1)) else {
            unreachable!()
        };
        let prefix = String::new();
        let read = c.submit(0, Request::List(ListRequest { prefix, ..list }));
        for _ in 0..slices {
            c.pass(MS);
        }
        c.submit(0, batch(&[put("ada/1", "new"), put("ada/4", "new")]));
        let page = listed_entries(&c.wait_for(read));
        let has = |key: &str, value: &str| page.contains(&(key.to_owned(), value.to_owned()));
        assert!(!(has("ada/1", "old") && has("ada/4", "new")), "{page:?}");
        were_cut += usize::from(page.len() < 4);
    }
    assert!(were_cut > 0);
}

/// The first slice has passed only deleted keys when a batch writes one of them, and a later one.
#[test]
fn a_page_ends_early_even_if_its_scan_has_found_nothing() {
    let mut c = with_slices_of(20);
    let key = |number: usize| format!("ada/{number:02}");
    for number in 0..60 {
        c.store(0, put(&key(number), "old").with(w(3)));
        c.store(0, delete(&key(number)).with(w(3)));
    }
    let read = c.submit(0, page_of_ada(r(1)));
    assert_eq!(c.response_to(read), None, "one slice is not enough");
    let puts = [put(&key(0), "new"), put(&key(59), "new")];
    c.call(0, batch(&puts));
    let listing = c.wait_for(read).listing();
    assert!(
        listing.keys.is_empty() && listing.next.is_some(),
        "{listing:?}"
    );
}

/// n2 gets a put long after the value was deleted, just between the two scans of a page. The first
/// scan has shown that the replicas disagree about another key.
#[test]
fn a_page_shows_no_deleted_value_that_arrives_between_its_scans() {
    let mut c = with_slices_of(512);
    c.submit(0, put("ada/2", "deleted"));
    let late = c.hold(|e| is_merge(e) && e.to == 2);
    c.settle();
    for write in [delete("ada/2"), put("ada/1", "v")] {
        c.submit(0, write);
        while c.sync_one() || !c.wire.is_empty() {
            c.wire.retain(|e| !is_merge(e) || e.to != 2);
            if !c.wire.is_empty() {
                c.deliver_nth(0);
            }
        }
    }
    let read = c.submit(2, page_of_ada(r(2)));
    late.into_iter().for_each(|e| c.arrive(e));
    let expected = ("ada/1".to_owned(), "v".to_owned());
    assert_eq!(listed_entries(&c.wait_for(read)), [expected].into());
}

/// A read finds that n1 lacks a value, because the batch with this value is still on its way to n1.
#[test]
fn read_repair_preserves_batch_atomicity() {
    let mut c = with_slices_of(512);
    c.submit(0, batch(&[put("ada/1", "v"), put("ada/2", "v")]));
    let late = c.hold(is_merge);
    for _ in 0..2 {
        assert_eq!(c.read(1, get("ada/1").with(r(3))), ["v"]);
    }
    assert_eq!(
        c.event_count(1, "ReadRepair"),
        2,
        "one for n1, and one for n2"
    );
    let page = c.submit(1, page_of_ada(r(1)));
    assert_eq!(listed_entries(&c.wait_for(page)).len(), 0);
    // If the batch never arrives, the repair does, a second later.
    drop(late);
    c.pass(SECOND);
    c.settle();
    assert_eq!(c.record(1, "ada/1").live().len(), 1);
}

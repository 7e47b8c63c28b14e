//! Values that expire while a fallback holds them as hints. A hint contains the expiry time.

use quorate_node::Limits;
use quorate_storage::Family;

use crate::harness::*;

/// A cluster of nodes that know the time, and delete expired values.
fn with_few_siblings(nodes: usize) -> Cluster {
    let limits = Limits {
        max_siblings: 3,
        ..with_gc()
    };
    Cluster::collecting_with(nodes, limits)
}

/// The target needs the hint, because no replica deletes the value before all have seen it.
#[test]
fn an_expired_hint_is_handed_off_and_its_value_is_deleted() {
    let (mut c, p, f) = with_roles(with_few_siblings(4));
    let seen = c.call(p[0], put(KEY, "old").with(w(3))).context();
    c.disconnect(p[2]);
    let ends = with_test_ttl(put(KEY, "v")).with_context(&seen).with(w(3));
    c.store(p[0], ends);
    assert_eq!(c.hints(f[0]), 1);

    c.advance_clocks(TTL + SKEW + SECOND);
    c.reconnect(p[2]);
    c.run_for(SECOND / 10);
    assert_eq!(c.read(p[2], get(KEY).with(r(3))), [""; 0]);
    c.run_for(10 * SECOND);
    assert_eq!(c.all_hints(), 0);
    for at in p {
        assert!(c.has_no_record(at, KEY), "neither it nor what it replaced");
        assert_eq!(c.rows(at, Family::Expiries), 0, "n{at}");
    }
}

#[test]
fn a_hint_keeps_the_expiry_of_its_value() {
    let (mut c, p, f) = with_roles(with_few_siblings(4));
    c.disconnect(p[2]);
    let given = c.now_ms() + TTL.as_millis() as u64;
    c.store(p[0], with_test_ttl(put(KEY, "v")).with(w(3)));
    assert_eq!(c.hints(f[0]), 1);
    c.advance_clocks(TTL / 2);
    c.reconnect(p[2]);
    c.run_for(SECOND);
    assert_eq!(c.all_hints(), 0);
    for at in &p {
        let ends = c.record(*at, KEY).live()[0].expiry.at_ms();
        assert_eq!(ends, Some(given), "n{at}");
        assert_eq!(c.rows(*at, Family::Expiries), 1, "n{at}");
    }
    c.advance_clocks(TTL / 2 + SKEW);
    c.run_for(2 * SECOND);
    for at in p {
        assert!(c.has_no_record(at, KEY), "n{at}");
        assert_eq!(c.rows(at, Family::Expiries), 0, "n{at}");
    }
}

/// Clients cannot see expired values, so they cannot resolve them. A put through a fallback removes
/// them, as any put does.
#[test]
fn a_coordinating_fallback_removes_expired_values() {
    let (mut c, p, f) = with_roles(with_few_siblings(5));
    p.iter().for_each(|node| c.disconnect(*node));
    for i in 0..20 {
        let put = with_test_ttl(put(KEY, "v"));
        assert!(c.call(f[i % 2], put).is_written(), "put {i}");
        c.advance_clocks(TTL);
        let get = get(KEY).with(r(2).pr(0));
        assert_eq!(c.read(f[i % 2], get), [""; 0], "after put {i}");
    }
    // Both fallbacks have the same record: the coordinator, and the one that was asked later to
    // store a hint.
    for at in f {
        let kept = c.hinted(at, KEY);
        assert_eq!(kept.live().len(), 1, "n{at}: {kept:?}");
    }

    p.iter().for_each(|node| c.reconnect(*node));
    c.run_for_handoff();
    // The sweep begins when the driver reports the time.
    c.advance_clocks(SKEW);
    c.run_for(10 * SECOND);
    assert_eq!(c.all_hints(), 0);
    for at in p {
        assert!(c.has_no_record(at, KEY), "n{at}");
    }
}

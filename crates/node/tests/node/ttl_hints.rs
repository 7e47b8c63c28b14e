//! Values that expire while a fallback holds them as hints. A hint contains the deadline.

use quorate_node::Limits;

use crate::harness::{With, get, put, r, w};
use crate::hints::{KEY, Stage, all_hints, stage_of, stored};
use crate::maintenance::{SECOND, with_gc};
use crate::ttl::{SKEW, TTL, collecting_with, lasting_ttl, now_ms, pass, rows};

/// A cluster of nodes that know the time, and delete expired values.
fn stage(nodes: usize) -> Stage {
    let limits = Limits {
        max_siblings: 3,
        ..with_gc()
    };
    stage_of(collecting_with(nodes, limits))
}

/// The target needs the hint, because no replica deletes the value before all have seen it.
#[test]
fn an_expired_hint_is_handed_off_and_its_value_is_deleted() {
    let Stage {
        mut c,
        primaries: p,
        fallbacks: f,
    } = stage(4);
    let old = c.ask(p[0], put(KEY, "old").with(w(3)));
    c.settle();
    let seen = c.context_of(old);
    c.disconnect(p[2]);
    let ends = lasting_ttl(put(KEY, "v")).having_seen(&seen).with(w(3));
    assert!(stored(&mut c, p[0], ends));
    assert_eq!(c.hints(f[0]), 1);

    pass(&mut c, TTL + SKEW + SECOND);
    c.reconnect(p[2]);
    c.run_for(SECOND / 10);
    let read = c.ask(p[2], get(KEY).with(r(3)));
    c.settle();
    assert_eq!(c.shown(read), Vec::<String>::new(), "{}", c.log);
    c.run_for(10 * SECOND);
    assert_eq!(all_hints(&c), 0);
    for at in p {
        assert!(c.has_nothing(at, KEY), "neither it nor what it replaced");
        assert_eq!(rows(&c, at), 0, "n{at}");
    }
}

#[test]
fn a_hint_keeps_the_deadline_of_its_value() {
    let Stage {
        mut c,
        primaries: p,
        fallbacks: f,
    } = stage(4);
    c.disconnect(p[2]);
    let given = now_ms(&c) + TTL.as_millis() as u64;
    assert!(stored(&mut c, p[0], lasting_ttl(put(KEY, "v")).with(w(3))));
    assert_eq!(c.hints(f[0]), 1);
    pass(&mut c, TTL / 2);
    c.reconnect(p[2]);
    c.run_for(SECOND);
    assert_eq!(all_hints(&c), 0);
    for at in &p {
        let ends = c.record(*at, KEY).live()[0].expiry.at_ms();
        assert_eq!(ends, Some(given), "n{at}");
        assert_eq!(rows(&c, *at), 1, "n{at}");
    }
    pass(&mut c, TTL / 2 + SKEW);
    c.run_for(2 * SECOND);
    for at in p {
        assert!(c.has_nothing(at, KEY), "n{at}");
        assert_eq!(rows(&c, at), 0, "n{at}");
    }
}

/// Clients cannot see expired values, so they cannot resolve them. A put through a fallback removes
/// them, as any put does.
#[test]
fn a_coordinating_fallback_removes_expired_values() {
    let Stage {
        mut c,
        primaries: p,
        fallbacks: f,
    } = stage(5);
    p.iter().for_each(|node| c.disconnect(*node));
    for i in 0..20 {
        let put = lasting_ttl(put(KEY, "v"));
        assert!(stored(&mut c, f[i % 2], put), "put {i}");
        pass(&mut c, TTL);
        let read = c.ask(f[i % 2], get(KEY));
        c.settle();
        assert_eq!(c.shown(read), Vec::<String>::new(), "after put {i}");
    }
    // Both fallbacks have the same record: the coordinator, and the one that was asked later to
    // store a hint.
    for at in f {
        let kept = c.hinted(at, KEY);
        assert_eq!(kept.live().len(), 1, "n{at}: {kept:?}");
    }

    p.iter().for_each(|node| c.reconnect(*node));
    pass(&mut c, SKEW);
    c.run_for(10 * SECOND);
    assert_eq!(all_hints(&c), 0);
    for at in p {
        assert!(c.has_nothing(at, KEY), "n{at}: {}", c.log);
    }
}

//! One write of keys in two buckets whose keys have the same groups: an order that empties a cart.

use quorate_crdt::{Operation, Value};
use quorate_node::{BucketDefaults, Limits};
use quorate_protocol::{
    Action, Answer, BucketAction, BucketKind, BucketRequest, Condition, PropertyChanges, Refusal,
    Request, TypedValue,
};

use crate::exclusive::winners;
use crate::groups::{all_written, done};
use crate::harness::{
    Cluster, With, absent, batch, found, found_typed, get, put, refusal, w, write_key,
};
use crate::typed;

const CARTS: &str = "carts";
const ORDERS: &str = "orders";
const CART: &str = "ada/cart";
const ORDER: &str = "ada/1";

fn create(c: &mut Cluster, bucket: &str, changes: PropertyChanges) {
    let request = Request::Bucket(BucketRequest {
        bucket: bucket.to_owned(),
        action: BucketAction::Create(changes),
    });
    let created = done(c, 0, request);
    assert!(matches!(created, Answer::Bucket(_)), "{created:?}");
}

fn of_kind(kind: BucketKind) -> PropertyChanges {
    PropertyChanges {
        kind: Some(kind),
        group_by: Some("/".to_owned()),
        ..PropertyChanges::default()
    }
}

/// Five nodes with a bucket of carts, which are maps, and a bucket of orders.
fn cluster() -> Cluster {
    let mut c = Cluster::with(&["here"; 5], BucketDefaults::default(), Limits::default());
    c.compares_tables = true;
    for at in 0..5 {
        typed::set_clock(&mut c, at, 0);
    }
    create(&mut c, CARTS, of_kind(BucketKind::Map));
    create(&mut c, ORDERS, of_kind(BucketKind::Register));
    c
}

fn add(cart: &str, item: &str) -> Request {
    let field = format!("{item}_counter").parse().expect("a field");
    let operation = Operation::Update {
        update: [(field, Operation::Increment(1))].into(),
        remove: Vec::new(),
    };
    write_key(cart, Action::change(operation.encode())).in_bucket(CARTS)
}

fn cart(c: &mut Cluster, at: usize) -> TypedValue {
    found_typed(done(c, at, get(CART).in_bucket(CARTS)))
}

/// Deletes the cart if it still is what the client has read, and creates the order.
fn order(cart: &TypedValue, order: &str) -> Request {
    let empty = write_key(CART, Action::Delete)
        .in_bucket(CARTS)
        .having_seen(&cart.context)
        .on_condition(Condition::Unchanged);
    batch(&[empty, put(ORDER, order).in_bucket(ORDERS)])
}

/// The nodes that have a record of this key.
fn holders(c: &Cluster, bucket: &str, key: &str) -> Vec<usize> {
    let has = |at: &usize| c.nodes[*at].stored(bucket, key).is_some();
    (0..c.nodes.len()).filter(has).collect()
}

#[test]
fn keys_of_one_group_are_on_the_same_replicas_in_all_buckets() {
    let mut c = cluster();
    for group in ["ada", "bob", "eve"] {
        let (cart, order) = (format!("{group}/cart"), format!("{group}/1"));
        let order_and_cart = [put(&order, "tea").in_bucket(ORDERS), add(&cart, "milk")];
        all_written(done(&mut c, 0, batch(&order_and_cart).with(w(3))));
        let replicas = holders(&c, ORDERS, &order);
        assert_eq!(replicas.len(), 3);
        assert_eq!(holders(&c, CARTS, &cart), replicas);
    }
}

#[test]
fn a_replica_stores_keys_of_two_buckets_in_one_commit() {
    let survivors = (0..4).map(|keep| {
        let mut c = cluster();
        done(&mut c, 0, put("ada/0", "tea").in_bucket(ORDERS).with(w(3)));
        let at = holders(&c, ORDERS, "ada/0")[0];
        c.ask(
            at,
            batch(&[add(CART, "tea"), put(ORDER, "tea").in_bucket(ORDERS)]),
        );
        c.restart(at, keep);
        let has = |bucket, key| c.nodes[at].stored(bucket, key).is_some();
        assert_eq!(
            has(CARTS, CART),
            has(ORDERS, ORDER),
            "{keep} commits survive"
        );
        has(CARTS, CART)
    });
    let survivors: Vec<bool> = survivors.collect();
    assert!(!survivors[0] && survivors[3]);
}

/// Each client asks another node, and has read the same cart.
#[test]
fn of_several_orders_of_one_cart_one_succeeds() {
    let mut c = cluster();
    for item in ["tea", "milk"] {
        done(&mut c, 0, add(CART, item));
    }
    let read = cart(&mut c, 1);
    assert_eq!(
        winners(&mut c, |at| order(&read, &format!("order {at}"))),
        1
    );
    assert_eq!(done(&mut c, 2, get(CART).in_bucket(CARTS)), absent());
    let (orders, _) = found(done(&mut c, 3, get(ORDER).in_bucket(ORDERS)));
    assert_eq!(orders.len(), 1, "{orders:?}");
}

#[test]
fn a_cart_that_has_changed_is_not_ordered() {
    let mut c = cluster();
    done(&mut c, 0, add(CART, "tea"));
    let read = cart(&mut c, 1);
    done(&mut c, 2, add(CART, "milk"));
    let refused = done(&mut c, 1, order(&read, "tea"));
    let Refusal::ConditionFailed(why) = refusal(Some(&refused)) else {
        panic!("{refused:?}");
    };
    assert!(why.starts_with("'carts/ada/cart': "), "{why}");
    assert_eq!(done(&mut c, 1, get(ORDER).in_bucket(ORDERS)), absent());
    let read = cart(&mut c, 3);
    let Ok(Value::Map(items)) = Value::decode(&read.value) else {
        panic!("{read:?}");
    };
    assert_eq!(items.len(), 2);
    all_written(done(&mut c, 4, order(&read, "tea and milk")));
}

#[test]
fn keys_on_other_replicas_are_refused() {
    let mut c = cluster();
    let two_copies = PropertyChanges {
        n: Some(2),
        ..of_kind(BucketKind::Register)
    };
    create(&mut c, "two-copies", two_copies);
    create(&mut c, "no-groups", PropertyChanges::default());
    let other_separator = PropertyChanges {
        group_by: Some("-".to_owned()),
        ..of_kind(BucketKind::Register)
    };
    create(&mut c, "other-separator", other_separator);
    let local = PropertyChanges {
        local_conditions: Some(true),
        ..of_kind(BucketKind::Register)
    };
    create(&mut c, "local", local);
    for (bucket, key, why) in [
        (CARTS, "bob/1", "different groups"),
        ("two-copies", ORDER, "'two-copies'"),
        ("no-groups", ORDER, "'no-groups'"),
        ("other-separator", ORDER, "'other-separator'"),
        ("local", ORDER, "local_conditions"),
    ] {
        let delete = write_key(key, Action::Delete).in_bucket(bucket);
        let order = put(ORDER, "tea").in_bucket(ORDERS);
        let refused = done(&mut c, 0, batch(&[order, delete]));
        let refusal = refusal(Some(&refused));
        assert!(matches!(refusal, Refusal::Impossible(_)), "{refusal:?}");
        assert!(refusal.to_string().contains(why), "{refusal}");
    }
    assert_eq!(done(&mut c, 1, get(ORDER).in_bucket(ORDERS)), absent());
}

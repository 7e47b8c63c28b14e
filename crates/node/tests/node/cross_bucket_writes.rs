//! One write of keys in two buckets whose keys have the same groups: an order that empties a cart.

use quorate_crdt::{Operation, Value};
use quorate_protocol::{
    Action, BucketAction, BucketKind, Condition, PropertyChanges, Rejection, Request, TypedValue,
};

use crate::harness::*;

const CARTS: &str = "carts";
const ORDERS: &str = "orders";
const CART: &str = "ada/cart";
const ORDER: &str = "ada/1";

fn create(c: &mut Cluster, name: &str, changes: PropertyChanges) {
    let request = bucket(name, BucketAction::Create(changes));
    c.call_and_wait(0, request).bucket();
}

fn of_kind(kind: BucketKind) -> PropertyChanges {
    PropertyChanges {
        kind: Some(kind),
        group_by: Some("/".to_owned()),
        ..PropertyChanges::default()
    }
}

/// Five nodes with a bucket of carts, which are maps, and a bucket of orders.
fn shop() -> Cluster {
    let mut c = Cluster::of(5).comparing_tables().with_clocks();
    create(&mut c, CARTS, of_kind(BucketKind::Map));
    create(&mut c, ORDERS, of_kind(BucketKind::MultiValue));
    c
}

fn add(cart: &str, item: &str) -> Request {
    let operation = fields([(&format!("{item}_counter"), Operation::Increment(1))]);
    write_key(cart, Action::change(operation.encode())).in_bucket(CARTS)
}

fn cart(c: &mut Cluster, at: usize) -> TypedValue {
    c.call(at, get(CART).in_bucket(CARTS)).crdt()
}

/// Deletes the cart if it still is what the client has read, and creates the order.
fn order(cart: &TypedValue, order: &str) -> Request {
    let empty = write_key(CART, Action::Delete)
        .in_bucket(CARTS)
        .with_context(&cart.context)
        .on_condition(Condition::Unchanged);
    batch(&[empty, put(ORDER, order).in_bucket(ORDERS)])
}

/// The nodes that have a record of this key.
fn holders(c: &Cluster, bucket: &str, key: &str) -> Vec<usize> {
    let has = |at: &usize| c.nodes[*at].inspect().stored(bucket, key).is_some();
    (0..c.nodes.len()).filter(has).collect()
}

#[test]
fn keys_of_one_group_are_on_the_same_replicas_in_all_buckets() {
    let mut c = shop();
    for group in ["ada", "bob", "eve"] {
        let cart = format!("{group}/cart");
        let order = format!("{group}/1");
        let order_and_cart = [put(&order, "tea").in_bucket(ORDERS), add(&cart, "milk")];
        c.call(0, batch(&order_and_cart).with(w(3))).all_written();
        let replicas = holders(&c, ORDERS, &order);
        assert_eq!(replicas.len(), 3);
        assert_eq!(holders(&c, CARTS, &cart), replicas);
    }
}

#[test]
fn a_replica_stores_keys_of_two_buckets_in_one_commit() {
    let survivors: Vec<bool> = (0..4)
        .map(|keep| {
            let mut c = shop();
            c.store(0, put("ada/0", "tea").in_bucket(ORDERS).with(w(3)));
            let at = holders(&c, ORDERS, "ada/0")[0];
            c.submit(
                at,
                batch(&[add(CART, "tea"), put(ORDER, "tea").in_bucket(ORDERS)]),
            );
            c.restart(at, keep);
            let has = |bucket, key| c.nodes[at].inspect().stored(bucket, key).is_some();
            assert_eq!(
                has(CARTS, CART),
                has(ORDERS, ORDER),
                "{keep} commits survive"
            );
            has(CARTS, CART)
        })
        .collect();
    assert!(!survivors[0] && survivors[3]);
}

/// Each client asks another node, and has read the same cart.
#[test]
fn only_one_concurrent_checkout_of_a_cart_succeeds() {
    let mut c = shop();
    for item in ["tea", "milk"] {
        c.call(0, add(CART, item));
    }
    let read = cart(&mut c, 1);
    assert_eq!(
        c.count_successes(|at| order(&read, &format!("order {at}"))),
        1
    );
    assert_eq!(c.call(2, get(CART).in_bucket(CARTS)), absent());
    let orders = c.call(3, get(ORDER).in_bucket(ORDERS)).siblings();
    assert_eq!(orders.len(), 1, "{orders:?}");
}

#[test]
fn checkout_fails_if_the_cart_has_changed() {
    let mut c = shop();
    c.call(0, add(CART, "tea"));
    let read = cart(&mut c, 1);
    c.call(2, add(CART, "milk"));
    let why = c
        .call(1, order(&read, "tea"))
        .rejection_message(Rejection::ConditionFailed);
    assert!(why.starts_with("'carts/ada/cart': "), "{why}");
    assert_eq!(c.call(1, get(ORDER).in_bucket(ORDERS)), absent());
    let read = cart(&mut c, 3);
    let Ok(Value::Map(items)) = Value::decode(&read.value) else {
        panic!("{read:?}");
    };
    assert_eq!(items.len(), 2);
    c.call(4, order(&read, "tea and milk")).all_written();
}

#[test]
fn keys_on_other_replicas_are_rejected() {
    let mut c = shop();
    let two_copies = PropertyChanges {
        n: Some(2),
        ..of_kind(BucketKind::MultiValue)
    };
    create(&mut c, "two-copies", two_copies);
    create(&mut c, "no-groups", PropertyChanges::default());
    let other_separator = PropertyChanges {
        group_by: Some("-".to_owned()),
        ..of_kind(BucketKind::MultiValue)
    };
    create(&mut c, "other-separator", other_separator);
    let local = PropertyChanges {
        local_conditions: Some(true),
        ..of_kind(BucketKind::MultiValue)
    };
    create(&mut c, "local", local);
    for (bucket, key, why) in [
        (CARTS, "bob/1", "must have the same prefix"),
        ("two-copies", ORDER, "'two-copies'"),
        ("no-groups", ORDER, "'no-groups'"),
        ("other-separator", ORDER, "'other-separator'"),
        ("local", ORDER, "local_conditions"),
    ] {
        let delete = write_key(key, Action::Delete).in_bucket(bucket);
        let order = put(ORDER, "tea").in_bucket(ORDERS);
        let rejection = c.rejected(0, batch(&[order, delete]));
        assert_matches!(rejection, Rejection::InvalidArgument(_));
        assert_contains(&rejection, why);
    }
    assert_eq!(c.call(1, get(ORDER).in_bucket(ORDERS)), absent());
}

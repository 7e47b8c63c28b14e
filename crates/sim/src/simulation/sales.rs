//! Compare-and-set races on the healed cluster at the end of a run. Six clients concurrently buy
//! the same item through random nodes, and each item must be sold exactly once. They then all check
//! out the same cart, which must be ordered exactly once.

use quorate_crdt::{Bound, Operation};
use quorate_protocol::{
    Action, BucketAction, BucketKind, BucketRequest, Condition, KeyContent, KeyResponse, KeyWrite,
    Options, PropertyChanges, Rejection, Request, Response, Value, Write,
};

use super::COMPARE_ALL_TABLES_US;
use crate::clients::BUCKET;
use crate::requests::set_bucket;
use crate::world::{SETTLE_US, World};

const BUYERS: usize = 6;
const KEY: &str = "item";
/// The bucket of the stock counter. The item itself is in the register workload's bucket.
const STOCK: &str = "stock-counter";
/// The cart and order buckets, whose keys share the same groups.
const CARTS: &str = "cart-set";
const ORDERS: &str = "orders";

/// Builds a conditional write to the item.
fn build_conditional_write(action: Action, condition: Condition) -> Request {
    Request::Write(Write::one(KeyWrite {
        condition: Some(condition),
        ..KeyWrite::new(BUCKET, KEY, action)
    }))
}

fn build_crdt_update(bucket: &str, operation: &Operation) -> Request {
    let action = Action::change(operation.encode());
    Request::Write(Write::one(KeyWrite::new(bucket, KEY, action)))
}

fn is_written(response: &Response) -> bool {
    matches!(response, Response::Keys(_))
}

pub(crate) fn check_sales(world: &mut World) {
    // Skip this check if nodes were permanently lost, because the survivors may not accept writes.
    if world.fault_log.disaster.is_some() {
        return;
    }
    let is_dropped = world
        .cluster
        .running_nodes()
        .flat_map(|node| node.inspect().buckets())
        .any(|entry| entry.name == BUCKET && entry.is_explicit && !entry.is_created());
    if is_dropped {
        // Recreate the bucket, because a dropped bucket rejects writes.
        world.submit_and_wait(set_bucket(BUCKET, PropertyChanges::default()));
    }
    let buckets = [
        (STOCK, BucketKind::Counter),
        (CARTS, BucketKind::Set),
        (ORDERS, BucketKind::MultiValue),
    ];
    let are_created = buckets.map(|(bucket, kind)| create_bucket(world, bucket, kind));
    // Wait until all nodes know the buckets. A node that does not know a bucket's `group_by` may
    // choose a different coordinator.
    world.run_for(COMPARE_ALL_TABLES_US);
    let put = |value: &str| Action::put(Value::new(value.to_owned()));
    let create = build_conditional_write(put("first"), Condition::Absent);
    race_buyers(world, "puts if absent", 1, &create);
    if let Some(first) = read_item_condition(world) {
        race_buyers(
            world,
            "puts if unchanged",
            1,
            &build_conditional_write(put("second"), first),
        );
    }
    if let Some(second) = read_item_condition(world) {
        let take = build_conditional_write(Action::Delete, second);
        race_buyers(world, "deletes if unchanged", 1, &take);
    }
    if are_created.contains(&false) {
        return;
    }
    let stocked = world.submit_and_wait(build_crdt_update(STOCK, &Operation::Increment(2)));
    if stocked.as_ref().is_some_and(is_written) {
        let take = Operation::BoundedIncrement {
            by: -1,
            bound: Bound::Min(0),
        };
        race_buyers(
            world,
            "increments with a minimum",
            2,
            &build_crdt_update(STOCK, &take),
        );
    }
    if let Some(order) = prepare_order(world) {
        race_buyers(world, "orders of a cart", 1, &order);
    }
}

fn create_bucket(world: &mut World, bucket: &str, kind: BucketKind) -> bool {
    let create = Request::Bucket(BucketRequest {
        bucket: bucket.to_owned(),
        action: BucketAction::Create(PropertyChanges {
            kind: Some(kind),
            group_by: Some("/".to_owned()),
            ..PropertyChanges::default()
        }),
    });
    matches!(world.submit_and_wait(create), Some(Response::Bucket(_)))
}

/// Reads a key from all replicas. `None` if that fails, or if there is no value.
fn read_content(world: &mut World, bucket: &str) -> Option<KeyContent> {
    match world.read_at_rest(bucket, KEY)?.into_key_response() {
        Ok(KeyResponse::Found(content)) => Some(content),
        _ => None,
    }
}

/// Reads the item, and returns the condition that it is unchanged. `None` if the read fails.
fn read_item_condition(world: &mut World) -> Option<Condition> {
    let KeyContent::Values { siblings, .. } = read_content(world, BUCKET)? else {
        return None;
    };
    let dots = siblings.into_iter().map(|sibling| sibling.dot);
    Some(Condition::Dots(dots.collect()))
}

/// Fills a cart and reads it. Returns the write that deletes the cart if it is unchanged, and
/// creates the order. `None` if a request fails.
fn prepare_order(world: &mut World) -> Option<Request> {
    let add = vec!["tea".to_owned()];
    let remove = Vec::new();
    world.submit_and_wait(build_crdt_update(CARTS, &Operation::Change { add, remove }));
    let cart = read_content(world, CARTS)?;
    let take = KeyWrite {
        context: Some(cart.context().clone()),
        condition: Some(Condition::Unchanged),
        ..KeyWrite::new(CARTS, KEY, Action::Delete)
    };
    let order = KeyWrite::new(ORDERS, KEY, Action::put(Value::new("tea")));
    Some(Request::Write(Write {
        keys: vec![take, order],
        options: Options::default(),
    }))
}

/// Sends the same request from all buyers concurrently, and checks that it succeeds `stock` times.
/// Requests may also time out on a slow cross-region link.
fn race_buyers(world: &mut World, description: &str, stock: usize, request: &Request) {
    let mut callers = Vec::new();
    for _ in 0..BUYERS {
        let node = world.random_node();
        let delay = world.draw_latency_us();
        callers.push(world.send_own_request(delay, node, request.clone()));
    }
    world.run_for(SETTLE_US);
    let responses: Vec<Option<Response>> = callers
        .iter()
        .map(|caller| world.requests.own_responses.remove(caller))
        .collect();
    let sold = responses
        .iter()
        .flatten()
        .filter(|response| is_written(response))
        .count();
    let rejected = responses
        .iter()
        .flatten()
        .filter(|response| matches!(response, Response::Rejected(Rejection::ConditionFailed(_))))
        .count();
    if sold > stock || (sold < stock && sold + rejected == BUYERS) {
        world.violations.push(format!(
            "{sold} of {BUYERS} {description} succeeded at the same time, and not {stock}: \
             {responses:?}"
        ));
    }
    *world.stats.counts.entry("sold").or_default() += sold as u64;
}

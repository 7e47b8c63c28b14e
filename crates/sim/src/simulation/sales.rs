//! Compare-and-set races at the end of a run, when the cluster is healthy again. Six clients buy
//! the same item at the same time, each through a random node. Each item must be sold once. Then
//! they all order what is in the same cart. It must be ordered once.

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
/// The bucket for the counter. The item itself is in the bucket of all simulated keys.
const STOCK: &str = "stock-counter";
/// The buckets of the cart and of the order. Their keys have the same groups.
const CARTS: &str = "cart-set";
const ORDERS: &str = "orders";

/// A write to the item.
fn write(action: Action, condition: Condition) -> Request {
    Request::Write(Write::one(KeyWrite {
        condition: Some(condition),
        ..KeyWrite::new(BUCKET, KEY, action)
    }))
}

fn change(bucket: &str, operation: &Operation) -> Request {
    let action = Action::change(operation.encode());
    Request::Write(Write::one(KeyWrite::new(bucket, KEY, action)))
}

fn is_written(response: &Response) -> bool {
    matches!(response, Response::Keys(_))
}

pub(crate) fn check_sales(world: &mut World) {
    // If nodes were permanently lost, the remaining ones may not accept writes.
    if world.fault_log.disaster.is_some() {
        return;
    }
    let nodes = world
        .cluster
        .hosts
        .iter()
        .filter_map(|host| host.node.as_ref());
    let mut entries = nodes.flat_map(|node| node.inspect().buckets());
    if entries.any(|entry| entry.name == BUCKET && entry.is_explicit && !entry.is_created()) {
        // A client has dropped the bucket, so it rejects writes.
        world.submit_and_wait(set_bucket(BUCKET, PropertyChanges::default()));
    }
    let buckets = [
        (STOCK, BucketKind::Counter),
        (CARTS, BucketKind::Set),
        (ORDERS, BucketKind::MultiValue),
    ];
    let are_created = buckets.map(|(bucket, kind)| create(world, bucket, kind));
    // A node that does not know the groups of a bucket may choose another coordinator.
    world.run_for(COMPARE_ALL_TABLES_US);
    let put = |value: &str| Action::put(Value::new(value.to_owned()));
    let create = write(put("first"), Condition::Absent);
    sell(world, "puts if absent", 1, &create);
    if let Some(first) = item(world) {
        sell(world, "puts if unchanged", 1, &write(put("second"), first));
    }
    if let Some(second) = item(world) {
        let take = write(Action::Delete, second);
        sell(world, "deletes if unchanged", 1, &take);
    }
    if are_created.contains(&false) {
        return;
    }
    let stocked = world.submit_and_wait(change(STOCK, &Operation::Increment(2)));
    if stocked.as_ref().is_some_and(is_written) {
        let take = Operation::BoundedIncrement {
            by: -1,
            bound: Bound::Min(0),
        };
        sell(world, "increments with a minimum", 2, &change(STOCK, &take));
    }
    if let Some(order) = order(world) {
        sell(world, "orders of a cart", 1, &order);
    }
}

fn create(world: &mut World, bucket: &str, kind: BucketKind) -> bool {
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
fn content(world: &mut World, bucket: &str) -> Option<KeyContent> {
    match world.read_at_rest(bucket, KEY)?.of_key() {
        Ok(KeyResponse::Found(content)) => Some(content),
        _ => None,
    }
}

/// The condition that the item still has its current value. `None` if a read fails.
fn item(world: &mut World) -> Option<Condition> {
    let KeyContent::Values { siblings, .. } = content(world, BUCKET)? else {
        return None;
    };
    let dots = siblings.into_iter().map(|sibling| sibling.dot);
    Some(Condition::Dots(dots.collect()))
}

/// Fills a cart and reads it. Returns the write that deletes the cart if it is unchanged, and
/// creates the order. `None` if a request fails.
fn order(world: &mut World) -> Option<Request> {
    let (add, remove) = (vec!["tea".to_owned()], Vec::new());
    world.submit_and_wait(change(CARTS, &Operation::Change { add, remove }));
    let cart = content(world, CARTS)?;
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

/// All buyers send the same request at the same time. Checks that it succeeds `stock` times. A
/// request may also time out, if the link between two regions is slow.
fn sell(world: &mut World, what: &str, stock: usize, request: &Request) {
    let mut callers = Vec::new();
    for _ in 0..BUYERS {
        let (node, delay) = (world.some_node(), world.delay());
        callers.push(world.send_own_request(delay, node, request.clone()));
    }
    world.run_for(SETTLE_US);
    let responses = callers
        .iter()
        .map(|caller| world.requests.own_responses.remove(caller));
    let responses: Vec<Option<Response>> = responses.collect();
    let count = |is: fn(&Response) -> bool| responses.iter().flatten().filter(|a| is(a)).count();
    let sold = count(is_written);
    let rejected =
        count(|response| matches!(response, Response::Rejected(Rejection::ConditionFailed(_))));
    if sold > stock || (sold < stock && sold + rejected == BUYERS) {
        world.violations.push(format!(
            "{sold} of {BUYERS} {what} succeeded at the same time, and not {stock}: {responses:?}"
        ));
    }
    *world.stats.counts.entry("sold").or_default() += sold as u64;
}

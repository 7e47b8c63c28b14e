//! Tests increments by a client whose clock is behind the node's.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::{Duration, UNIX_EPOCH};

use quorate_client::internal::InProcessTransport;
use quorate_client::{Bucket, Client, Error};
use quorate_crdt::{OpId, Operation, WriteError};
use quorate_protocol::{Action, Header, KeyResponse, Rejection, Request, Response, Write};
use quorate_ring::{ClusterId, Layout, LayoutSpec, NodeId, NodeSpec};
use tokio::sync::oneshot;

const HOUR: Duration = Duration::from_secs(3_600);
const ONE: Operation = Operation::Increment(1);

/// What happens to a request.
#[derive(Clone, Copy, Debug)]
enum Fate {
    /// A node whose clock is this far ahead of the client's checks its ids.
    Checked(Duration),
    /// The connection breaks.
    Lost,
    /// No response ever comes.
    Stalled,
}

/// Stands in for a node, because the nodes in this process have the client's clock.
#[derive(Debug)]
struct MockNode {
    /// The fates of the next requests. The last one repeats.
    fates: Mutex<VecDeque<Fate>>,
    /// The operation id of the last key of each request.
    ids: Mutex<Vec<String>>,
    stalled: Mutex<Vec<oneshot::Sender<Response>>>,
}

impl MockNode {
    fn bucket(fates: &[Fate]) -> (Arc<MockNode>, Bucket) {
        let node = Arc::new(MockNode {
            fates: Mutex::new(fates.iter().copied().collect()),
            ids: Mutex::default(),
            stalled: Mutex::default(),
        });
        let client = Client::in_process(node.clone()).with_timeout(Duration::from_secs(60));
        (node, client.bucket("b"))
    }

    /// Returns the ids of the requests so far as letters: `aab` means that the third had a new id.
    fn ids(&self) -> String {
        let ids = self.ids.lock().unwrap();
        let mut distinct = ids.clone();
        distinct.dedup();
        ids.iter()
            .map(|id| distinct.iter().position(|other| other == id).unwrap())
            .map(|index| char::from(b'a' + index as u8))
            .collect()
    }
}

fn op_id(action: &Action) -> Option<&String> {
    match action {
        Action::Change(change) => change.op_id.as_ref(),
        _ => None,
    }
}

fn check_ids(write: &Write, ahead: Duration) -> Response {
    let now = UNIX_EPOCH.elapsed().unwrap() + ahead;
    for key in &write.keys {
        let created_ms = op_id(&key.action).and_then(|id| OpId::parse(id).unwrap().made_ms());
        let Some(created_ms) = created_ms else {
            continue;
        };
        let age = now.checked_sub(Duration::from_millis(created_ms));
        let age_s = age.expect("no id is from the future").as_secs();
        if age_s > 60 {
            let rejection = Rejection::InvalidArgument(WriteError::TooOld { age_s }.to_string());
            return Response::Rejected(match write.keys.len() {
                1 => rejection,
                _ => rejection.with_key_prefix(&key.bucket, &key.key),
            });
        }
    }
    match write.keys.len() {
        1 => KeyResponse::Absent.into(),
        count => Response::Keys(vec![KeyResponse::Absent; count]),
    }
}

impl InProcessTransport for MockNode {
    fn layout(&self) -> Layout {
        let node = NodeSpec {
            id: NodeId(1),
            name: "node-1".into(),
            region: "eu".into(),
            zone: "a".into(),
            weight: 1,
            quic: "10.0.0.1:7400".into(),
            http: "10.0.0.1:8080".into(),
            machine: None,
        };
        Layout::first(ClusterId(7), LayoutSpec::new(1, vec![node])).unwrap()
    }

    fn is_running(&self, _: NodeId) -> bool {
        true
    }

    fn submit(
        &self,
        _: NodeId,
        _: Header,
        request: Request,
        response: oneshot::Sender<Response>,
    ) -> Result<(), String> {
        let Request::Write(write) = request else {
            return Err("expected a write".to_owned());
        };
        let id = op_id(&write.keys.last().unwrap().action).unwrap();
        self.ids.lock().unwrap().push(id.clone());
        let mut fates = self.fates.lock().unwrap();
        let fate = fates[0];
        if fates.len() > 1 {
            fates.pop_front();
        }
        match fate {
            Fate::Checked(ahead) => _ = response.send(check_ids(&write, ahead)),
            Fate::Lost => {}
            Fate::Stalled => self.stalled.lock().unwrap().push(response),
        }
        Ok(())
    }
}

#[tokio::test]
async fn a_clock_that_is_behind_costs_one_rejection() -> Result<(), Error> {
    for behind in [Duration::from_secs(65), HOUR, 50 * 365 * 24 * HOUR] {
        let (node, bucket) = MockNode::bucket(&[Fate::Checked(behind)]);
        let built_earlier = bucket.change("k", &ONE);
        bucket.change("k", &ONE).await?;
        built_earlier.await?;
        assert_eq!(node.ids(), "abc");
    }
    Ok(())
}

#[tokio::test]
async fn a_batch_gets_new_ids() -> Result<(), Error> {
    let (node, bucket) = MockNode::bucket(&[Fate::Checked(HOUR)]);
    let batch = bucket.batch().write(bucket.put("a/1", "v"));
    let batch = batch.write(bucket.counter("a/2").incr());
    batch.write(bucket.counter("a/3").incr()).await?;
    assert_eq!(node.ids(), "ab");
    Ok(())
}

#[tokio::test]
async fn a_callers_id_is_neither_replaced_nor_trusted() {
    let from_2024 = "0190f3a2-7b1c-7def-8123-456789abcdef";
    let (node, bucket) = MockNode::bucket(&[Fate::Checked(Duration::ZERO)]);
    let late = bucket.change("a/1", &ONE).op_id(from_2024);
    let error = late.clone().await.unwrap_err().to_string();
    assert!(error.contains("the client's clock is behind"), "{error}");
    let batch = bucket.batch().write(late);
    batch.write(bucket.counter("a/2").incr()).await.unwrap_err();
    // `check_ids` panics if this id is from the future.
    bucket.change("k", &ONE).await.unwrap();
    assert_eq!(node.ids(), "abc");
}

#[tokio::test]
async fn an_id_stays_after_an_unknown_outcome() {
    let (node, bucket) = MockNode::bucket(&[Fate::Lost, Fate::Checked(HOUR)]);
    let increment = bucket.change("k", &ONE);
    assert!(increment.clone().await.unwrap_err().is_outcome_unknown());
    increment.as_retry().await.unwrap_err();
    // The rejections have corrected the clock all the same.
    bucket.change("k", &ONE).await.unwrap();
    assert_eq!(node.ids(), "aaab");
}

#[tokio::test]
async fn an_id_stays_after_a_cancellation() {
    let (node, bucket) = MockNode::bucket(&[Fate::Stalled, Fate::Checked(HOUR)]);
    let increment = bucket.change("k", &ONE);
    let is_sent = async {
        while node.ids().is_empty() {
            tokio::task::yield_now().await;
        }
    };
    tokio::select! {
        result = increment.clone().into_future() => panic!("{result:?}"),
        () = is_sent => {}
    }
    increment.as_retry().await.unwrap_err();
    assert_eq!(node.ids(), "aa");
}

#[tokio::test]
async fn clones_share_the_id_that_has_replaced_the_first() -> Result<(), Error> {
    let checked = Fate::Checked(HOUR);
    let (node, bucket) = MockNode::bucket(&[checked, Fate::Lost, checked]);
    let increment = bucket.change("k", &ONE);
    increment.clone().await?;
    increment.as_retry().await?;
    assert_eq!(node.ids(), "abbb");
    Ok(())
}

#[tokio::test]
async fn replacements_are_limited() {
    let fates: Vec<Fate> = (1..10).map(|hours| Fate::Checked(hours * HOUR)).collect();
    let (node, bucket) = MockNode::bucket(&fates);
    let error = bucket.change("k", &ONE).await.unwrap_err();
    assert!(!error.is_outcome_unknown(), "{error}");
    assert_eq!(node.ids(), "abcd");
}

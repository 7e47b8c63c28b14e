//! Tests which writes the client sends, with a node that loses the first response to each.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_client::internal::InProcessTransport;
use quorate_client::{Bucket, Bytes, Client, Error, Session};
use quorate_crdt::{Operation, Value as TypedValue};
use quorate_protocol::{
    Action, BucketDescription, BucketKind, Condition, Consistency, ExpirySpec, Header, KeyContent,
    KeyResponse, KeyWrite, Options, Rejection, Request, Response, TypedValue as Encoded, Write,
};
use quorate_ring::{ClusterId, KeyspaceId, Layout, LayoutSpec, NodeId, NodeSpec};
use tokio::sync::oneshot;

const MINUTE: Duration = Duration::from_secs(60);

/// A node that gives the same response to all requests, and stores nothing.
#[derive(Debug)]
struct MockNode {
    response: Response,
    asked: Mutex<Vec<Request>>,
}

impl MockNode {
    /// A bucket of a cluster with this node.
    fn bucket(response: Response) -> (Arc<MockNode>, Bucket) {
        let node = Arc::new(MockNode {
            response,
            asked: Mutex::default(),
        });
        (node.clone(), Client::in_process(node).bucket("b"))
    }

    /// The properties of a bucket of the kind that the response has.
    fn properties(&self) -> Response {
        let is_set = self.response != written();
        let quorum = || "quorum".to_owned();
        let properties = BucketDescription {
            name: "b".to_owned(),
            generation: 0,
            version: 1,
            created: true,
            accepts_writes: true,
            restore: None,
            kind: if is_set { "set" } else { "multi-value" }.to_owned(),
            n: 1,
            regions: None,
            r: quorum(),
            w: quorum(),
            pr: quorum(),
            pw: quorum(),
            dw: quorum(),
            max_siblings: 1,
            ttl_ms: None,
            sloppy: true,
            local_conditions: false,
            non_atomic_multi: None,
            group_by: None,
            consistency: Consistency::Eventual,
            keyspace: "default".to_owned(),
            keyspace_id: KeyspaceId(1),
            home: None,
        };
        Response::Bucket(properties.into())
    }

    fn asked(&self) -> Vec<Request> {
        std::mem::take(&mut self.asked.lock().unwrap())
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
        if let Request::Bucket(_) = request {
            let _ = response.send(self.properties());
            return Ok(());
        }
        let mut asked = self.asked.lock().unwrap();
        if !asked.is_empty() {
            let _ = response.send(self.response.clone());
        }
        asked.push(request);
        Ok(())
    }
}

fn expire(lifetime: ExpirySpec, return_body: bool) -> Request {
    Request::Write(Write {
        keys: vec![KeyWrite::new("b", "k", Action::Expire(lifetime))],
        options: Options {
            return_body,
            ..Options::default()
        },
    })
}

fn written() -> Response {
    let context = Default::default();
    KeyResponse::Written { context }.into()
}

fn found(kind: BucketKind, value: &TypedValue) -> Response {
    let crdt = Encoded {
        kind,
        value: value.encode(),
        context: "context".into(),
        expires_ms: Some(5),
        read_ms: None,
        partial_expiry_ms: None,
    };
    KeyResponse::Found(KeyContent::Crdt(crdt)).into()
}

#[tokio::test]
async fn a_write_whose_duplicate_could_undo_a_later_one_is_sent_once() {
    let (node, bucket) = MockNode::bucket(written());
    let sent_once = |error: Option<Error>| {
        assert!(error.expect("the response was lost").is_outcome_unknown());
        let [request] = node.asked().try_into().expect("one request");
        request
    };
    let sent = sent_once(bucket.expire("k", MINUTE).extend_only().await.err());
    assert_eq!(sent, expire(ExpirySpec::MsAtLeast(60_000), false));
    let sent = sent_once(bucket.persist("k").await.err());
    assert_eq!(sent, expire(ExpirySpec::Unlimited, false));
    let sent = sent_once(bucket.get("k").touch(MINUTE).await.err());
    assert_eq!(sent, expire(ExpirySpec::MsAtLeast(60_000), true));
    sent_once(bucket.put("k", "v").await.err());
    sent_once(bucket.delete("k").await.err());
    sent_once(bucket.set("k").add("a").await.err());
    sent_once(bucket.counter("k").incr().ttl(MINUTE).await.err());

    let fields = [
        ("visits_counter", Operation::Increment(1)),
        ("name_register", Operation::Assign("Ada".to_owned())),
    ];
    let update = Operation::Update {
        update: fields.map(|(name, op)| (name.parse().unwrap(), op)).into(),
        remove: Default::default(),
    };
    sent_once(bucket.change("k", &update).await.err());
}

#[tokio::test]
async fn a_set_is_read_with_its_expiry() -> Result<(), Error> {
    let value = TypedValue::Set(["a".to_owned()].into());
    let (node, bucket) = MockNode::bucket(found(BucketKind::Set, &value));
    // The mock node responds only after it has recorded an earlier request.
    node.asked.lock().unwrap().push(Request::Describe);
    let shown = bucket
        .get_crdt("k")
        .touch(MINUTE)
        .await?
        .expect("it exists");
    assert_eq!((shown.typed(), shown.expires_ms), (&value, Some(5)));
    let error = bucket.get("k").await.unwrap_err().to_string();
    assert!(error.contains("use `get_crdt`"), "{error}");
    let sent = expire(ExpirySpec::MsAtLeast(60_000), true);
    assert_eq!(node.asked()[1], sent);
    Ok(())
}

#[tokio::test]
async fn only_operations_with_an_id_are_sent_again() -> Result<(), Error> {
    let (node, bucket) = MockNode::bucket(found(BucketKind::Counter, &TypedValue::Counter(7)));
    assert_eq!(bucket.counter("k").incr().ttl_if_new(MINUTE).await?, 7);
    let changes = node.asked().into_iter().map(|request| match request {
        Request::Write(mut write) => match write.keys.remove(0).action {
            Action::Change(change) => (change.retry, change.lifetime),
            other => panic!("{other:?}"),
        },
        other => panic!("{other:?}"),
    });
    let lifetime = Some(ExpirySpec::MsIfNew(60_000));
    assert_eq!(
        changes.collect::<Vec<_>>(),
        [(false, lifetime), (true, lifetime)]
    );

    let error = bucket.set("k").add("a").ttl(MINUTE).await.unwrap_err();
    assert!(error.is_outcome_unknown(), "{error}");
    assert_eq!(node.asked().len(), 1);
    Ok(())
}

#[tokio::test]
async fn a_condition_that_an_earlier_attempt_may_have_broken_leaves_the_outcome_unknown() {
    let rejection = Rejection::ConditionFailed("it has changed".to_owned());
    let (node, bucket) = MockNode::bucket(Response::Rejected(rejection.clone()));
    let add = bucket.counter("k").incr().if_unchanged(None);
    let error = add.await.unwrap_err();
    assert!(error.is_outcome_unknown(), "{error}");
    let conditions = node.asked().into_iter().map(|request| match request {
        Request::Write(mut write) => (write.keys.remove(0).condition, write.keys.len()),
        other => panic!("{other:?}"),
    });
    let sent = (Some(Condition::Unchanged), 0);
    assert_eq!(conditions.collect::<Vec<_>>(), [sent.clone(), sent]);

    // The first attempt may still run at a node whose counter is within the bound.
    let (_, bucket) = MockNode::bucket(Response::Rejected(rejection));
    let error = bucket.counter("k").decr().min(0).await.unwrap_err();
    assert!(error.is_outcome_unknown(), "{error}");
}

#[tokio::test]
async fn a_batch_can_have_writes_to_several_buckets() -> Result<(), Error> {
    let keys = vec![
        KeyResponse::Written {
            context: "context".into(),
        },
        KeyResponse::Absent,
        KeyResponse::Absent,
    ];
    let (node, orders) = MockNode::bucket(Response::Keys(keys));
    // The mock node responds only after it has recorded an earlier request.
    node.asked.lock().unwrap().push(Request::Describe);
    let stock = Client::in_process(node.clone()).bucket("stock");
    let put = orders.put("ada/1", "3 apples").if_absent();
    let contexts = orders
        .batch()
        .write(put)
        .write(stock.set("ada/apples").remove("3"))
        .write(stock.delete("ada/pears"))
        .await?;
    assert_eq!(contexts, [Some(Bytes::from("context").into()), None, None]);
    let sent = node.asked().remove(1);
    assert_eq!(sent.buckets().collect::<Vec<_>>(), ["b", "stock", "stock"]);

    let invalid = orders.put("ada/2", "tea").w("few");
    let rejected = orders.batch().write(invalid).await.unwrap_err();
    assert!(
        matches!(rejected, Error::InvalidRequest { .. }),
        "{rejected}"
    );
    Ok(())
}

#[tokio::test]
async fn a_touch_for_another_kind_of_value_is_not_sent() {
    let value = TypedValue::Set(["a".to_owned()].into());
    let (node, sets) = MockNode::bucket(found(BucketKind::Set, &value));
    let error = sets.get("k").touch(MINUTE).await.unwrap_err().to_string();
    assert!(error.contains("use `get_crdt`"), "{error}");
    assert_eq!(node.asked(), []);

    let (node, registers) = MockNode::bucket(written());
    let error = registers.get_crdt("k").touch(MINUTE).await.unwrap_err();
    assert!(error.to_string().contains("use `get`"), "{error}");
    assert_eq!(node.asked(), []);
}

#[tokio::test]
async fn a_repeated_name_in_the_metadata_is_rejected() {
    let (node, bucket) = MockNode::bucket(written());
    let put = bucket.put("k", "v").meta("a", "1").meta("a", "2").await;
    assert!(matches!(put, Err(Error::InvalidRequest { .. })), "{put:?}");
    assert_eq!(node.asked(), []);
}

#[tokio::test]
async fn listings_and_watches_in_a_session_are_rejected() {
    let (node, _) = MockNode::bucket(written());
    let client = Client::in_process(node.clone()).in_session(&Session::new());
    let bucket = client.bucket("b");
    let rejected = |error| assert!(matches!(error, Some(Error::InvalidRequest { .. })));
    rejected(bucket.keys().await.err());
    rejected(bucket.range().prefix("a").await.err());
    rejected(bucket.watch("k").try_next().await.err());
    rejected(bucket.mirror("a").await.err());
    assert_eq!(node.asked(), []);
}

/// The response of a linearizable bucket to a write of one key.
fn fenced(response: Response) -> Response {
    let keys = vec![response.into_key_response().unwrap()];
    Response::FencedKeys { keys, token: 17 }
}

#[tokio::test]
async fn each_write_returns_its_fencing_token() -> Result<(), Error> {
    for (response, token) in [(written(), None), (fenced(written()), Some(17))] {
        let (node, bucket) = MockNode::bucket(response);
        // The mock node responds only after it has recorded an earlier request.
        node.asked.lock().unwrap().push(Request::Describe);
        let batch = bucket.batch().write(bucket.put("k", "v"));
        let explained = bucket.put("k", "v").return_fencing_token().explain().await;
        let tokens = [
            bucket
                .put("k", "v")
                .return_fencing_token()
                .await?
                .fencing_token(),
            bucket
                .delete("k")
                .return_fencing_token()
                .await?
                .fencing_token(),
            bucket
                .expire("k", MINUTE)
                .return_fencing_token()
                .await?
                .fencing_token(),
            bucket
                .set("k")
                .add("a")
                .return_fencing_token()
                .await?
                .fencing_token(),
            batch.return_fencing_token().await?.fencing_token(),
            explained.result?.fencing_token(),
        ];
        assert_eq!(tokens, [token; 6]);
    }
    Ok(())
}

#[tokio::test]
async fn a_linearizable_counter_does_not_return_the_number_of_a_retry() -> Result<(), Error> {
    let five = found(BucketKind::Counter, &TypedValue::Counter(5));
    let (_, bucket) = MockNode::bucket(fenced(five));
    let error = bucket.counter("k").incr().await.unwrap_err();
    assert!(error.is_outcome_unknown(), "{error}");
    let counted = bucket.counter("k").incr().return_fencing_token().await?;
    assert_eq!((counted.value, counted.fencing_token()), (5, Some(17)));
    Ok(())
}

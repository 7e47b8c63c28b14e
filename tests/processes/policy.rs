//! One access and quota policy at every entry point, and tenants that try to block others.

use quorate_protocol::{
    Header, LongPoll, NotifyAction, NotifyRequest, Principal, Rejection, Request, Response, Topic,
};
use quorate_tests::changes::await_done;
use quorate_tests::{Cluster, RedisClient, START_MAX, free_address, http, wait_until};
use serde_json::json;

use crate::common::{assert_says, call_redis, run, start_gateway, start_redis};
use crate::followers::connect;

/// A token and a certificate with the same grant.
struct Credential {
    token: String,
    config: String,
}

impl Credential {
    fn create(cluster: &Cluster, name: &str, grant: &str) -> Credential {
        let grant: Vec<_> = grant.split(' ').collect();
        let dir = cluster.dir().join(name).display().to_string();
        let certificate = format!("{name}-quic");
        let issue = ["certificates", "issue", certificate.as_str(), dir.as_str()];
        cluster.ok(&[&issue[..], &grant[..]].concat());
        let created = cluster.ok(&[&["access", "create", name][..], &grant[..]].concat());
        Credential {
            token: created.text().trim().to_owned(),
            config: format!("{dir}/client.toml"),
        }
    }
}

#[derive(Clone, Copy, PartialEq, Debug)]
enum Operation {
    Read,
    Write,
    DropBucket,
    /// Creates a bucket that needs a new keyspace. Redis has no such command.
    CreateKeyspace,
}

/// A standalone gateway has no QUIC port.
#[derive(Debug)]
enum Protocol {
    Http(String),
    Redis(String),
    Quic,
}

impl Protocol {
    /// Runs an operation on the bucket `tNUMBER`, or on the Redis database with this number.
    /// Returns the text of its error.
    fn error_of(&self, by: &Credential, operation: Operation, number: usize) -> Option<String> {
        match self {
            Protocol::Http(address) => {
                let (method, path, body) = match operation {
                    Operation::Read => ("GET", "/keys/k".to_owned(), ""),
                    Operation::Write => ("PUT", "/keys/k".to_owned(), "1"),
                    Operation::DropBucket => ("DELETE", format!("?confirm=t{number}"), ""),
                    Operation::CreateKeyspace => ("PUT", String::new(), r#"{"n":1}"#),
                };
                let request = ureq::http::Request::builder()
                    .method(method)
                    .uri(format!("http://{address}/v1/buckets/t{number}{path}"))
                    .header("authorization", format!("Bearer {}", by.token));
                let response = if body.is_empty() {
                    http().run(request.body(()).unwrap())
                } else {
                    let request = request.header("content-type", "application/json");
                    http().run(request.body(body).unwrap())
                };
                let mut response = response.unwrap();
                let text = response.body_mut().read_to_string().unwrap();
                (!response.status().is_success()).then_some(text)
            }
            Protocol::Redis(address) => {
                let command = match operation {
                    Operation::Read => "GET k",
                    Operation::Write => "SET k 1",
                    Operation::DropBucket => "FLUSHDB",
                    Operation::CreateKeyspace => unreachable!("Redis has no keyspaces"),
                };
                let commands = format!("AUTH {}\r\nSELECT {number}\r\n{command}\r\n", by.token);
                let replies = call_redis(address, &commands);
                let error = replies.lines().find(|line| line.starts_with('-'));
                error.map(str::to_owned)
            }
            Protocol::Quic => {
                let line = match operation {
                    Operation::Read => format!("get t{number} k"),
                    Operation::Write => format!("put t{number} k 1"),
                    Operation::DropBucket => format!("bucket drop t{number} --confirm t{number}"),
                    Operation::CreateKeyspace => format!("bucket create t{number} --n 1"),
                };
                let mut command = quorate_tests::quorate_command();
                command.args(line.split(' ')).args(["--config", &by.config]);
                let done = quorate_tests::run(&mut command);
                (done.code != Some(0)).then_some(done.stderr)
            }
        }
    }
}

#[track_caller]
fn assert_offender(cluster: &Cluster, name: &str, resource: &str) {
    let words = format!("'{name}' reached its limit of {resource}");
    let status = || {
        let done = cluster.cli(&["status"]);
        format!("{}{}", done.text(), done.stderr)
    };
    let is_named = wait_until(START_MAX, || status().contains(&words));
    assert!(is_named, "{words:?} is not in {}", status());
}

#[test]
fn every_entry_point_enforces_the_same_roles_and_quotas() {
    use Operation::{CreateKeyspace, DropBucket, Read, Write};

    let (cluster, redis) = start_redis(1, &[]);
    let owner = |name: &str, buckets: &str| {
        let grant = format!("--role write --role buckets --bucket {buckets}");
        Credential::create(&cluster, name, &grant)
    };
    let names = owner("names", "t1*,redis-1*");
    let sets = owner("sets", "t2*,redis-2");
    let reader = Credential::create(&cluster, "reader", "--role read");
    let gateway_redis = free_address();
    let options = [
        "--http-authentication",
        "token",
        "--redis-listen",
        &gateway_redis,
    ];
    let (_gateway, address) = start_gateway(&cluster, &["write", "buckets", "metrics"], &options);
    let entries = [
        Protocol::Http(address),
        Protocol::Redis(gateway_redis),
        Protocol::Http(cluster.address(1)),
        Protocol::Redis(redis[0].clone()),
        Protocol::Quic,
    ];

    // One tenant uses up its bucket names through the gateway.
    assert_eq!(entries[1].error_of(&names, Write, 1), None);
    let numbers: Vec<_> = (1000..1998).chain([1]).collect();
    std::thread::scope(|scope| {
        for chunk in numbers.chunks(125) {
            let gateway = &entries[0];
            let names = &names;
            scope.spawn(move || {
                for number in chunk {
                    assert_eq!(gateway.error_of(names, Write, *number), None);
                }
            });
        }
    });
    let error = entries[0].error_of(&names, Write, 10);
    assert_says(&error.unwrap_or_default(), "limit of 1000 bucket names");
    assert_offender(&cluster, "names", "bucket names");

    // Another one uses up its keyspaces with regions that do not exist.
    let file = cluster.dir().join("import").display().to_string();
    for i in 0..5 {
        let properties = json!({ "regions": format!("local,x{i}") });
        let line = json!({ "bucket": format!("t20{i}"), "properties": properties });
        std::fs::write(&file, format!("{line}\n")).unwrap();
        let done = cluster.cli(&["import", &file, "--config", &sets.config]);
        assert_eq!(done.code == Some(0), i < 4, "{done:?}");
    }
    assert_offender(&cluster, "sets-quic", "keyspaces");

    let table = [
        (&names, Write, 1, None),
        (&names, Read, 1, None),
        (&names, Write, 10, Some("limit of 1000 bucket names")),
        (&sets, Write, 2, None),
        (&sets, CreateKeyspace, 21, Some("limit of 4 keyspaces")),
        (&sets, Read, 1, Some("role")),
        (&sets, Write, 1, Some("role")),
        (&sets, DropBucket, 1, Some("role")),
        (&reader, Read, 1, None),
        (&reader, Write, 1, Some("role")),
        (&reader, DropBucket, 1, Some("role")),
        (&reader, CreateKeyspace, 3, Some("role")),
    ];
    for entry in &entries {
        for (row, (by, operation, number, expected)) in table.into_iter().enumerate() {
            if operation == CreateKeyspace && matches!(entry, Protocol::Redis(_)) {
                continue;
            }
            match (entry.error_of(by, operation, number), expected) {
                (None, None) => {}
                (Some(error), Some(words)) if error.contains(words) => {}
                (error, _) => panic!("row {row} at {entry:?}: {error:?}"),
            }
        }
    }
}

#[test]
fn a_gateway_reads_the_staged_changes_for_an_operator() {
    let cluster = Cluster::start(1);
    let (_gateway, address) = start_gateway(&cluster, &["operator"], &[]);
    let response = http()
        .get(format!("http://{address}/v1/cluster/plan"))
        .call();
    assert_eq!(response.unwrap().status(), 200);
}

#[test]
fn polling_nonexistent_buckets_under_fake_names_does_not_block_publishers() {
    let (cluster, redis) = start_redis(1, &[]);
    let tenant = Credential::create(&cluster, "tenant", "--role read --bucket t*");
    let (runtime, client) = connect(&tenant.config);
    let poll = |number: usize| {
        let header = Header {
            principals: vec![Principal {
                name: format!("other-{number}"),
                ..Principal::default()
            }],
            ..Header::default()
        };
        let action = NotifyAction::LongPoll(LongPoll {
            listener: 1,
            topic: Topic::Messages,
            buckets: (0..16).map(|i| format!("t{number}-{i}")).collect(),
            position: None,
            age_ms: 0,
            wait_ms: 1_000,
        });
        let node = client.layout().nodes()[0].id;
        client.forward(header, Request::Notify(NotifyRequest { node, action }))
    };
    let responses = runtime.block_on(futures_util::future::join_all((0..256).map(poll)));
    assert!(responses.contains(&Response::Rejected(Rejection::Overloaded)));
    let published = RedisClient::connect(&redis[0]).call(&["PUBLISH", "news", "hello"]);
    assert_eq!(published, ":0");
    assert_offender(&cluster, "tenant-quic", "notification backlogs");
}

#[cfg(feature = "long-tests")]
#[test]
#[ignore = "slow"]
fn an_operator_overrides_buckets_that_block_a_change() {
    let mut cluster = Cluster::init_as(2, 0, &["--regions", "eu,us", "--partitions", "16"]);
    cluster.start_all();
    run(&cluster, 0, "bucket create strict --keyspace shop --w 2");
    run(&cluster, 0, "bucket create american --regions us");
    let alter = "keyspace alter shop --regions eu";
    assert_says(&run(&cluster, 1, alter), "bucket 'strict' has w=2");
    run(&cluster, 0, &format!("{alter} --override-buckets"));
    run(&cluster, 0, "cluster leave node-2");
    let apply = "cluster apply --version 2";
    assert_says(&run(&cluster, 1, apply), "bucket 'strict' has w=2");
    let apply = format!("{apply} --override-buckets");
    assert_says(&run(&cluster, 1, &apply), "regions of 'american'");
    let apply = format!("{apply} --accept-loss");
    assert_says(&run(&cluster, 1, &apply), "drop the buckets 'american'");
    let plan = cluster.ok(&["cluster", "plan", "-o", "json"]).json();
    let id = plan["plan"].as_str().unwrap();
    let applied = run(&cluster, 0, &format!("{apply} --plan {id}"));
    assert_says(&applied, "Dropped bucket 'american'");
    await_done(&cluster, 2);
    let status_of = |bucket: &str| {
        let response = http().put(cluster.url(1, bucket, "k")).send("v");
        response.unwrap().status().as_u16()
    };
    assert_eq!(["strict", "american"].map(status_of), [204, 404]);
}

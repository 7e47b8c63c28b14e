//! Redis clients, while a node hangs. `scripts/checks/redis` has the other tests of their port.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;

use quorate_tests::Cluster;
use rustix::process::Signal;

/// Most keys have their first replica on one of the nodes, which then hangs. The port notices after
/// 0.8 s that the node is lost. It sends a plain `SET` to another one, because it does no harm if
/// the first attempt is made as well.
#[test]
fn a_plain_set_does_not_fail_when_its_first_replica_hangs() {
    let (mut cluster, addresses) = Cluster::start_for_redis(3, |_| {});
    let mut client = TcpStream::connect(&addresses[0]).unwrap();
    let mut replies = BufReader::new(client.try_clone().unwrap()).lines();

    client.write_all(b"SET greeting hello\r\n").unwrap();
    assert_eq!(replies.next().unwrap().unwrap(), "+OK");
    cluster.node(3).signal(Signal::STOP);
    for number in 0..30 {
        write!(client, "SET key-{number} x\r\n").unwrap();
    }
    for number in 0..30 {
        assert_eq!(replies.next().unwrap().unwrap(), "+OK", "key-{number}");
    }
    cluster.node(3).signal(Signal::CONT);
}

//! Creating a cluster's files.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use quorate_ring::Layout;
use quorate_server::{InitOptions, init, init_with_nodes};

use crate::common::{load, node};

fn mode(path: &Path) -> u32 {
    std::fs::metadata(path).unwrap().permissions().mode() & 0o777
}

#[test]
fn nodes_are_numbered_from_one_and_regions_assigned_in_turn() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = dir.path().join("of/mine");
    let options = InitOptions {
        nodes: 5,
        zones: vec!["a".into(), "b".into()],
        regions: vec!["eu".into(), "us".into()],
        ..InitOptions::default()
    };
    let report = init(&cluster, &options).unwrap();
    let json = serde_json::to_value(&report).unwrap();
    assert_eq!(json["nodes"][1]["name"], "node-2");
    assert_eq!(json["nodes"][1]["quic"], "127.0.0.1:7402");
    assert_eq!(json["nodes"][1]["http"], "127.0.0.1:7402");
    assert_eq!(json["nodes"].as_array().unwrap().len(), 5);
    for node in &report.nodes {
        load(&node.config).check().unwrap();
        assert_eq!(mode(&cluster.join(&node.name).join("node.key")), 0o600);
        assert_eq!(mode(&cluster.join(&node.name).join("secret")), 0o600);
    }
    assert_eq!(mode(&cluster.join("ca/ca.key")), 0o600);
    let layout = std::fs::read_to_string(cluster.join("layout.json")).unwrap();
    let layout: Layout = serde_json::from_str(&layout).unwrap();
    let regions: Vec<&str> = layout.nodes().iter().map(|n| n.region.as_str()).collect();
    assert_eq!(regions, ["eu", "us", "eu", "us", "eu"]);
    let zones: Vec<&str> = layout.nodes().iter().map(|n| n.zone.as_str()).collect();
    assert_eq!(zones, ["a", "a", "b", "b", "a"]);
    quorate_client::ClientConfig::load(&report.client).unwrap();
    // The line with the client's region can be uncommented.
    let text = std::fs::read_to_string(&report.client).unwrap();
    std::fs::write(&report.client, text.replace("#region", "region")).unwrap();
    let config = quorate_client::ClientConfig::load(&report.client).unwrap();
    assert_eq!(config.region.as_deref(), Some("eu"));
    assert_eq!(config.endpoints.len(), 5);
    let rest: Vec<_> = std::fs::read_dir(dir.path()).unwrap().collect();
    assert_eq!(rest.len(), 1, "something was left behind: {rest:?}");
}

#[test]
fn the_report_says_how_many_nodes_the_partitions_allow() {
    for (partitions, nodes) in [(8, 3), (16, 4), (256, 76), (4_096, 1_024)] {
        let dir = tempfile::tempdir().unwrap();
        let options = InitOptions {
            partitions: Some(partitions),
            ..InitOptions::default()
        };
        let json = serde_json::to_value(init(dir.path(), &options).unwrap()).unwrap();
        assert_eq!(json["partitions"], partitions);
        assert_eq!(json["max_nodes_per_region"], nodes);
    }
}

#[test]
fn a_second_cluster_is_rejected_and_changes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("notes.txt"), "mine").unwrap();
    init(dir.path(), &InitOptions::default()).unwrap();
    let before = std::fs::read(dir.path().join("ca/ca.key")).unwrap();
    let error = init(dir.path(), &InitOptions::default()).unwrap_err();
    assert!(
        error.to_string().contains("already contains a cluster"),
        "{error}"
    );
    assert_eq!(std::fs::read(dir.path().join("ca/ca.key")).unwrap(), before);

    // A single existing file with one of the cluster's file names is enough.
    let other = tempfile::tempdir().unwrap();
    std::fs::write(other.path().join("node-2.toml"), "mine").unwrap();
    assert!(init(other.path(), &InitOptions::default()).is_err());
    assert_eq!(std::fs::read_dir(other.path()).unwrap().count(), 1);
}

#[test]
fn invalid_options_are_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = dir.path().join("c");
    let none = InitOptions {
        nodes: 0,
        ..InitOptions::default()
    };
    assert!(init(&cluster, &none).is_err());
    let high = InitOptions {
        base_port: 65533,
        ..InitOptions::default()
    };
    assert!(
        init(&cluster, &high)
            .unwrap_err()
            .to_string()
            .contains("65535")
    );
    let spaced = InitOptions {
        regions: vec!["a b".into()],
        ..InitOptions::default()
    };
    assert!(
        init(&cluster, &spaced)
            .unwrap_err()
            .to_string()
            .contains("region")
    );
    let named = |id, name: &str| {
        let mut node = node(id, "h:1".into(), "h:1".into());
        node.name = name.into();
        node
    };
    for name in ["../up", "ca", ""] {
        assert!(
            init_with_nodes(&cluster, vec![named(1, name)]).is_err(),
            "{name}"
        );
    }
    assert!(init_with_nodes(&cluster, vec![named(1, "a"), named(2, "a")]).is_err());
    assert!(!cluster.exists());
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
}

#[test]
fn a_node_known_by_a_name_listens_everywhere() {
    let dir = tempfile::tempdir().unwrap();
    let options = InitOptions {
        hosts: vec!["db.example.org".into()],
        ..InitOptions::default()
    };
    let report = init(&dir.path().join("c"), &options).unwrap();
    assert_eq!(report.nodes[0].quic, "db.example.org:7401");
    let config = load(&report.nodes[0].config);
    assert_eq!(config.quic_listen.to_string(), "[::]:7401");
}

/// HTTP listens on loopback only, because it has no authentication.
#[test]
fn http_listens_only_on_loopback() {
    for (host, http) in [
        ("db.example.org", "127.0.0.1:7401"),
        ("10.0.0.3", "127.0.0.1:7401"),
        ("2001:db8::3", "127.0.0.1:7401"),
        ("127.0.0.2", "127.0.0.2:7401"),
        ("::1", "[::1]:7401"),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let options = InitOptions {
            nodes: 1,
            hosts: vec![host.into()],
            ..InitOptions::default()
        };
        let report = init(&dir.path().join("c"), &options).unwrap();
        assert_eq!(report.nodes[0].http, http);
        let config = load(&report.nodes[0].config);
        assert_eq!(config.frontends.addresses.http, http.parse().ok());
    }
}

#[test]
fn each_node_may_have_a_host_of_its_own() {
    let dir = tempfile::tempdir().unwrap();
    let hosts = |hosts: &[&str]| InitOptions {
        hosts: hosts.iter().map(|host| host.to_string()).collect(),
        ..InitOptions::default()
    };
    let report = init(&dir.path().join("c"), &hosts(&["a.lan", "::1", "10.0.0.3"])).unwrap();
    let addresses: Vec<&str> = report.nodes.iter().map(|n| n.quic.as_str()).collect();
    assert_eq!(addresses, ["a.lan:7401", "[::1]:7402", "10.0.0.3:7403"]);

    for (wrong, says) in [
        (&["a", "b"][..], "2 hosts for 3 nodes"),
        (&[], "0 hosts"),
        (&["a", "b:7000", "c"], "invalid host \"b:7000\""),
        (&["a", "", "c"], "invalid host \"\""),
        (&["0.0.0.0"], "wildcard address"),
        (&["a", "::", "c"], "wildcard address"),
        (&["224.0.0.1"], "multicast or broadcast address"),
    ] {
        let error = init(&dir.path().join("d"), &hosts(wrong)).unwrap_err();
        assert!(error.to_string().contains(says), "{error}");
    }
    assert!(!dir.path().join("d").exists());
}

#[test]
#[ignore = "slow"]
fn the_default_number_of_partitions_follows_the_largest_region() {
    let made = |nodes, regions: &[&str], partitions| {
        let dir = tempfile::tempdir().unwrap();
        let regions = regions.iter().map(ToString::to_string).collect();
        let options = InitOptions {
            nodes,
            regions,
            partitions,
            ..InitOptions::default()
        };
        init(dir.path(), &options).map_err(|error| error.to_string())?;
        let layout = std::fs::read_to_string(dir.path().join("layout.json")).unwrap();
        Ok::<_, String>(
            serde_json::from_str::<Layout>(&layout)
                .unwrap()
                .partitions(),
        )
    };
    for (nodes, partitions) in [(1, 256), (24, 256), (25, 512), (96, 1024)] {
        assert_eq!(made(nodes, &[], None), Ok(partitions));
    }
    assert_eq!(made(26, &["eu", "us"], None), Ok(256));
    assert_eq!(made(3, &[], Some(4096)), Ok(4096));
    for wrong in [0, 1000, 8192] {
        assert!(
            made(3, &[], Some(wrong))
                .unwrap_err()
                .contains("a power of two")
        );
    }
}

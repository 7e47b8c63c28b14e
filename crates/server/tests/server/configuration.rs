//! Mistakes in a configuration. The error names the file, the key and the remedy.

use std::collections::BTreeMap;
use std::path::Path;

use quorate_server::{ConfigError, Durability, InitOptions, Network, NodeConfig};

use crate::common::{edit, load, made};

/// Variables or flags, with their values.
type SettingPairs<'a> = &'a [(&'a str, &'a str)];

fn owned(given: SettingPairs<'_>) -> BTreeMap<String, String> {
    let own = |(name, value): &(&str, &str)| ((*name).to_owned(), (*value).to_owned());
    given.iter().map(own).collect()
}

fn load_with(file: &Path, flags: SettingPairs<'_>) -> Result<NodeConfig, ConfigError> {
    NodeConfig::load(file, [], owned(flags))
}

fn complaint(file: &Path, env: SettingPairs<'_>, flags: SettingPairs<'_>) -> String {
    NodeConfig::load(file, owned(env), owned(flags))
        .and_then(|config| config.check().map(|_| ()))
        .expect_err("the mistake must be found")
        .to_string()
}

fn says(complaint: &str, parts: &[&str]) {
    for part in parts {
        assert!(complaint.contains(part), "{part:?} is not in: {complaint}");
    }
}

#[test]
fn a_good_configuration_is_explained() {
    let (_dir, report) = made(3);
    let explained = load(&report.nodes[1].config).check().unwrap().to_string();
    says(
        &explained,
        &[
            "node-2",
            "3 nodes",
            "fsync",
            &report.nodes[1].quic,
            &report.cluster,
        ],
    );
}

#[test]
fn sizes_follow_the_memory_unless_they_are_set() {
    let (_dir, report) = made(3);
    let explained = |flags: &[(&str, &str)]| {
        let config = load_with(&report.nodes[0].config, flags);
        config.unwrap().check().unwrap().to_string()
    };
    // Each node has a process of its own, but all have the same host.
    says(&explained(&[]), &[", nodes 3"]);
    let memory = ("memory_bytes", "512 MiB");
    says(
        &explained(&[memory]),
        &[
            "512 MiB for this node",
            "block cache 32 MiB",
            "bodies 32 MiB",
        ],
    );
    let set = [
        memory,
        ("block_cache_bytes", "1 GiB"),
        ("http_body_bytes_max", "300 MiB"),
        ("http_response_bytes_max", "400 MiB"),
    ];
    says(
        &explained(&set),
        &[
            "block cache 1024 MiB",
            "bodies 300 MiB",
            "responses 400 MiB",
        ],
    );
}

/// A cluster with two nodes on each of its three machines.
#[test]
fn a_file_may_have_all_nodes_of_a_machine() {
    let dir = tempfile::tempdir().unwrap();
    let options = InitOptions {
        nodes: 6,
        nodes_per_machine: 2,
        ..InitOptions::default()
    };
    let report = quorate_server::init(&dir.path().join("c"), &options).unwrap();
    let file = &report.nodes[3].config;
    assert!(file.ends_with("machine-2.toml"));
    let load = |flags: SettingPairs<'_>| NodeConfig::load_all(file, [], owned(flags));
    let nodes = load(&[("durability", "os")]).unwrap();
    let names: Vec<&str> = nodes.iter().map(|node| &*node.name).collect();
    assert_eq!(names, ["node-3", "node-4"]);
    for node in &nodes {
        assert_eq!(node.durability, Durability::Os);
        assert!(node.data_dir.ends_with(format!("c/{}/data", node.name)));
        says(
            &node.check().unwrap().to_string(),
            &["machine-2", &node.name, "listens on 127.0.0.1:7399 (TCP)"],
        );
        assert!(node.frontends.addresses.is_empty());
    }
    assert_eq!(report.nodes[3].http, "127.0.0.1:7399");

    let mistake = |flags: &[(&str, &str)]| load(flags).unwrap_err().to_string();
    says(
        &mistake(&[("name", "node-3")]),
        &["name", "unique per node"],
    );
    says(
        &mistake(&[("machine_http_listen", "none")]),
        &["missing required key 'http_listen'"],
    );
    edit(file, "\"node-3/data\"", "\"node-4/data\"");
    says(&mistake(&[]), &["nodes.node-4.data_dir", "unique per node"]);
    edit(file, "[nodes.node-3]", "[nodes.node-3]\nname = \"a\"");
    says(&mistake(&[]), &["nodes.node-3.name", "remove this key"]);
    edit(file, "name = \"a\"", "colour = 1");
    says(&mistake(&[]), &["unknown key 'colour'"]);
    std::fs::write(file, "nodes = 2").unwrap();
    says(&mistake(&[]), &["[nodes.node-1]"]);
}

#[test]
fn address_overrides_for_several_nodes_set_the_machine_addresses() {
    let dir = tempfile::tempdir().unwrap();
    let options = InitOptions {
        nodes: 2,
        nodes_per_machine: 2,
        ..InitOptions::default()
    };
    let report = quorate_server::init(&dir.path().join("c"), &options).unwrap();
    let file = &report.nodes[0].config;
    let env = owned(&[
        ("QUORATE_HTTP_LISTEN", "[::]:8080"),
        ("QUORATE_REDIS_LISTEN", "[::]:6379"),
        ("QUORATE_HTTP_INSECURE", "true"),
    ]);
    let load = |flags: SettingPairs<'_>| NodeConfig::load_all(file, env.clone(), owned(flags));
    for node in load(&[]).unwrap() {
        assert_eq!(node.machine.http, "[::]:8080".parse().ok());
        assert_eq!(node.machine.admin, "127.0.0.1:9080".parse().ok());
        assert_eq!(node.machine.redis, "[::]:6379".parse().ok());
        assert!(node.frontends.addresses.is_empty());
    }
    let nodes = load(&[("admin_listen", "[::]:9000")]).unwrap();
    assert_eq!(nodes[0].machine.admin, "[::]:9000".parse().ok());

    // Neither of two competing addresses is ignored.
    let error = load(&[("machine_http_listen", "[::]:80")]).unwrap_err();
    says(
        &error.to_string(),
        &["QUORATE_HTTP_LISTEN", "unique per node"],
    );

    edit(
        file,
        "[nodes.node-1]",
        "[nodes.node-1]\nredis_listen = \"[::]:6380\"",
    );
    let nodes = load(&[("redis_listen", "none")]).unwrap();
    assert_eq!(nodes[0].machine.redis, None);
    assert_eq!(nodes[0].frontends.addresses.redis, None);
}

#[test]
fn different_secrets_have_different_ids() {
    let (dir, report) = made(2);
    let shown = |config: &NodeConfig| {
        let explained = config.check().unwrap().to_string();
        let line = explained.lines().find(|line| line.contains("secret "));
        line.expect("a line about the secret").to_owned()
    };
    let first = load(&report.nodes[0].config);
    let mut second = load(&report.nodes[1].config);
    assert_eq!(shown(&first), shown(&second));
    second.secret = dir.path().join("another");
    std::fs::write(&second.secret, "5a".repeat(32)).unwrap();
    assert_ne!(shown(&first), shown(&second));
}

#[test]
fn a_mistyped_key_names_the_nearest() {
    let (_dir, report) = made(1);
    let file = &report.nodes[0].config;
    edit(file, "durability =", "durablity =");
    says(
        &complaint(file, &[], &[]),
        &["node-1.toml", "'durablity'", "did you mean 'durability'?"],
    );
    edit(file, "durablity =", "xyzzy =");
    says(
        &complaint(file, &[], &[]),
        &["'xyzzy'", "valid keys: name, data_dir"],
    );
    edit(file, "xyzzy =", "durability =");
    says(
        &complaint(file, &[("QUORATE_DURABLITY", "os")], &[]),
        &[
            "environment: ",
            "'QUORATE_DURABLITY'",
            "did you mean 'QUORATE_DURABILITY'?",
        ],
    );
    says(
        &complaint(file, &[], &[("http-listen", "127.0.0.1:1")]),
        &["command line: ", "'http_listen'"],
    );
}

#[test]
fn a_bad_value_says_what_to_write() {
    let (_dir, report) = made(1);
    let file = &report.nodes[0].config;
    edit(file, "\"fsync\"\n", "\"fsnyc\"\n");
    says(
        &complaint(file, &[], &[]),
        &["node-1.toml", "durability = \"fsnyc\"", "\"os\""],
    );
    says(
        &complaint(file, &[("QUORATE_DURABILITY", "never")], &[]),
        &["environment: ", "QUORATE_DURABILITY"],
    );
    let os = [("QUORATE_DURABILITY", "os")];
    says(
        &complaint(file, &os, &[("quic_listen", "localhost")]),
        &["command line: ", "quic_listen", "127.0.0.1:7401"],
    );
    for (key, value, parts) in [
        ("value_bytes_max", "8 mb", &["value_bytes_max", "MiB"][..]),
        (
            "value_bytes_max",
            "1 GiB",
            &["value_bytes_max", "between 1 and"],
        ),
        ("memory_bytes", "1,5GiB", &["1.5 GiB"]),
        ("memory_bytes", "1 MiB", &["must be at least"]),
        ("name", "", &["must not be empty"]),
    ] {
        says(&complaint(file, &os, &[(key, value)]), parts);
    }
}

#[test]
fn http_for_other_machines_needs_protection() {
    let (_dir, report) = made(1);
    let file = &report.nodes[0].config;
    let with = |more: SettingPairs<'_>| {
        load_with(file, &[&[("http_listen", "0.0.0.0:17999")], more].concat())
    };
    let advice = [
        "http_listen",
        "http_authentication = \"token\"",
        "http_insecure = true",
    ];
    let certificate = ("http_certificate", "c.pem");
    for missing in [
        &[][..],
        &[("http_authentication", "token")],
        &[
            certificate,
            ("http_key", "c.key"),
            ("http_authentication", "none"),
        ],
    ] {
        says(&with(missing).unwrap_err().to_string(), &advice);
    }
    assert!(with(&[("http_insecure", "true")]).is_ok());
    let protected = [certificate, ("http_key", "c.key")];
    assert!(with(&protected).is_ok());
    let unfinished = with(&[certificate]).unwrap_err().to_string();
    says(&unfinished, &["http_certificate", "http_key"]);
    assert!(with(&[("http_listen", "[::1]:17999")]).is_ok());
}

#[test]
fn the_routes_of_administrators_stay_on_this_machine_by_default() {
    let (_dir, report) = made(1);
    let admin = |given: &[(&str, &str)]| {
        let given = [given, &[("http_insecure", "true")]].concat();
        let config = load_with(&report.nodes[0].config, &given).unwrap();
        config
            .frontends
            .addresses
            .admin
            .map(|address| address.to_string())
    };
    assert_eq!(admin(&[]), None, "http_listen is a loopback address");
    let open = ("http_listen", "0.0.0.0:7401");
    assert_eq!(admin(&[open]).as_deref(), Some("127.0.0.1:8401"));
    let high = ("http_listen", "0.0.0.0:65000");
    assert_eq!(admin(&[high]).as_deref(), Some("127.0.0.1:64000"));
    let own = ("admin_listen", "10.0.0.1:9000");
    assert_eq!(admin(&[open, own]).as_deref(), Some("10.0.0.1:9000"));
    assert_eq!(admin(&[open, ("admin_listen", "0.0.0.0:7401")]), None);
}

#[test]
fn traces_go_to_the_url_of_a_collector() {
    let (_dir, report) = made(1);
    let file = &report.nodes[0].config;
    let load = |url: &str| load_with(file, &[("otlp_endpoint", url)]);
    let endpoint = |url: &str| load(url).map(|config| config.otlp_endpoint);
    let url = "http://127.0.0.1:4318";
    assert_eq!(endpoint("none").unwrap(), None);
    assert_eq!(endpoint(url).unwrap().as_deref(), Some(url));
    assert_eq!(endpoint(&format!("{url}/")).unwrap().as_deref(), Some(url));
    for wrong in ["127.0.0.1:4318", "https://collector:4318", "http://"] {
        let complaint = endpoint(wrong).expect_err(wrong).to_string();
        says(&complaint, &["otlp_endpoint", wrong, "such as http://"]);
    }
    let config = load(url).unwrap();
    says(&config.check().unwrap().to_string(), &[url, "1% of"]);
}

#[test]
fn addresses_may_be_host_names_ipv4_or_ipv6() {
    let (_dir, report) = made(1);
    let file = &report.nodes[0].config;
    let load = |advertise: &str, seeds: &str| {
        let given = [
            ("advertise", advertise),
            ("seeds", seeds),
            ("network", "wan"),
        ];
        load_with(file, &given)
    };
    let config = load("db1.example.org:7401", "[::1]:7402, localhost:7403").unwrap();
    assert_eq!(config.advertise.as_deref(), Some("db1.example.org:7401"));
    assert_eq!(config.seeds, ["[::1]:7402", "localhost:7403"]);
    assert_eq!(config.network, Some(Network::Wan));
    let explained = config.check().unwrap().to_string();
    says(&explained, &["advertised as db1.example.org:7401"]);
    let config = load("none", "none").unwrap();
    assert_eq!((config.advertise, config.seeds), (None, Vec::new()));

    for wrong in [
        "db1",
        "::1:7401x",
        "[::1]",
        "db1:0",
        "db1:99999",
        "db 1:7401",
        "0.0.0.0:7401",
        "[::]:7401",
        "224.0.0.1:7401",
    ] {
        let complaint = load(wrong, "none").expect_err(wrong).to_string();
        says(&complaint, &["advertise", wrong]);
        let complaint = load("none", &format!("a:1,{wrong}")).expect_err(wrong);
        says(&complaint.to_string(), &["seeds", wrong]);
    }
    let far = complaint(file, &[], &[("network", "far")]);
    says(&far, &["network", "\"lan\"", "\"wan\""]);
}

#[test]
fn later_sources_win() {
    let (_dir, report) = made(1);
    let env = [
        ("QUORATE_DURABILITY", "os"),
        ("QUORATE_MAX_SIBLINGS", "7"),
        ("QUORATE_ENDPOINT", "not ours"),
        ("QUORATE_REGION", "not ours"),
        ("QUORATE_SIM_SEED", "not ours"),
        ("QUORATE_SERVICE_HOST", "not ours"),
        ("QUORATE_NODE_1_PORT_7401_TCP", "not ours"),
        ("DURABLITY", "not ours"),
    ];
    let flags = owned(&[("max_siblings", "9")]);
    let config = NodeConfig::load(&report.nodes[0].config, owned(&env), flags).unwrap();
    assert_eq!(
        (config.durability, config.max_siblings),
        (Durability::Os, 9)
    );
    assert_eq!(config.value_bytes_max, 8 << 20);
    assert_eq!(config.data_dir, report.nodes[0].data_dir);
}

#[test]
fn errors_name_missing_files_and_keys() {
    let (dir, report) = made(2);
    let file = &report.nodes[0].config;
    says(
        &complaint(&dir.path().join("none.toml"), &[], &[]),
        &["none.toml", "quorate init"],
    );
    says(
        &complaint(file, &[], &[("layout", "/nowhere/layout.json")]),
        &["/nowhere/layout.json", "`layout`"],
    );
    says(
        &complaint(file, &[], &[("name", "node-9"), ("node", "none")]),
        &["node 'node-9' not found", "node-1, node-2"],
    );
    let own = load(file);
    let certificate = load(&report.nodes[1].config)
        .certificate
        .display()
        .to_string();
    says(
        &complaint(file, &[], &[("certificate", &certificate)]),
        &["private key", "does not match"],
    );
    let key = load(&report.nodes[1].config).key.display().to_string();
    let both = [("certificate", certificate.as_str()), ("key", &key)];
    says(
        &complaint(file, &[], &both),
        &["issued to node 2", "node-1.toml"],
    );
    std::fs::write(&own.secret, "short").unwrap();
    says(
        &complaint(file, &[], &[]),
        &["secret", "64 hexadecimal digits"],
    );
    edit(file, "secret =", "# secret =");
    says(
        &complaint(file, &[], &[]),
        &["node-1.toml", "missing required key 'secret'"],
    );
    std::fs::write(file, "name = \n").unwrap();
    says(&complaint(file, &[], &[]), &["node-1.toml", "line 1"]);
}

#[test]
fn files_of_two_clusters_do_not_mix() {
    let (_one, ours) = made(1);
    let (_two, theirs) = made(1);
    let other = load(&theirs.nodes[0].config);
    let layout = other.layout.display().to_string();
    let words = complaint(&ours.nodes[0].config, &[], &[("layout", &layout)]);
    says(&words, &[&ours.cluster, &theirs.cluster, "certificate"]);
    let ca = other.ca.display().to_string();
    says(
        &complaint(&ours.nodes[0].config, &[], &[("ca", &ca)]),
        &["was not issued by the CA"],
    );
}

#[test]
fn the_error_recognises_a_client_configuration() {
    let (_dir, report) = made(1);
    let complaint = complaint(&report.client, &[], &[]);
    says(
        &complaint,
        &["client.toml", "is a client configuration", "node-1.toml"],
    );
}

#[test]
fn seeds_may_be_a_list() {
    let (_dir, report) = made(1);
    let file = &report.nodes[0].config;
    let seeds = |line: &str| {
        let text = std::fs::read_to_string(file).unwrap();
        std::fs::write(file, format!("{line}\n{text}")).unwrap();
        let loaded = NodeConfig::load(file, [], BTreeMap::new());
        std::fs::write(file, text).unwrap();
        loaded.map(|config| config.seeds)
    };
    let two = ["a.lan:7401", "10.0.0.3:7402"];
    assert_eq!(
        seeds(r#"seeds = ["a.lan:7401", "10.0.0.3:7402"]"#).unwrap(),
        two
    );
    assert_eq!(
        seeds(r#"seeds = "a.lan:7401, 10.0.0.3:7402""#).unwrap(),
        two
    );
    assert!(seeds("seeds = []").unwrap().is_empty());
    let error = seeds("seeds = [7401]").unwrap_err().to_string();
    says(&error, &["seeds", "a list of strings"]);
}

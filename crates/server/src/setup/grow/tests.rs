use quorate_protocol::{BootstrapThrottle, LiveLayouts};
use tempfile::TempDir;

use super::*;
use crate::setup::enroll::{EnrollOptions, enroll};
use crate::setup::init::{InitOptions, init};

/// Creates the files of three machines, as version 0.2.0 did: only nodes have addresses.
fn cluster(nodes_per_machine: u16) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    let options = InitOptions {
        nodes: 3 * nodes_per_machine,
        nodes_per_machine,
        hosts: ["db1", "db2", "db3"].map(String::from).into(),
        partitions: Some(64),
        ..InitOptions::default()
    };
    let report = init(dir.path(), &options).unwrap();
    quorate_tests::add_node_ports(dir.path());
    for node in report.nodes {
        edit(&node.config, |text| {
            text.replace("\nmachine_", "\n#machine_")
        });
    }
    dir
}

fn edit(file: &Path, change: impl Fn(&str) -> String) {
    fs::write(file, change(&fs::read_to_string(file).unwrap())).unwrap();
}

/// Returns the options for machines with 4 GiB.
fn options(nodes_per_machine: usize) -> GrowOptions {
    let names = (1..=3).flat_map(|i| [format!("node-{i}"), format!("machine-{i}")]);
    GrowOptions {
        nodes_per_machine,
        memory_bytes: names.map(|name| (name, 4 << 30)).collect(),
        ..GrowOptions::default()
    }
}

fn load(file: &Path) -> Vec<NodeConfig> {
    NodeConfig::load_all(file, [], BTreeMap::new()).unwrap()
}

/// Returns the contents of all files below `dir`.
fn snapshot(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = BTreeMap::new();
    for entry in dir.read_dir().unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files.extend(snapshot(&path));
        } else {
            files.insert(path.clone(), fs::read(path).unwrap());
        }
    }
    files
}

#[test]
fn a_single_node_file_keeps_its_settings_comments_and_addresses() {
    let dir = cluster(1);
    let file = dir.path().join("node-1.toml");
    edit(&file, |text| {
        let text = text
            .replace("127.0.0.1:7401", "0.0.0.0:8080")
            .replace("name = \"node-1\"", "# Rack 7.\nname = \"node-1\" # Old.")
            .replace("node-1/data", "/ssd/quorate");
        text + "# For the shop.\nredis_listen = \"0.0.0.0:6379\" # Agreed.\n\
                http_insecure = true\nadvertise = \"nat:7401\"\nca_dir = \"ca\"\n\
                admin_listen = \"127.0.0.1:7404\"\nhedge_percent = 3\n# The end.\n"
    });
    let old_text = fs::read_to_string(&file).unwrap();
    let old = load(&file).remove(0);
    let report = grow(dir.path(), &options(2)).unwrap();
    assert_eq!(report.warnings, []);

    let text = fs::read_to_string(&file).unwrap();
    for (_, comment) in old_text.lines().filter_map(|line| line.split_once('#')) {
        assert!(text.contains(comment), "{comment} is not in {text}");
    }
    let [first, new] = &load(&file)[..] else {
        panic!("{text}");
    };
    assert_eq!(first.machine, old.frontends.addresses);
    assert!(first.frontends.addresses.is_empty() && new.frontends.addresses.is_empty());
    assert_eq!(first.data_dir, old.data_dir);
    assert_eq!(first.ca_dir, old.ca_dir);
    assert_eq!(new.data_dir, Path::new("/ssd/quorate-node-4"));
    assert_eq!(new.quic_listen.to_string(), "[::]:7405");
    assert_eq!(new.advertise.as_deref(), Some("nat:7405"));
    assert_eq!((new.hedge_percent, &new.ca_dir), (3, &None));
    let own = new.check().unwrap().own;
    assert_eq!((own.machine_name(), &*own.zone), ("node-1", "node-1"));
    assert_eq!(own.quic, "db1:7405");
    assert_eq!(own.http, "127.0.0.1:8080");
}

#[test]
fn a_machine_file_keeps_the_addresses_of_all_its_nodes() {
    let dir = cluster(2);
    let file = dir.path().join("machine-1.toml");
    edit(&file, |text| {
        let first = "[nodes.node-1]\nhedge_percent = 3";
        let second = "[nodes.node-2]\nredis_listen = \"127.0.0.1:6380\"";
        let text = text.replace("[nodes.node-1]", first);
        let text = text.replace("[nodes.node-2]", second);
        format!("redis_listen = \"127.0.0.1:6379\"\n{text}")
    });
    let old = load(&file);
    for count in [3, 4] {
        grow(dir.path(), &options(count)).unwrap();
        let new = load(&file);
        let node = |name: &str| new.iter().find(|node| node.name == name).unwrap();
        assert_eq!(new.len(), count);
        assert_eq!(new[0].machine, old[0].frontends.addresses);
        assert_eq!(
            node("node-2").frontends.addresses,
            old[1].frontends.addresses
        );
        assert_eq!(node("node-7").hedge_percent, 3);
    }
}

#[test]
fn a_repeated_or_resumed_run_has_the_same_result() {
    let dir = cluster(1);
    let file = dir.path().join("node-3.toml");
    // Interrupt the run before it replaces the last machine's configuration.
    let obstacle = dir.path().join("node-3.json");
    fs::create_dir(&obstacle).unwrap();
    grow(dir.path(), &options(3)).unwrap_err();
    fs::remove_dir(obstacle).unwrap();
    fs::remove_dir_all(dir.path().join("node-9")).unwrap();
    let finished_machine = GrowOptions {
        machines: vec!["node-1".to_owned()],
        ..options(3)
    };
    grow(dir.path(), &finished_machine).unwrap();

    let report = grow(dir.path(), &options(3)).unwrap();
    let nodes = load(&file).into_iter();
    let ids: Vec<u64> = nodes.map(|node| node.check().unwrap().id.0).collect();
    assert_eq!(ids, [3, 8, 9]);
    assert!(!dir.path().join(UNFINISHED_FILE).exists());
    let files = snapshot(dir.path());
    assert_eq!(grow(dir.path(), &options(3)).unwrap(), report);
    assert!(snapshot(dir.path()) == files);

    let on_same_host = EnrollOptions {
        host: Some("db3".to_owned()),
        ..EnrollOptions::default()
    };
    let enrolled = enroll(dir.path(), &on_same_host).unwrap();
    assert_eq!(enrolled.quic, "db3:7410");
}

#[test]
fn an_enrolled_node_whose_files_were_moved_away_is_not_taken_over() {
    let dir = cluster(1);
    let on_machine = EnrollOptions {
        machine: Some("node-1".to_owned()),
        host: Some("db1".to_owned()),
        ..EnrollOptions::default()
    };
    let enrolled = enroll(dir.path(), &on_machine).unwrap();
    fs::remove_file(enrolled.config).unwrap();
    fs::remove_dir_all(dir.path().join("node-4")).unwrap();
    let report = grow(dir.path(), &options(2)).unwrap();
    assert_eq!(report.machines[0].new_nodes[0].name, "node-5");
}

#[test]
fn the_nodes_of_a_renamed_machine_can_share_an_address() {
    let dir = cluster(1);
    let first = Membership::read(dir.path()).unwrap().layout().clone();
    let mut nodes = first.nodes().to_vec();
    nodes[0].machine = Some("db1".to_owned());
    let mut options = options(2);
    options.memory_bytes.insert("db1".to_owned(), 4 << 30);
    options.layouts = Some(NodeLayoutStatus {
        node: "node-1".to_owned(),
        live: LiveLayouts {
            current: first.next(nodes).unwrap(),
            changes: Vec::new(),
            throttle: BootstrapThrottle::default(),
        },
        history: Vec::new(),
        keyspaces: Vec::new(),
    });
    grow(dir.path(), &options).unwrap();

    let configs = load(&dir.path().join("node-1.toml"));
    NodeConfig::check_machine(&configs).unwrap();
    let [old, new] = [0, 1].map(|index| configs[index].check().unwrap());
    assert_ne!(old.own.machine_name(), new.own.machine_name());
}

#[test]
fn the_oldest_node_is_not_the_first_by_name() {
    let dir = cluster(1);
    grow(dir.path(), &options(4)).unwrap();
    let nodes = load(&dir.path().join("node-3.toml"));
    assert_eq!(nodes[0].name, "node-10");
    assert_eq!(NodeConfig::oldest(nodes).unwrap().name, "node-3");
}

#[test]
fn rejected_growth_changes_nothing() {
    let unknown_machine = GrowOptions {
        machines: vec!["db9".to_owned()],
        ..options(2)
    };
    let unknown_memory = GrowOptions {
        memory_bytes: BTreeMap::new(),
        ..options(2)
    };
    let mut small = options(3);
    small.memory_bytes.insert("node-3".to_owned(), 1 << 30);
    let full_cache = "memory_bytes = \"2 GiB\"\nblock_cache_bytes = \"2 GiB\"";
    let cases = [
        (full_cache, options(2), "needs 2432 MiB"),
        ("", unknown_machine, "machine not found: db9"),
        ("", unknown_memory, "pass --memory"),
        ("", options(7), "64 partitions suffice for 19"),
        ("", small, "341 MiB each, but node-3 needs 512 MiB"),
        ("memory_bytes = \"3 GiB\"", options(2), "lower memory_bytes"),
        ("block_cache_bytes = \"2 GiB\"", options(2), "lower block_"),
        ("durabilty = \"os\"", options(2), "durabilty"),
    ];
    for (setting, options, expected) in cases {
        let dir = cluster(1);
        let file = dir.path().join("node-3.toml");
        edit(&file, |text| format!("{text}{setting}\n"));
        let files = snapshot(dir.path());
        let error = grow(dir.path(), &options).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
        assert!(snapshot(dir.path()) == files, "{error}");
    }
}

#[test]
fn growing_one_machine_beyond_the_others_is_reported() {
    let dir = cluster(1);
    let options = GrowOptions {
        machines: vec!["node-2".to_owned()],
        ..options(3)
    };
    let report = grow(dir.path(), &options).unwrap();
    assert_eq!(report.machines.len(), 1);
    assert!(report.warnings[0].message.contains("Losing machine node-2"));
    assert_eq!(load(&dir.path().join("node-1.toml")).len(), 1);
}

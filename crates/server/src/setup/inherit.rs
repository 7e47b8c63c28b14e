//! The client addresses and HTTPS files that a new machine takes from an existing one, its
//! *template*. Only `scripts/bootstrap-cluster` asks for this, because it also copies these files.

use std::net::SocketAddr;
use std::path::Path;

use quorate_report::host_of;
use quorate_ring::NodeSpec;

use super::addresses::{layout_address, port_of};
use super::files::InitError;
use crate::config::read_settings;

/// Returns the settings of the file `config` for a new machine, as lines of TOML, and updates the
/// HTTP address of its nodes.
pub(super) fn inherit(
    config: &Path,
    members: &[NodeSpec],
    machine: &mut [NodeSpec],
) -> Result<String, InitError> {
    let tables = read_settings(config)?;
    let table_of = |node: &NodeSpec| tables.iter().find(|it| it.get("name") == Some(&node.name));
    let (template, settings) = members
        .iter()
        .find_map(|node| Some((node, table_of(node)?)))
        .ok_or_else(|| InitError::Options(format!("{} contains no member", config.display())))?;
    let new = machine[0].clone();
    let prefix = if machine.len() > 1 { "machine_" } else { "" };
    let mut inherited = toml::Table::new();
    for key in ["http_listen", "admin_listen", "redis_listen"] {
        let shared = settings.get(format!("machine_{key}").as_str());
        let text = shared.filter(|text| *text != "none").or(settings.get(key));
        let Some(address) = text.and_then(|text| text.parse::<SocketAddr>().ok()) else {
            continue;
        };
        let is_node_port = tables.len() == 1 && port_of(&template.quic) == Some(address.port());
        let port = if !is_node_port && host_of(&template.quic) != host_of(&new.quic) {
            address.port()
        } else if key == "http_listen" {
            port_of(&new.http).unwrap_or_default()
        } else {
            shift_port(address.port(), template, &new)
        };
        let text = format!("{}:{port}", translate_host(address, template, &new));
        if let ("http_listen", Ok(listen)) = (key, text.parse()) {
            for node in &mut *machine {
                node.http = layout_address(listen);
            }
        }
        inherited.insert(format!("{prefix}{key}"), text.into());
    }
    for key in [
        "http_certificate",
        "http_key",
        "http_insecure",
        "backup_key",
    ] {
        if let Some(text) = settings.get(key) {
            let text = match text.strip_prefix(&format!("{}/", template.name)) {
                Some(file) => format!("{}/{file}", new.name),
                None => text.clone(),
            };
            inherited.insert(key.to_owned(), text.into());
        }
    }
    let name = template.machine_name();
    Ok(format!("# Inherited from {name}.\n{inherited}"))
}

/// Returns the port that is as far from the QUIC port of `new` as `port` is from the template's.
fn shift_port(port: u16, template: &NodeSpec, new: &NodeSpec) -> u16 {
    let quic_port = |node: &NodeSpec| port_of(&node.quic).unwrap_or_default();
    port.wrapping_add(quic_port(new))
        .wrapping_sub(quic_port(template))
}

/// Returns the interface of `new` that corresponds to the template's. If that is unknown, the
/// result is a placeholder, so that the new file is invalid until its user completes it.
fn translate_host(address: SocketAddr, template: &NodeSpec, new: &NodeSpec) -> String {
    let ip = address.ip();
    let template_host = host_of(&template.quic);
    let new_host = host_of(&new.quic);
    let text = if template_host.parse() == Ok(ip) {
        new.quic.clone()
    } else if ip.is_unspecified() || ip.is_loopback() || template_host == new_host {
        address.to_string()
    } else {
        return "HOST".to_owned();
    };
    text.rsplit_once(':').unwrap_or_default().0.to_owned()
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::num::NonZeroU16;

    use crate::setup::enroll::{EnrollOptions, enroll_machine};
    use crate::setup::init::{InitOptions, init};

    /// Enrolls `count` nodes on `host`, like a machine on 10.0.0.1 with `template_count` nodes and
    /// these settings. Returns the new file, and the HTTP address in the layout.
    fn enroll_like(template_count: u16, lines: &str, host: &str, count: u16) -> (String, String) {
        let dir = tempfile::tempdir().unwrap();
        let options = InitOptions {
            nodes: template_count,
            nodes_per_machine: template_count,
            hosts: vec!["10.0.0.1".to_owned()],
            ..InitOptions::default()
        };
        let template = init(dir.path(), &options).unwrap().nodes.remove(0).config;
        let text = fs::read_to_string(&template).unwrap();
        let default = text.lines().find(|line| line.contains("http_listen"));
        fs::write(&template, text.replace(default.unwrap(), lines)).unwrap();
        let options = EnrollOptions {
            host: Some(host.to_owned()),
            template: Some(template),
            ..EnrollOptions::default()
        };
        let new = enroll_machine(dir.path(), &options, NonZeroU16::new(count).unwrap()).unwrap();
        let text = fs::read_to_string(new.config).unwrap();
        assert_eq!(text.matches("http_listen").count(), 1, "{text}");
        (text, new.nodes[0].http.clone())
    }

    fn assert_has(text: &str, key: &str, value: &str) {
        assert!(text.contains(&format!("\n{key} = \"{value}\"\n")), "{text}");
    }

    #[test]
    fn a_machine_keeps_its_ports_unless_it_shares_the_host() {
        let lines = "machine_http_listen = '10.0.0.1:80'\nmachine_redis_listen = '[::]:6379'";
        for (host, count, prefix, http, redis) in [
            ("10.0.0.2", 2, "machine_", "10.0.0.2:80", "[::]:6379"),
            ("10.0.0.2", 1, "", "10.0.0.2:80", "[::]:6379"),
            ("10.0.0.1", 2, "machine_", "10.0.0.1:7399", "[::]:6381"),
        ] {
            let (text, in_layout) = enroll_like(2, lines, host, count);
            assert_has(&text, &format!("{prefix}http_listen"), http);
            assert_has(&text, &format!("{prefix}redis_listen"), redis);
            assert_eq!(in_layout, http);
        }
    }

    #[test]
    fn a_single_node_passes_on_its_files_but_not_its_own_port_or_interfaces() {
        let lines = "http_listen = '0.0.0.0:7401'\nadmin_listen = '192.0.2.1:8401'\n\
                     http_certificate = 'https.pem'\nhttp_key = 'node-1/https.key'\nca_dir = 'ca'";
        let (text, in_layout) = enroll_like(1, lines, "db2", 1);
        assert_has(&text, "http_listen", "0.0.0.0:7402");
        assert_eq!(in_layout, "127.0.0.1:7402");
        assert_has(&text, "admin_listen", "HOST:8401");
        assert_has(&text, "http_certificate", "https.pem");
        assert_has(&text, "http_key", "node-2/https.key");
        assert!(!text.contains("ca_dir"), "{text}");
    }
}

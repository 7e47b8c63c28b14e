//! Converts `/metrics` from OpenMetrics to the Prometheus text format.
//!
//! Nodes produce OpenMetrics, but some scrapers request the Prometheus format. That format has no
//! `info` type, and its `TYPE` and `HELP` lines use a counter's full name, including `_total`.

/// Converts OpenMetrics text to Prometheus text, version 0.0.4.
pub(crate) fn to_prometheus(open_metrics: &str) -> String {
    let mut text = String::with_capacity(open_metrics.len());
    // Hold back each `HELP` line until the following `TYPE` line, because the metric's Prometheus
    // name depends on its type.
    let mut help = None;
    for line in open_metrics.lines() {
        let mut words = line.splitn(4, ' ');
        match (words.next(), words.next(), words.next(), words.next()) {
            (Some("#"), Some("HELP"), Some(_), words) => help = Some(words.unwrap_or_default()),
            (Some("#"), Some("TYPE"), Some(name), Some(kind)) => {
                let (suffix, kind) = match kind {
                    "counter" => ("_total", "counter"),
                    "info" => ("_info", "gauge"),
                    "unknown" => ("", "untyped"),
                    kind => ("", kind),
                };
                if let Some(help) = help.take() {
                    text += &format!("# HELP {name}{suffix} {help}\n");
                }
                text += &format!("# TYPE {name}{suffix} {kind}\n");
            }
            // `UNIT` and `EOF` lines have no meaning in the Prometheus format.
            (Some("#"), ..) => {}
            _ => {
                text += line;
                text.push('\n');
            }
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn types_and_names_are_converted_to_prometheus() {
        let open_metrics = "\
            # HELP build The release.\n\
            # TYPE build info\n\
            build_info{version=\"1\"} 1\n\
            # HELP sent_bytes Bytes that were sent.\n\
            # TYPE sent_bytes counter\n\
            # UNIT sent_bytes bytes\n\
            sent_bytes_total 7\n\
            # HELP up Whether it runs.\n\
            # TYPE up gauge\n\
            up 1\n\
            # EOF\n";
        let prometheus = "\
            # HELP build_info The release.\n\
            # TYPE build_info gauge\n\
            build_info{version=\"1\"} 1\n\
            # HELP sent_bytes_total Bytes that were sent.\n\
            # TYPE sent_bytes_total counter\n\
            sent_bytes_total 7\n\
            # HELP up Whether it runs.\n\
            # TYPE up gauge\n\
            up 1\n";
        assert_eq!(to_prometheus(open_metrics), prometheus);
    }
}

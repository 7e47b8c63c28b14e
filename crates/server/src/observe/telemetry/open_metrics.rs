//! Converts the text of `/metrics` to OTLP. The metrics library has no other way to read all
//! metrics.

use std::time::SystemTime;

use serde_json::{Value, json};

use super::otlp;

/// `AGGREGATION_TEMPORALITY_CUMULATIVE`: all counts are since the start of the node.
const CUMULATIVE: u8 = 2;

/// All samples of one metric.
struct Family<'a> {
    name: &'a str,
    kind: &'a str,
    help: &'a str,
    samples: Vec<Sample<'a>>,
}

/// One line of the text.
struct Sample<'a> {
    name: &'a str,
    /// Without `le`.
    labels: Vec<(&'a str, &'a str)>,
    /// The upper bound of a histogram's bucket, in the label `le`.
    bound: Option<f64>,
    value: f64,
}

/// The period that the metrics cover, in nanoseconds of Unix time.
struct TimeRange {
    began: String,
    now: String,
}

/// Converts OpenMetrics text to the metrics of an OTLP request. The metrics count since `began`.
pub(super) fn to_otlp(text: &str, began: SystemTime, now: SystemTime) -> Vec<Value> {
    let times = TimeRange {
        began: otlp::unix_ns(began),
        now: otlp::unix_ns(now),
    };
    let families = parse(text);
    let families = families.iter().filter(|family| !family.samples.is_empty());
    families.map(|family| convert(family, &times)).collect()
}

fn parse(text: &str) -> Vec<Family<'_>> {
    let mut families: Vec<Family<'_>> = Vec::new();
    let mut help = "";
    for line in text.lines() {
        let mut words = line.splitn(4, ' ');
        match (words.next(), words.next(), words.next(), words.next()) {
            (Some("#"), Some("HELP"), _, words) => help = words.unwrap_or_default(),
            (Some("#"), Some("TYPE"), Some(name), Some(kind)) => families.push(Family {
                name,
                kind,
                help: std::mem::take(&mut help),
                samples: Vec::new(),
            }),
            (Some("#"), ..) => {}
            _ => {
                if let (Some(family), Some(sample)) = (families.last_mut(), parse_sample(line)) {
                    family.samples.push(sample);
                }
            }
        }
    }
    families
}

/// Parses a line such as `requests_total{operation="get",outcome="ok"} 7`.
fn parse_sample(line: &str) -> Option<Sample<'_>> {
    let (series, value) = line.rsplit_once(' ')?;
    let (name, labels) = series.split_once('{').unwrap_or((series, ""));
    let labels = labels.strip_suffix("\"}").unwrap_or_default();
    let labels = labels
        .split("\",")
        .filter_map(|label| label.split_once("=\""));
    let (bounds, labels): (Vec<_>, Vec<_>) = labels.partition(|(name, _)| *name == "le");
    Some(Sample {
        name,
        labels,
        bound: bounds.first().and_then(|(_, bound)| bound.parse().ok()),
        value: value.parse().ok()?,
    })
}

fn convert(family: &Family<'_>, times: &TimeRange) -> Value {
    let samples = &family.samples;
    let numbers = || {
        samples
            .iter()
            .map(|sample| point(sample, times, json!({ "asDouble": sample.value })))
    };
    let (name, kind, data) = match family.kind {
        "counter" => {
            let sum = json!({
                "aggregationTemporality": CUMULATIVE,
                "isMonotonic": true,
                "dataPoints": numbers().collect::<Value>(),
            });
            (samples[0].name, "sum", sum)
        }
        "histogram" => {
            let series = samples.chunk_by(|one, next| one.labels == next.labels);
            let points: Value = series
                .map(|series| histogram_point(series, times))
                .collect();
            let histogram = json!({ "aggregationTemporality": CUMULATIVE, "dataPoints": points });
            (family.name, "histogram", histogram)
        }
        _ => {
            let gauge = json!({ "dataPoints": numbers().collect::<Value>() });
            (samples[0].name, "gauge", gauge)
        }
    };
    json!({ "name": name, "description": family.help, kind: data })
}

/// Adds the labels and times of a sample to its value.
fn point(sample: &Sample<'_>, times: &TimeRange, mut value: Value) -> Value {
    value["attributes"] = otlp::attributes(sample.labels.iter().copied());
    value["startTimeUnixNano"] = times.began.as_str().into();
    value["timeUnixNano"] = times.now.as_str().into();
    value
}

/// Combines the lines of one histogram. A bucket in the text includes all lower ones, and a bucket
/// in OTLP does not.
fn histogram_point(series: &[Sample<'_>], times: &TimeRange) -> Value {
    let value_of = |suffix: &str| {
        let sample = series.iter().find(|sample| sample.name.ends_with(suffix));
        sample.map_or(0.0, |sample| sample.value)
    };
    let buckets = || series.iter().filter(|sample| sample.bound.is_some());
    let mut lower = 0.0;
    let counts = buckets().map(|bucket| {
        let count = bucket.value - std::mem::replace(&mut lower, bucket.value);
        (count as u64).to_string()
    });
    let counts: Vec<String> = counts.collect();
    // OTLP leaves out the last bound, which is infinite.
    let bounds = buckets().filter_map(|bucket| bucket.bound);
    let bounds: Vec<f64> = bounds.filter(|bound| bound.is_finite()).collect();
    let value = json!({
        "count": (value_of("_count") as u64).to_string(),
        "sum": value_of("_sum"),
        "bucketCounts": counts,
        "explicitBounds": bounds,
    });
    point(&series[0], times, value)
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use super::*;

    const TEXT: &str = "\
        # HELP q_node Which node this is.\n\
        # TYPE q_node info\n\
        q_node_info{name=\"node-1\",region=\"eu,west\"} 1\n\
        # HELP q_requests Answered requests.\n\
        # TYPE q_requests counter\n\
        q_requests_total{operation=\"get\",outcome=\"ok\"} 7\n\
        q_requests_total{operation=\"put\",outcome=\"ok\"} 2.5\n\
        # HELP q_peers Other nodes.\n\
        # TYPE q_peers gauge\n\
        q_peers -1\n\
        # HELP q_hints Hints.\n\
        # TYPE q_hints gauge\n\
        # HELP q_seconds Durations.\n\
        # TYPE q_seconds histogram\n\
        q_seconds_sum{operation=\"get\"} 0.75\n\
        q_seconds_count{operation=\"get\"} 6\n\
        q_seconds_bucket{le=\"0.1\",operation=\"get\"} 4\n\
        q_seconds_bucket{le=\"0.5\",operation=\"get\"} 5\n\
        q_seconds_bucket{le=\"+Inf\",operation=\"get\"} 6\n\
        q_seconds_sum{operation=\"put\"} 0.0\n\
        q_seconds_count{operation=\"put\"} 0\n\
        q_seconds_bucket{le=\"0.1\",operation=\"put\"} 0\n\
        q_seconds_bucket{le=\"0.5\",operation=\"put\"} 0\n\
        q_seconds_bucket{le=\"+Inf\",operation=\"put\"} 0\n\
        # EOF\n";

    fn attribute(key: &str, value: &str) -> Value {
        json!({ "key": key, "value": { "stringValue": value } })
    }

    #[test]
    fn every_type_of_metric_is_converted() {
        let at = |seconds| UNIX_EPOCH + Duration::from_secs(seconds);
        let metrics = to_otlp(TEXT, at(1), at(3));
        let names: Vec<&Value> = metrics.iter().map(|metric| &metric["name"]).collect();
        // A metric without samples is left out.
        assert_eq!(
            names,
            ["q_node_info", "q_requests_total", "q_peers", "q_seconds"]
        );

        let labels = &metrics[0]["gauge"]["dataPoints"][0]["attributes"];
        let expected = [attribute("name", "node-1"), attribute("region", "eu,west")];
        assert_eq!(labels, &json!(expected));

        let requests = &metrics[1]["sum"];
        assert_eq!(metrics[1]["description"], "Answered requests.");
        assert_eq!(requests["isMonotonic"], true);
        assert_eq!(requests["aggregationTemporality"], 2);
        let expected = json!({
            "attributes": [attribute("operation", "put"), attribute("outcome", "ok")],
            "startTimeUnixNano": "1000000000",
            "timeUnixNano": "3000000000",
            "asDouble": 2.5,
        });
        assert_eq!(requests["dataPoints"][1], expected);
        assert_eq!(metrics[2]["gauge"]["dataPoints"][0]["asDouble"], -1.0);

        let durations = metrics[3]["histogram"]["dataPoints"].as_array().unwrap();
        assert_eq!(durations.len(), 2);
        let gets = &durations[0];
        assert_eq!(gets["attributes"], json!([attribute("operation", "get")]));
        assert_eq!((&gets["count"], &gets["sum"]), (&json!("6"), &json!(0.75)));
        assert_eq!(gets["bucketCounts"], json!(["4", "1", "1"]));
        assert_eq!(gets["explicitBounds"], json!([0.1, 0.5]));
        assert_eq!(durations[1]["bucketCounts"], json!(["0", "0", "0"]));
    }
}

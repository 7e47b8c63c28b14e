//! The metrics of the news that watchers and subscribers pull.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use quorate_news::RingStats;

use super::table::metrics;

metrics! {
    /// What the rings of the node hold and have done.
    News(stats: &RingStats) {
        news_bytes: Gauge = stats.bytes, "Memory that messages and changed keys use, of news_bytes";
        news_pulls: Gauge = stats.waiting, "Requests of ports that wait for news of this node";
        news_changes: Counter = stats.changes, "Changes of keys that were recorded for watchers";
        news_messages: Counter = stats.messages, "Messages that were published at this node";
        news_gaps: Counter = stats.gaps,
            "Times that a port was told that it has missed messages, and closed its subscribers";
    }
}

metrics! {
    /// What the driver counts itself.
    Refusals {
        news_refused: Counter,
            "Requests for news that were refused because too many buckets have listeners; their \
             watches wait for timers";
    }
}

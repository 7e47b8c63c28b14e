//! The metrics of the notifications that watchers and subscribers poll.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use quorate_notify::BacklogStats;

use super::table::metrics;

metrics! {
    /// Notification backlog metrics.
    Notifications(stats: &BacklogStats) {
        notify_backlog_bytes: Gauge = stats.bytes, "Notification backlog memory usage";
        notify_long_polls: Gauge = stats.waiting, "Open long polls for notifications";
        notify_changes: Counter = stats.changes, "Key changes recorded for watchers";
        notify_messages: Counter = stats.messages, "Messages published on this node";
        notify_gaps: Counter = stats.gaps,
            "Pub/sub message loss events reported to subscribers";
    }
}

metrics! {
    /// The counter of rejected notification requests, which the driver maintains.
    Rejections {
        notify_rejected: Counter,
            "Notification requests rejected by the watched bucket limit; affected watches fall \
             back to polling";
    }
}

//! The metrics of the notifications that watchers and subscribers poll.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use quorate_notify::BacklogStats;

use super::table::metrics;

metrics! {
    /// What the backlogs of the node hold and have done.
    Notifications(stats: &BacklogStats) {
        notify_backlog_bytes: Gauge = stats.bytes, "Memory that the notification backlogs use";
        notify_long_polls: Gauge = stats.waiting, "Open long polls for notifications";
        notify_changes: Counter = stats.changes, "Changes of keys that were recorded for watchers";
        notify_messages: Counter = stats.messages, "Messages that were published at this node";
        notify_gaps: Counter = stats.gaps,
            "Long polls that reported lost pub/sub messages, which closes subscribers";
    }
}

metrics! {
    /// What the driver counts itself.
    Rejections {
        notify_rejected: Counter,
            "Notification requests rejected because too many buckets have listeners; their \
             watches wait for timers";
    }
}

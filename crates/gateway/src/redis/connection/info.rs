//! The reply to `INFO`.
//!
//! The reply contains the fields that `redis-cli --stat`, the Prometheus exporter for Redis, and
//! client libraries read. Fields that Quorate does not measure are omitted, or reported as `nan` if
//! the line format requires them.

use std::fmt::Write as _;
use std::iter::Sum;
use std::process;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::join_all;
use quorate_protocol::{Header, ListRequest, Listing, Request, Response};
use quorate_redis::{DATABASES, REDIS_VERSION};

use crate::redis::stats::{Outcome, RedisStats};
use crate::redis::store::client::read_options;
use crate::shared::access::RestrictedBackend;

/// Section names beyond this number are ignored. Redis has fewer sections.
const NAMES_MAX: usize = 32;

/// The page size of the listing that counts keys (see [`KeyCounts`]). Each `INFO` fetches at most
/// one page per database.
const PAGE_KEYS: u32 = 5_000;
/// The timeout for listing one page. Some clients wait for `INFO` before they send any other
/// command.
const PAGE_TIME_MAX: Duration = Duration::from_secs(1);
/// After listing a page, the frontend pauses for this multiple of the time it took. This caps key
/// counting at 5 % of the time, regardless of the number of clients.
const PAUSE_FACTOR: u32 = 19;
/// A key count whose scan started longer ago than this is neither reported nor resumed.
const COUNT_AGE_MAX: Duration = Duration::from_secs(3_600);

/// Builds the `INFO` reply for the requested sections. Adds up the `stats` of all frontends at the
/// client's address, because monitoring tools reach another one with each connection.
///
/// The totals are visible to every client. `Commandstats` requires the `metrics` role, and
/// each `Keyspace` line requires the `read` role for its bucket.
pub(super) async fn info(
    stats: &[Arc<RedisStats>],
    key_counts: &KeyCounts,
    backend: &RestrictedBackend,
    tcp_port: u16,
    sections: &[Bytes],
) -> String {
    let is_named = |name: &str| {
        sections
            .iter()
            .take(NAMES_MAX)
            .any(|section| section.eq_ignore_ascii_case(name.as_bytes()))
    };
    let is_all = is_named("all") || is_named("everything");
    let is_default = is_all || sections.is_empty() || is_named("default");
    let is_requested = |name| is_default || is_named(name);
    let mut text = String::new();
    let mut add_section = |name: &str, lines: &str| {
        let gap = if text.is_empty() { "" } else { "\r\n" };
        let _ = write!(text, "{gap}# {name}\r\n{}", lines.replace('\n', "\r\n"));
    };
    if is_requested("server") {
        add_section("Server", &format_server_section(stats, tcp_port));
    }
    if is_requested("clients") {
        // Blocking commands such as `BLPOP` are not supported.
        let open = total(stats, |stats| stats.connections().open());
        let lines = format!("connected_clients:{open}\nblocked_clients:0\n");
        add_section("Clients", &lines);
    }
    if is_requested("memory") {
        add_section("Memory", &format_memory_section());
    }
    if is_requested("persistence") {
        let loading = u8::from(backend.ready().is_err());
        let lines =
            format!("loading:{loading}\nrdb_bgsave_in_progress:0\naof_rewrite_in_progress:0\n");
        add_section("Persistence", &lines);
    }
    if is_requested("stats") {
        add_section("Stats", &format_stats_section(stats));
    }
    if is_requested("replication") {
        add_section("Replication", "role:master\nconnected_slaves:0\n");
    }
    if (is_all || is_named("commandstats")) && backend.allows(&Request::Status) {
        add_section("Commandstats", &format_commandstats_section(stats));
    }
    if is_requested("cluster") {
        add_section("Cluster", "cluster_enabled:0\n");
    }
    if is_requested("keyspace") {
        let lines =
            (0..DATABASES).map(|database| build_keyspace_line(key_counts, backend, database));
        let lines: String = join_all(lines).await.into_iter().flatten().collect();
        add_section("Keyspace", &lines);
    }
    text
}

fn total<T: Sum>(stats: &[Arc<RedisStats>], count: impl Fn(&RedisStats) -> T) -> T {
    stats.iter().map(|stats| count(stats)).sum()
}

fn format_server_section(stats: &[Arc<RedisStats>], tcp_port: u16) -> String {
    let pid = process::id();
    let uptime = stats.iter().map(|stats| stats.uptime()).max();
    let seconds = uptime.unwrap_or_default().as_secs();
    format!(
        "redis_version:{REDIS_VERSION}\nredis_mode:standalone\nserver_name:quorate\n\
         quorate_version:{}\nos:{}\narch_bits:{}\nprocess_id:{pid}\n\
         run_id:{pid:036x}{tcp_port:04x}\ntcp_port:{tcp_port}\nuptime_in_seconds:{seconds}\n\
         uptime_in_days:{}\n",
        env!("CARGO_PKG_VERSION"),
        std::env::consts::OS,
        usize::BITS,
        seconds / 86_400,
    )
}

/// Reports the resident memory of the whole process, because the data itself is on disk.
fn format_memory_section() -> String {
    let used = resident_bytes().map(|bytes| {
        let mebibytes = bytes as f64 / f64::from(1 << 20);
        format!("used_memory:{bytes}\nused_memory_human:{mebibytes:.2}M\nused_memory_rss:{bytes}\n")
    });
    used.unwrap_or_default() + "maxmemory:0\nmaxmemory_policy:noeviction\n"
}

fn resident_bytes() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let (_, rest) = status.split_once("VmRSS:")?;
    let kibibytes: u64 = rest.split_whitespace().next()?.parse().ok()?;
    Some(kibibytes << 10)
}

fn format_stats_section(stats: &[Arc<RedisStats>]) -> String {
    let mut processed = 0;
    let mut errors = 0;
    for entry in stats.iter().flat_map(|stats| stats.commands()) {
        processed += entry.count;
        errors += entry.count * u64::from(entry.outcome != Outcome::Ok);
    }
    let fields = [
        (
            "total_connections_received",
            total(stats, |stats| stats.connections().accepted()),
        ),
        ("total_commands_processed", processed),
        (
            "total_net_input_bytes",
            total(stats, RedisStats::received_bytes),
        ),
        (
            "total_net_output_bytes",
            total(stats, RedisStats::sent_bytes),
        ),
        (
            "rejected_connections",
            total(stats, |stats| stats.connections().rejected()),
        ),
        ("evicted_keys", 0),
        ("keyspace_hits", total(stats, RedisStats::hits)),
        ("keyspace_misses", total(stats, RedisStats::misses)),
        ("total_error_replies", errors),
    ];
    let lines = fields.map(|(name, number)| format!("{name}:{number}\n"));
    lines.concat()
}

/// As in Redis, `calls` includes failed commands but not those rejected before they ran. The
/// frontend does not measure command durations.
fn format_commandstats_section(stats: &[Arc<RedisStats>]) -> String {
    let mut lines = String::new();
    let mut commands: Vec<_> = stats.iter().flat_map(|stats| stats.commands()).collect();
    commands.sort_unstable();
    for counts in commands.chunk_by(|a, b| a.name == b.name) {
        let mut done = 0;
        let mut rejected = 0;
        let mut failed = 0;
        for entry in counts {
            *match entry.outcome {
                Outcome::Ok => &mut done,
                Outcome::Unsupported | Outcome::Denied => &mut rejected,
                Outcome::Invalid | Outcome::OverLimit | Outcome::Unavailable => &mut failed,
            } += entry.count;
        }
        let _ = writeln!(
            lines,
            "cmdstat_{}:calls={},usec=nan,usec_per_call=nan,rejected_calls={rejected},\
             failed_calls={failed}",
            counts[0].name,
            done + failed,
        );
    }
    lines
}

/// Returns a database's `Keyspace` line, after counting one more page of keys if one is due.
/// Returns `None` if the database is empty or the client may not list it.
async fn build_keyspace_line(
    counts: &KeyCounts,
    backend: &RestrictedBackend,
    database: u16,
) -> Option<String> {
    let page_after = |after| {
        Request::List(ListRequest {
            bucket: format!("redis-{database}"),
            after,
            limit: PAGE_KEYS,
            options: read_options(),
            ..ListRequest::default()
        })
    };
    if !backend.allows(&page_after(None)) {
        return None;
    }
    let began = Instant::now();
    let is_ready = backend.ready().is_ok();
    let pass = if is_ready {
        counts.lock(database).begin_page(began)
    } else {
        None
    };
    if let Some(pass) = pass {
        let header = Header {
            timeout_ms: PAGE_TIME_MAX.as_millis() as u32,
            ..Header::default()
        };
        let page = match backend.call(header, page_after(pass.after.clone())).await {
            Response::Listed(page) => Some(page),
            _ => None,
        };
        let now = Instant::now();
        counts.lock(database).end_page(pass, page, began, now);
    }
    let keys = match counts.lock(database).keys(Instant::now()) {
        Some(0) => return None,
        Some(keys) => keys.to_string(),
        // The count is unknown. Report `nan`, because omitting the line would make the database
        // look empty.
        None => "nan".to_owned(),
    };
    Some(format!(
        "db{database}:keys={keys},expires=nan,avg_ttl=nan\n"
    ))
}

/// The number of keys in each database.
///
/// No node knows these numbers, because replicas retain expired and deleted keys for a while. The
/// frontend therefore counts by listing, and each `INFO` advances the listing by at most one page.
#[derive(Debug, Default)]
pub(super) struct KeyCounts([Mutex<KeyCount>; DATABASES as usize]);

impl KeyCounts {
    fn lock(&self, database: u16) -> MutexGuard<'_, KeyCount> {
        // Nothing panics under this lock.
        let count = self.0[usize::from(database)].lock();
        count.unwrap_or_else(PoisonError::into_inner)
    }
}

#[derive(Debug, Default)]
struct KeyCount {
    /// The last completed scan of the database.
    complete: Option<KeyCountScan>,
    unfinished: Option<KeyCountScan>,
    /// Key counting is paused until this time.
    paused_until: Option<Instant>,
}

/// A scan that counts all keys of a database.
#[derive(Clone, Debug)]
struct KeyCountScan {
    began: Instant,
    keys: u64,
    /// The pagination cursor for the next page.
    after: Option<String>,
}

impl KeyCountScan {
    fn is_recent(&self, now: Instant) -> bool {
        now.duration_since(self.began) < COUNT_AGE_MAX
    }
}

impl KeyCount {
    /// Returns the scan for which the caller should list a page, or `None` while counting is
    /// paused.
    fn begin_page(&mut self, now: Instant) -> Option<KeyCountScan> {
        if self.paused_until.is_some_and(|until| now < until) {
            return None;
        }
        // Pause counting now, so that other clients do not list concurrently. The pause expires by
        // itself if this client disconnects before it calls `end_page`.
        self.paused_until = Some(now + PAGE_TIME_MAX * PAUSE_FACTOR);
        let unfinished = self.unfinished.clone().filter(|pass| pass.is_recent(now));
        Some(unfinished.unwrap_or(KeyCountScan {
            began: now,
            keys: 0,
            after: None,
        }))
    }

    /// Adds the page that was requested at `began` to the count. `page` is `None` if the request
    /// failed.
    fn end_page(
        &mut self,
        mut pass: KeyCountScan,
        page: Option<Listing>,
        began: Instant,
        now: Instant,
    ) {
        self.paused_until = Some(now + now.duration_since(began) * PAUSE_FACTOR);
        let Some(page) = page else { return };
        pass.keys += page.keys.len() as u64;
        pass.after = page.next;
        if pass.after.is_none() {
            self.complete = Some(pass);
            self.unfinished = None;
            return;
        }
        // Discard the last complete count if the scan in progress has found more keys, which shows
        // that the count is stale.
        self.complete.take_if(|last| last.keys < pass.keys);
        self.unfinished = Some(pass);
    }

    fn keys(&self, now: Instant) -> Option<u64> {
        let complete = self.complete.as_ref().filter(|pass| pass.is_recent(now));
        complete.map(|pass| pass.keys)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// Simulates listing one page, if due, of a database with `keys` keys. A page takes 10 ms.
    fn list_page(count: &mut KeyCount, keys: u64, now: Instant) -> bool {
        let Some(pass) = count.begin_page(now) else {
            return false;
        };
        assert!(count.begin_page(now).is_none(), "two pages at once");
        let from = pass.after.as_ref().map_or(0, |key| key.parse().unwrap());
        let to = keys.min(from + u64::from(PAGE_KEYS));
        let page = Listing {
            keys: (from..to).map(|key| key.to_string()).collect(),
            next: (to < keys).then(|| to.to_string()),
            ..Listing::default()
        };
        count.end_page(pass, Some(page), now, now + 10 * MS);
        true
    }

    #[test]
    fn key_count_is_reported_only_after_a_complete_pass() {
        let mut count = KeyCount::default();
        let start = Instant::now();
        let sizes = [7, 12_000, 12_000, 12_000, 11_000, 11_000, 11_000];
        let reported = (0..).zip(sizes).map(|(second, keys)| {
            let now = start + 1_000 * second * MS;
            assert!(list_page(&mut count, keys, now));
            count.keys(now)
        });
        let old = Some(12_000);
        let new = Some(11_000);
        let expected = [Some(7), None, None, old, old, old, new];
        assert_eq!(reported.collect::<Vec<_>>(), expected);
        assert_eq!(count.keys(start + 2 * COUNT_AGE_MAX), None);
    }

    #[test]
    fn frequent_info_calls_list_few_pages() {
        let mut count = KeyCount::default();
        let start = Instant::now();
        let pages = (0..10_000).filter(|ms| list_page(&mut count, 1 << 30, start + *ms * MS));
        // 50 pages take 500 ms, or 5 % of 10 s.
        assert_eq!(pages.count(), 50);
    }
}

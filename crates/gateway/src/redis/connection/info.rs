//! The reply to `INFO`.
//!
//! It has the fields that `redis-cli --stat`, the Prometheus exporter for Redis, and libraries
//! read. A field that Quorate does not measure is left out. If the format of a line needs it, its
//! value is `nan`.

use std::fmt::Write as _;
use std::process;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::join_all;
use quorate_protocol::{Header, ListRequest, Listing, Request, Response};

use crate::redis::stats::{Outcome, RedisStats};
use crate::shared::access::RestrictedBackend;

/// Clients use what this version of Redis has.
pub(super) const REDIS_VERSION: &str = "7.2.0";

/// The number of databases. Each of them is a bucket.
pub(super) const DATABASES: u16 = 16;

/// Further names of sections are ignored. Redis has fewer sections.
const NAMES_MAX: usize = 32;

/// One `INFO` lists at most so many keys of each database.
const PAGE_KEYS: u32 = 5_000;
/// The time for one page. Some clients wait for `INFO` before they send any other command.
const PAGE_TIME_MAX: Duration = Duration::from_secs(1);
/// After a page, the frontend pauses for so many times the duration of this page. So it counts keys
/// for at most 5 % of the time, however many clients ask.
const PAUSE_FACTOR: u32 = 19;
/// A count that began longer ago is neither shown nor continued.
const COUNT_AGE_MAX: Duration = Duration::from_secs(3_600);

/// The reply to `INFO` with these names of sections.
///
/// Every client gets the totals of the frontend. `Commandstats` needs the role `metrics`, and a
/// line of `Keyspace` needs the role `read` for its bucket.
pub(super) async fn info(
    stats: &RedisStats,
    key_counts: &KeyCounts,
    backend: &RestrictedBackend,
    tcp_port: u16,
    sections: &[Bytes],
) -> String {
    let is_named = |name: &str| {
        let mut names = sections.iter().take(NAMES_MAX);
        names.any(|named| named.eq_ignore_ascii_case(name.as_bytes()))
    };
    let is_all = is_named("all") || is_named("everything");
    let is_default = is_all || sections.is_empty() || is_named("default");
    let is_asked = |name| is_default || is_named(name);
    let mut text = String::new();
    let mut add = |name: &str, lines: &str| {
        let gap = if text.is_empty() { "" } else { "\r\n" };
        let _ = write!(text, "{gap}# {name}\r\n{}", lines.replace('\n', "\r\n"));
    };
    if is_asked("server") {
        add("Server", &server(stats, tcp_port));
    }
    if is_asked("clients") {
        // No command blocks, as `BLPOP` does in Redis.
        let open = stats.connections().open();
        let lines = format!("connected_clients:{open}\nblocked_clients:0\n");
        add("Clients", &lines);
    }
    if is_asked("memory") {
        add("Memory", &memory());
    }
    if is_asked("persistence") {
        let loading = u8::from(backend.ready().is_err());
        let lines =
            format!("loading:{loading}\nrdb_bgsave_in_progress:0\naof_rewrite_in_progress:0\n");
        add("Persistence", &lines);
    }
    if is_asked("stats") {
        add("Stats", &totals(stats));
    }
    if is_asked("replication") {
        add("Replication", "role:master\nconnected_slaves:0\n");
    }
    if (is_all || is_named("commandstats")) && backend.allows(&Request::Status) {
        add("Commandstats", &commands(stats));
    }
    if is_asked("cluster") {
        add("Cluster", "cluster_enabled:0\n");
    }
    if is_asked("keyspace") {
        let lines = (0..DATABASES).map(|database| keyspace(key_counts, backend, database));
        let lines: String = join_all(lines).await.into_iter().flatten().collect();
        add("Keyspace", &lines);
    }
    text
}

fn server(stats: &RedisStats, tcp_port: u16) -> String {
    let (pid, seconds) = (process::id(), stats.uptime().as_secs());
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

/// The data is on disk, so the memory is that of the whole process.
fn memory() -> String {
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

fn totals(stats: &RedisStats) -> String {
    let (mut all, mut errors) = (0, 0);
    for counted in stats.commands() {
        all += counted.count;
        errors += counted.count * u64::from(counted.outcome != Outcome::Ok);
    }
    let fields = [
        ("total_connections_received", stats.connections().accepted()),
        ("total_commands_processed", all),
        ("total_net_input_bytes", stats.received_bytes()),
        ("total_net_output_bytes", stats.sent_bytes()),
        ("rejected_connections", stats.connections().rejected()),
        ("evicted_keys", 0),
        ("keyspace_hits", stats.hits()),
        ("keyspace_misses", stats.misses()),
        ("total_error_replies", errors),
    ];
    let lines = fields.map(|(name, number)| format!("{name}:{number}\n"));
    lines.concat()
}

/// As in Redis, `calls` includes the failed commands, and not the commands that were rejected
/// before they ran. The frontend does not measure the duration of commands.
fn commands(stats: &RedisStats) -> String {
    let mut lines = String::new();
    for counts in stats.commands().chunk_by(|a, b| a.name == b.name) {
        let (mut done, mut rejected, mut failed) = (0, 0, 0);
        for counted in counts {
            *match counted.outcome {
                Outcome::Ok => &mut done,
                Outcome::Unsupported | Outcome::Denied => &mut rejected,
                Outcome::Invalid | Outcome::OverLimit | Outcome::Unavailable => &mut failed,
            } += counted.count;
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

/// Counts one more page of a database, if that is due. Returns its line, unless the database is
/// empty or the client may not list it.
async fn keyspace(
    counts: &KeyCounts,
    backend: &RestrictedBackend,
    database: u16,
) -> Option<String> {
    let page_after = |after| {
        Request::List(ListRequest {
            bucket: format!("redis-{database}"),
            after,
            limit: PAGE_KEYS,
            ..ListRequest::default()
        })
    };
    if !backend.allows(&page_after(None)) {
        return None;
    }
    let began = Instant::now();
    let pass = backend.ready().ok();
    if let Some(pass) = pass.and_then(|()| counts.of(database).begin_page(began)) {
        let header = Header {
            timeout_ms: PAGE_TIME_MAX.as_millis() as u32,
            ..Header::default()
        };
        let page = match backend.call(header, page_after(pass.after.clone())).await {
            Response::Listed(page) => Some(page),
            _ => None,
        };
        let now = Instant::now();
        counts.of(database).end_page(pass, page, began, now);
    }
    let keys = match counts.of(database).keys(Instant::now()) {
        Some(0) => return None,
        Some(keys) => keys.to_string(),
        // Without a line, the database would look empty.
        None => "nan".to_owned(),
    };
    Some(format!(
        "db{database}:keys={keys},expires=nan,avg_ttl=nan\n"
    ))
}

/// The number of keys in each database.
///
/// No node knows this number, because replicas keep expired and deleted keys for a while. So the
/// frontend lists the keys. Each `INFO` continues the listing by at most one page.
#[derive(Debug, Default)]
pub(super) struct KeyCounts([Mutex<KeyCount>; DATABASES as usize]);

impl KeyCounts {
    fn of(&self, database: u16) -> MutexGuard<'_, KeyCount> {
        // Nothing panics under this lock.
        let count = self.0[usize::from(database)].lock();
        count.unwrap_or_else(PoisonError::into_inner)
    }
}

#[derive(Debug, Default)]
struct KeyCount {
    /// The last pass that has reached the end.
    complete: Option<KeyCountScan>,
    unfinished: Option<KeyCountScan>,
    /// No page is listed before this time.
    paused_until: Option<Instant>,
}

/// A pass over all keys of a database.
#[derive(Clone, Debug)]
struct KeyCountScan {
    began: Instant,
    keys: u64,
    /// Where the next page begins.
    after: Option<String>,
}

impl KeyCountScan {
    fn is_recent(&self, now: Instant) -> bool {
        now.duration_since(self.began) < COUNT_AGE_MAX
    }
}

impl KeyCount {
    /// Returns the pass that the caller continues, or `None` during a pause.
    fn begin_page(&mut self, now: Instant) -> Option<KeyCountScan> {
        if self.paused_until.is_some_and(|until| now < until) {
            return None;
        }
        // This keeps other clients out. It also ends if this client leaves before its page.
        self.paused_until = Some(now + PAGE_TIME_MAX * PAUSE_FACTOR);
        let unfinished = self.unfinished.clone().filter(|pass| pass.is_recent(now));
        Some(unfinished.unwrap_or(KeyCountScan {
            began: now,
            keys: 0,
            after: None,
        }))
    }

    /// Takes the page that was requested at `began`, or `None` if the request has failed.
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
            (self.complete, self.unfinished) = (Some(pass), None);
            return;
        }
        // The last count is wrong if a part of the database has more keys now.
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

    /// Lists a page of a database with so many keys, if one is due. That takes 10 ms.
    fn send_request(count: &mut KeyCount, keys: u64, now: Instant) -> bool {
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
    fn a_number_of_keys_is_shown_only_after_a_whole_pass() {
        let (mut count, start) = (KeyCount::default(), Instant::now());
        let sizes = [7, 12_000, 12_000, 12_000, 11_000, 11_000, 11_000];
        let shown = (0..).zip(sizes).map(|(second, keys)| {
            let now = start + 1_000 * second * MS;
            assert!(send_request(&mut count, keys, now));
            count.keys(now)
        });
        let (old, new) = (Some(12_000), Some(11_000));
        let expected = [Some(7), None, None, old, old, old, new];
        assert_eq!(shown.collect::<Vec<_>>(), expected);
        assert_eq!(count.keys(start + 2 * COUNT_AGE_MAX), None);
    }

    #[test]
    fn many_clients_cause_few_pages() {
        let (mut count, start) = (KeyCount::default(), Instant::now());
        let pages = (0..10_000).filter(|ms| send_request(&mut count, 1 << 30, start + *ms * MS));
        // That is 500 ms of 10 s.
        assert_eq!(pages.count(), 50);
    }
}

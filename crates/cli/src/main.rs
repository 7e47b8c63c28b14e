//! The `quorate` command-line program.
//!
//! Each command is a file under `commands`. Results go to standard output, in the format that `-o`
//! selects. All other messages go to standard error. [`Failure`] defines the exit codes.

// Cargo.toml says why these are dependencies.
use {axum as _, crossbeam_utils as _, indexmap as _, num_bigint as _, once_cell as _};

mod applicability;
mod cluster;
mod commands;
mod content_type;
mod explain;
mod failure;
mod feed;
mod hints;
mod input;
mod lines;
mod logging;
mod ndjson;
mod options;
mod output;
mod problems;
mod progress;
mod request;
mod runtime;
mod suggestions;
mod timestamp;
mod tree;

use std::process::ExitCode;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use quorate_server::{LogFormat, LogQueue};

use crate::failure::Failure;
use crate::output::Format;

/// mimalloc suits the allocation pattern: a request allocates dozens of small buffers on one thread
/// and frees them within a millisecond. On Linux, it also replaces `malloc` for RocksDB. With
/// glibc's `malloc`, fragmentation made the block cache use 1.5 times its configured size.
///
/// mimalloc's 4 MiB pages must stay disabled, as they are by default. They hold blocks of 84 to
/// 512 KiB, and stay resident while one block is in use, so memory would keep growing.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Disables transparent huge pages for this process. Linux would otherwise merge pages that the
/// allocator has released into huge pages, making them resident again. The price is a few percent
/// more CPU time per request.
fn disable_huge_pages() {
    // Ignore errors. If a sandbox denies the call, the process merely uses more memory.
    #[cfg(target_os = "linux")]
    let _ = nix::sys::prctl::set_thp_disable(true);
}

/// Makes the allocator release free memory after a second. By default it waits four seconds, and
/// keeps all ranges that are smaller than a huge page.
fn release_memory_promptly() {
    mimalloc::option_set_enabled(mimalloc::sys::mi_option_allow_thp, false);
    mimalloc::option_set(mimalloc::sys::mi_option_arena_purge_mult, 1);
}

/// A leaderless key-value store: run nodes, manage clusters, read and write data.
#[derive(Parser)]
#[command(
    name = "quorate",
    version,
    propagate_version = true,
    subcommand_required = true,
    arg_required_else_help = true,
    after_help = "Exit codes: 0 success, 1 rejected or failed, 2 usage error, 3 not found, 4 \
        condition failed, 5 lock lease lost, 6 key has siblings. Duration format: 250ms, 2s, 1h30m."
)]
struct Cli {
    /// Output format
    #[arg(
        short = 'o',
        long = "output",
        value_enum,
        default_value_t,
        global = true
    )]
    output: Format,

    /// Log filter: a level, or directives such as `info,quorate_node=debug`
    #[arg(long, value_name = "FILTER", env = "QUORATE_LOG", global = true)]
    log: Option<String>,

    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    Dev(commands::dev::DevArgs),
    Init(commands::init::InitArgs),
    Enroll(commands::enroll::EnrollArgs),
    Grow(commands::grow::GrowArgs),
    Prepare(commands::prepare::PrepareArgs),
    CreateCluster(commands::start_marker::CreateClusterArgs),
    ForceStart(commands::start_marker::ForceStartArgs),
    Access(commands::access::AccessArgs),
    Certificates(commands::certificates::CertificatesArgs),
    Server(commands::server::ServerArgs),
    Gateway(commands::gateway::GatewayArgs),
    Ready(commands::ready::ReadyArgs),
    Status(commands::status::StatusArgs),
    Top(commands::top::TopArgs),
    Cluster(commands::cluster::ClusterAdminArgs),
    Repair(commands::repair::RepairArgs),
    Erase(commands::erase::EraseArgs),
    Backup(commands::backup::BackupArgs),
    Get(commands::get::GetArgs),
    Put(commands::put::PutArgs),
    Delete(commands::delete::DeleteArgs),
    DeletePrefix(commands::delete_prefix::DeletePrefixArgs),
    Ttl(commands::ttl::TtlArgs),
    Expire(commands::expire::ExpireArgs),
    Persist(commands::expire::PersistArgs),
    Counter(commands::crdt::CounterArgs),
    Set(commands::crdt::SetArgs),
    Map(commands::crdt::MapArgs),
    Bucket(commands::bucket::BucketArgs),
    Keyspace(commands::keyspace::KeyspaceArgs),
    List(commands::list::ListArgs),
    Count(commands::count::CountArgs),
    Watch(commands::watch::WatchArgs),
    Lock(commands::lock::LockArgs),
    Import(commands::import::ImportArgs),
    Export(commands::export::ExportArgs),
    Verify(commands::verify::VerifyArgs),
    Bench(commands::bench::BenchArgs),
    Completions(commands::completions::CompletionsArgs),
    Man(commands::man::ManArgs),
    #[command(hide = true)]
    Bootstrap(commands::bootstrap::BootstrapArgs),
}

impl Command {
    /// Returns the default log level. Servers and gateways also log routine events, because the log
    /// is their operational history. Other commands print their own messages, so they log only
    /// warnings.
    fn default_log(&self) -> &'static str {
        match self {
            Command::Server(_) | Command::Gateway(_) => "info",
            _ => "warn",
        }
    }

    /// Returns the log format, or `None` for a command that initializes logging itself after
    /// reading the format from its configuration.
    fn log_format(&self) -> Option<LogFormat> {
        match self {
            Command::Server(_) => None,
            Command::Dev(dev) => Some(dev.log_format),
            Command::Gateway(gateway) => Some(gateway.log_format),
            _ => Some(LogFormat::Text),
        }
    }

    fn run(self, format: Format, log: &str) -> Result<(), Failure> {
        match self {
            Command::Dev(dev) => dev.run(format),
            Command::Init(init) => init.run(format),
            Command::Enroll(enroll) => enroll.run(format),
            Command::Grow(grow) => grow.run(format),
            Command::Prepare(prepare) => prepare.run(format),
            Command::CreateCluster(create) => create.run(format),
            Command::ForceStart(start) => start.run(format),
            Command::Access(access) => access.run(format),
            Command::Certificates(certificates) => certificates.run(format),
            Command::Server(server) => server.run(format, log),
            Command::Gateway(gateway) => gateway.run(),
            Command::Ready(ready) => ready.run(format),
            Command::Status(status) => status.run(format),
            Command::Top(top) => top.run(format),
            Command::Cluster(cluster) => cluster.run(format),
            Command::Repair(repair) => repair.run(format),
            Command::Erase(erase) => erase.run(format),
            Command::Backup(backup) => backup.run(format),
            Command::Get(get) => get.run(format),
            Command::Put(put) => put.run(format),
            Command::Delete(delete) => delete.run(format),
            Command::DeletePrefix(delete) => delete.run(format),
            Command::Ttl(ttl) => ttl.run(format),
            Command::Expire(expire) => expire.run(format),
            Command::Persist(persist) => persist.run(format),
            Command::Counter(counter) => counter.run(format),
            Command::Set(set) => set.run(format),
            Command::Map(map) => map.run(format),
            Command::Bucket(bucket) => bucket.run(format),
            Command::Keyspace(keyspace) => keyspace.run(format),
            Command::List(list) => list.run(format),
            Command::Count(count) => count.run(format),
            Command::Watch(watch) => watch.run(format),
            Command::Lock(lock) => lock.run(),
            Command::Import(import) => import.run(format),
            Command::Export(export) => export.run(format),
            Command::Verify(verify) => verify.run(format),
            Command::Bench(bench) => bench.run(format),
            Command::Completions(completions) => completions.run(Cli::command()),
            Command::Man(man) => man.run(format, Cli::command()),
            Command::Bootstrap(bootstrap) => bootstrap.run(format),
        }
    }
}

fn run() -> Result<(), Failure> {
    let matches = Cli::command().try_get_matches().unwrap_or_else(|error| {
        let arguments: Vec<_> = std::env::args_os().skip(1).collect();
        let error = suggestions::reject_accidental_help(error, &arguments);
        suggestions::add_suggestions(error, &Cli::command(), &arguments).exit()
    });
    applicability::check(&matches)?;
    let cli = Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    let filter = cli.log.as_deref().unwrap_or(cli.command.default_log());
    if let Some(format) = cli.command.log_format() {
        logging::start(filter, format)?;
    }
    let is_service = matches!(cli.command, Command::Server(_) | Command::Gateway(_));
    // Use the lossy log queue only for long-running services. Other commands write to standard
    // error synchronously, so that no lines are dropped while a pager blocks.
    if is_service || matches!(cli.command, Command::Dev(_)) {
        LogQueue::install();
    }
    if is_service {
        disable_huge_pages();
        release_memory_promptly();
    }
    let result = cli.command.run(cli.output, filter);
    quorate_access::audit::flush();
    match result {
        // A service's final error ends up in its log, so it must be redacted too.
        Err(Failure::Failed(error)) if is_service => Err(Failure::Failed(logging::redact(&error))),
        result => result,
    }
}

fn main() -> ExitCode {
    quorate_script::run_if_child();
    let result = commands::lock::supervisor::run_if_supervisor().unwrap_or_else(run);
    if let Some(queue) = LogQueue::get() {
        queue.flush();
    }
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            failure.report();
            failure.code()
        }
    }
}

//! The Linux sandbox of a child process: a seccomp allowlist and resource limits.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::os::fd::RawFd;
use std::time::Duration;
use std::{env, fs, process};

use nix::time::ClockId;
use nix::unistd::Pid;
use rustix::process::{DumpableBehavior, Resource, Rlimit, Signal};
use seccompiler::{
    BackendError, BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition,
    SeccompFilter, SeccompRule, TargetArch,
};

/// A child's nice value, relative to its parent. When competing with a busy child, the node gets
/// three quarters of a CPU. With a much higher value, a busy node would starve short scripts until
/// their deadline.
const NICENESS: i32 = 5;
/// A child's stack size limit, in bytes. Lua's pattern matching recurses without bound.
const STACK_BYTES_MAX: u64 = 8 << 20;

/// Checks that the sandbox supports this CPU architecture.
pub(crate) fn check_supported() -> Result<(), String> {
    architecture().map(drop)
}

fn architecture() -> Result<TargetArch, String> {
    TargetArch::try_from(env::consts::ARCH).map_err(prefix_error_with("seccomp"))
}

fn prefix_error_with<E: Display>(step: &str) -> impl FnOnce(E) -> String {
    move |error| format!("{step}: {error}")
}

/// Sets the resource limits, which persist across `exec`.
pub(crate) fn set_resource_limits(address_bytes_max: u64) -> Result<(), String> {
    for (resource, max) in [
        (Resource::As, address_bytes_max),
        (Resource::Stack, STACK_BYTES_MAX),
        (Resource::Core, 0),
    ] {
        let hard_limit = rustix::process::getrlimit(resource).maximum;
        let max = Some(max.min(hard_limit.unwrap_or(u64::MAX)));
        let limit = Rlimit {
            current: max,
            maximum: max,
        };
        rustix::process::setrlimit(resource, limit).map_err(prefix_error_with("setrlimit"))?;
    }
    // Ignore errors: the nice value and the OOM score only prioritize the node over its children,
    // so scripts can still run if the system forbids changing them.
    let _ = rustix::process::nice(NICENESS);
    let _ = fs::write("/proc/self/oom_score_adj", "1000");
    Ok(())
}

/// Sandboxes this process, which must be single-threaded. Afterwards it can only compute, read
/// standard input and write standard output. It is killed when the thread that spawned it exits.
///
/// # Errors
/// The step that failed, and the OS error.
pub fn confine() -> Result<(), String> {
    rustix::process::set_parent_process_death_signal(Some(Signal::KILL))
        .map_err(prefix_error_with("prctl"))?;
    // Disable core dumps here too, because a core dump handler ignores `RLIMIT_CORE` and would
    // receive client data.
    rustix::process::set_dumpable_behavior(DumpableBehavior::NotDumpable)
        .map_err(prefix_error_with("prctl"))?;
    // Set the process name. Otherwise, `top` would show "exe".
    let _ = nix::sys::prctl::set_name(c"quorate-script");
    close_inherited_files()?;
    let filter = build_seccomp_filter(architecture()?).map_err(prefix_error_with("seccomp"))?;
    seccompiler::apply_filter_all_threads(&filter).map_err(prefix_error_with("seccomp"))
}

/// Closes all but the standard streams. The node may have inherited file descriptors without
/// `O_CLOEXEC` from its own parent.
fn close_inherited_files() -> Result<(), String> {
    let entries = fs::read_dir("/proc/self/fd").map_err(prefix_error_with("/proc/self/fd"))?;
    let files: Vec<RawFd> = entries
        .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok())
        .collect();
    for file in files.into_iter().filter(|file| *file > 2) {
        // Ignore errors, because one of these descriptors belonged to the directory listing and is
        // already closed.
        let _ = nix::unistd::close(file);
    }
    Ok(())
}

/// Builds the system call allowlist. Other calls fail with `EPERM` rather than killing the child,
/// because allocators probe optional calls that vary between versions.
fn build_seccomp_filter(architecture: TargetArch) -> Result<BpfProgram, BackendError> {
    let argument = |index, operation, value: i32| {
        let value = value.cast_unsigned().into();
        SeccompCondition::new(index, SeccompCmpArgLen::Dword, operation, value)
    };
    let equals = |index, value| argument(index, SeccompCmpOp::Eq, value);
    let masked = |index, mask: i32, value| {
        let mask = mask.cast_unsigned().into();
        argument(index, SeccompCmpOp::MaskedEq(mask), value)
    };
    let allow_if = |conditions| SeccompRule::new(conditions).map(|rule| vec![rule]);
    let not_executable = || masked(2, libc::PROT_EXEC, 0);
    let private = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS;
    let private = masked(3, !(libc::MAP_NORESERVE | libc::MAP_FIXED), private)?;
    let advice = [libc::MADV_DONTNEED, libc::MADV_FREE]
        .map(|advice| SeccompRule::new(vec![equals(2, advice)?]));
    let own_pid = process::id().cast_signed();

    let mut rules = BTreeMap::from([
        (
            libc::SYS_read,
            allow_if(vec![equals(0, libc::STDIN_FILENO)?])?,
        ),
        (
            libc::SYS_write,
            allow_if(vec![equals(0, libc::STDOUT_FILENO)?])?,
        ),
        (libc::SYS_mmap, allow_if(vec![not_executable()?, private])?),
        (libc::SYS_mprotect, allow_if(vec![not_executable()?])?),
        (
            libc::SYS_madvise,
            advice.into_iter().collect::<Result<_, _>>()?,
        ),
        // Allow signals only to this process, which `abort` needs.
        (libc::SYS_tgkill, allow_if(vec![equals(0, own_pid)?])?),
    ]);
    let always = [
        // System calls that memory allocators need.
        libc::SYS_brk,
        libc::SYS_munmap,
        libc::SYS_mremap,
        libc::SYS_clock_gettime,
        libc::SYS_getrandom,
        // System calls for exiting, including after a fault.
        libc::SYS_exit_group,
        libc::SYS_getpid,
        libc::SYS_gettid,
        libc::SYS_rt_sigaction,
        libc::SYS_rt_sigprocmask,
        libc::SYS_rt_sigreturn,
        libc::SYS_sigaltstack,
    ];
    rules.extend(always.map(|call| (call, Vec::new())));
    let reject = SeccompAction::Errno(libc::EPERM.cast_unsigned());
    SeccompFilter::new(rules, reject, SeccompAction::Allow, architecture)?.try_into()
}

/// The CPU time that a process has used.
pub(crate) fn cpu_time(process_id: u32) -> Option<Duration> {
    let clock = ClockId::pid_cpu_clock_id(Pid::from_raw(process_id.cast_signed())).ok()?;
    clock.now().ok().map(Duration::from)
}

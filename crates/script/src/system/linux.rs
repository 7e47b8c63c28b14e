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

/// How much nicer than its parent a child is. Beside a busy child, the node gets three quarters of
/// a processor. With much more, a busy node would keep short scripts waiting until their deadline.
const NICENESS: i32 = 5;
/// The size of a child's stack, in bytes. Lua's patterns recurse without a limit.
const STACK_BYTES_MAX: u64 = 8 << 20;

/// Fails if no child can be confined on this kind of processor.
pub(crate) fn check() -> Result<(), String> {
    architecture().map(drop)
}

fn architecture() -> Result<TargetArch, String> {
    TargetArch::try_from(env::consts::ARCH).map_err(because("seccomp"))
}

fn because<E: Display>(what: &str) -> impl FnOnce(E) -> String {
    move |error| format!("{what}: {error}")
}

/// Sets the limits that last across `exec`.
pub(crate) fn limit(address_bytes_max: u64) -> Result<(), String> {
    for (resource, most) in [
        (Resource::As, address_bytes_max),
        (Resource::Stack, STACK_BYTES_MAX),
        (Resource::Core, 0),
    ] {
        let before = rustix::process::getrlimit(resource).maximum;
        let most = Some(most.min(before.unwrap_or(u64::MAX)));
        let limit = Rlimit {
            current: most,
            maximum: most,
        };
        rustix::process::setrlimit(resource, limit).map_err(because("setrlimit"))?;
    }
    // These two only favour the node, so a system that forbids them can still run scripts.
    let _ = rustix::process::nice(NICENESS);
    let _ = fs::write("/proc/self/oom_score_adj", "1000");
    Ok(())
}

/// From now on, this process can only compute, read its standard input and write its standard
/// output. It is killed when the thread that has started it ends. It must have one thread.
///
/// # Errors
/// The step that has failed, and the system's reason.
pub fn confine() -> Result<(), String> {
    rustix::process::set_parent_process_death_signal(Some(Signal::KILL))
        .map_err(because("prctl"))?;
    // A handler of core dumps ignores the limit, and would get the data of clients.
    rustix::process::set_dumpable_behavior(DumpableBehavior::NotDumpable)
        .map_err(because("prctl"))?;
    // Otherwise `top` would show "exe".
    let _ = nix::sys::prctl::set_name(c"quorate-script");
    close_inherited_files()?;
    let filter = filter(architecture()?).map_err(because("seccomp"))?;
    seccompiler::apply_filter_all_threads(&filter).map_err(because("seccomp"))
}

/// The node may have inherited files without `O_CLOEXEC` from the program that has started it.
fn close_inherited_files() -> Result<(), String> {
    let entries = fs::read_dir("/proc/self/fd").map_err(because("/proc/self/fd"))?;
    let files = entries.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
    let files: Vec<RawFd> = files.collect();
    for file in files.into_iter().filter(|file| *file > 2) {
        // One of them was the directory itself, which is closed already.
        let _ = nix::unistd::close(file);
    }
    Ok(())
}

/// The system calls of a child. All others fail with `EPERM`. They do not kill the child, because
/// allocators try optional ones, which differ between their versions.
fn filter(architecture: TargetArch) -> Result<BpfProgram, BackendError> {
    let argument = |index, operation, value: i32| {
        let value = value.cast_unsigned().into();
        SeccompCondition::new(index, SeccompCmpArgLen::Dword, operation, value)
    };
    let is = |index, value| argument(index, SeccompCmpOp::Eq, value);
    let masked = |index, mask: i32, value| {
        let mask = mask.cast_unsigned().into();
        argument(index, SeccompCmpOp::MaskedEq(mask), value)
    };
    let only = |conditions| SeccompRule::new(conditions).map(|rule| vec![rule]);
    let not_executable = || masked(2, libc::PROT_EXEC, 0);
    let private = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS;
    let private = masked(3, !(libc::MAP_NORESERVE | libc::MAP_FIXED), private)?;
    let advice = [libc::MADV_DONTNEED, libc::MADV_FREE];
    let advice = advice.map(|advice| SeccompRule::new(vec![is(2, advice)?]));
    let itself = process::id().cast_signed();

    let mut rules = BTreeMap::from([
        (libc::SYS_read, only(vec![is(0, libc::STDIN_FILENO)?])?),
        (libc::SYS_write, only(vec![is(0, libc::STDOUT_FILENO)?])?),
        (libc::SYS_mmap, only(vec![not_executable()?, private])?),
        (libc::SYS_mprotect, only(vec![not_executable()?])?),
        (
            libc::SYS_madvise,
            advice.into_iter().collect::<Result<_, _>>()?,
        ),
        // For `abort`.
        (libc::SYS_tgkill, only(vec![is(0, itself)?])?),
    ]);
    let always = [
        // For allocators.
        libc::SYS_brk,
        libc::SYS_munmap,
        libc::SYS_mremap,
        libc::SYS_clock_gettime,
        libc::SYS_getrandom,
        // To end, also after a fault.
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

//! Decides how much memory and processor time scratch Kongs may take. They are the temporary Kongs
//! that test a change, and share the machine with the serving Kong.
//!
//! Kubernetes kills a whole container that exceeds its memory. So each process of a scratch Kong
//! gets a limit, at which its own allocations fail.

use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::process::Command;

use super::{cpu, memory};
use crate::phrases;

pub(super) const MIB: u64 = 1 << 20;
/// With less memory, the limits of overlapping tests would be too low for a good release.
const AMPLE_MEMORY: u64 = 2048 * MIB;
/// The two checks of a preflight, and the two sides of a rehearsal.
const MAX_KONGS_AT_ONCE: u64 = 4;
/// A worker with all bundled plugins has 85 MiB.
const MIN_MEMORY_LIMIT: u64 = 100 * MIB;
/// Below this CPU quota, Kongs that start together would use it up. The kernel would then throttle
/// the serving Kong too.
const AMPLE_PROCESSORS: f64 = 2.0;

/// Whether scratch Kongs may start at the same time.
pub fn can_overlap() -> bool {
    memory::available() > AMPLE_MEMORY
        && cpu::read_quota().is_none_or(|quota| quota >= AMPLE_PROCESSORS)
}

/// Runs two tests at the same time if they [`can_overlap`], and otherwise in this order.
pub async fn run_both<A: Future, B: Future>(first: A, second: B) -> (A::Output, B::Output) {
    if can_overlap() {
        tokio::join!(first, second)
    } else {
        (first.await, second.await)
    }
}

/// The bytes that one process may allocate. Ample memory is divided among the Kongs that may run at
/// once. With less, tests run one by one, and the process gets half. The rest is for the scratch
/// Kong's other processes and for the serving Kong.
fn choose_memory_limit(available: u64) -> u64 {
    if available > AMPLE_MEMORY {
        available / MAX_KONGS_AT_ONCE
    } else {
        (available / 2).max(MIN_MEMORY_LIMIT)
    }
}

/// Limits the memory of `command`, and of each process that it starts.
#[expect(unsafe_code, reason = "the limit must begin between fork and exec")]
pub fn limit_memory(command: &mut Command) {
    let own_limit = getrlimit(Resource::Data).current.unwrap_or(u64::MAX);
    let bytes = choose_memory_limit(memory::available()).min(own_limit);
    let limit = Rlimit {
        current: Some(bytes),
        maximum: Some(bytes),
    };
    // nginx aborts a worker at the limit, and its core dump could fill a tmpfs.
    let no_dump = Rlimit {
        current: Some(0),
        ..getrlimit(Resource::Core)
    };
    let apply = move || {
        setrlimit(Resource::Core, no_dump)?;
        Ok(setrlimit(Resource::Data, limit)?)
    };
    // SAFETY: `apply` only makes system calls. It allocates nothing and takes no lock.
    unsafe { command.pre_exec(apply) };
}

/// Whether Lua ran out of memory, which is how the limit shows.
pub(super) fn has_reached_limit(failure: &Failure) -> bool {
    failure.message.contains(phrases::OUT_OF_MEMORY)
}

/// Names the limit in a `failure` that [`has_reached_limit`]. `subject` is what has reached it.
pub(super) fn describe_reached_limit(code: Code, subject: &str, failure: &Failure) -> Failure {
    let message = format!(
        "{subject} needs more memory than kctl can give a scratch Kong here, about {} MiB. {}",
        choose_memory_limit(memory::available()) / MIB,
        failure.message
    );
    Failure::new(code, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_scratch_kongs_at_their_limits_fit_into_the_available_memory() {
        // The memory of a scratch Kong's other processes, beside the one at its limit.
        let others_of_one_kong = 60 * MIB;
        for available in (160..=2048).map(|mib| mib * MIB) {
            assert!(choose_memory_limit(available) + others_of_one_kong <= available);
        }
        // Only three of the four Kongs can reach the limit: the fourth runs the former release.
        let available = AMPLE_MEMORY + 1;
        assert!(3 * (choose_memory_limit(available) + others_of_one_kong) < available);
    }

    #[tokio::test]
    async fn only_the_command_gets_the_limit() {
        let own_limit = getrlimit(Resource::Data);
        let mut command = Command::new("/bin/sh");
        command.args(["-c", "ulimit -d"]);
        limit_memory(&mut command);
        let output = String::from_utf8(command.output().await.unwrap().stdout).unwrap();
        let kib: u64 = output.trim().parse().unwrap();
        assert!(kib << 10 < memory::available());
        assert_eq!(getrlimit(Resource::Data), own_limit);
    }
}

//! A sandbox, the [`Seal`], that keeps the processes of a rehearsal from touching anything outside
//! their temporary directory. The kernel enforces it, and it needs no privileges.
//!
//! | Mechanism | Refuses |
//! |---|---|
//! | seccomp (`sockets.rs`) | every socket but Unix sockets |
//! | Landlock | writes to other files; on newer kernels also signals and Unix sockets of other programs |
//!
//! A rehearsal sends test requests through a new release in a temporary Kong. The plugin's code
//! runs there with real configurations, so it must not reach real services.

mod sockets;

use std::fs::File;
use std::io::{self, PipeReader, PipeWriter, Write as _};
use std::os::fd::{AsFd as _, AsRawFd as _, BorrowedFd, OwnedFd, RawFd};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};

use landlock::{
    ABI, Access as _, AccessFs, BitFlags, Ruleset, RulesetAttr as _, RulesetCreatedAttr as _,
    RulesetError, Scope, path_beneath_rules,
};
use rustix::io::{FdFlags, fcntl_setfd};
use tokio::process::{Child, Command};

use self::sockets::SocketFilter;
use crate::process_group::ProcessGroup;

/// The first version that covers all Unix sockets. An older kernel enforces what it knows.
const LANDLOCK_ABI: ABI = ABI::V9;

/// Starts sealed processes. They stay sealed after this value is dropped.
#[derive(Debug)]
pub struct Seal {
    /// Landlock's rules.
    ruleset: OwnedFd,
    /// Gets one byte for each refused socket, so its length is their number. It is a file so that
    /// code inside the temporary Kong can read the number too.
    refusals: File,
    /// The two ends of a pipe without data. Each thread of [`Self::spawn`] watches the reading end,
    /// and exits when the seal is dropped and the writing end closes.
    alive: PipeReader,
    _keep_alive: PipeWriter,
}

/// When Landlock begins to limit the writes of a sealed process.
#[derive(Clone, Copy, Debug)]
pub enum FileLimit {
    /// Before the program starts.
    AtOnce,
    /// The process only inherits the descriptor [`Seal::ruleset`]. This is for Kong's command line,
    /// which has to write to /tmp: the rules apply only to the nginx that it starts.
    Deferred,
}

#[derive(Debug)]
pub struct SealedProcess {
    pub child: Child,
    pub group: ProcessGroup,
    /// It or one of its descendants has asked for the network.
    pub was_refused: Arc<AtomicBool>,
}

impl Seal {
    /// Creates a seal that allows writes only in `directory`.
    ///
    /// # Errors
    /// Says what the kernel or the container lacks.
    pub fn new(directory: &Path, refusals: File) -> io::Result<Self> {
        let ruleset = create_tested_ruleset(directory)?;
        let (alive, keep_alive) = io::pipe()?;
        Ok(Self {
            ruleset,
            refusals,
            alive,
            _keep_alive: keep_alive,
        })
    }

    /// Tries whether this machine can seal a process.
    ///
    /// # Errors
    /// As [`Self::new`].
    pub fn check_support() -> io::Result<()> {
        create_tested_ruleset(Path::new("/")).map(drop)
    }

    pub fn ruleset(&self) -> RawFd {
        self.ruleset.as_raw_fd()
    }

    /// How many sockets it has refused so far.
    pub fn count_refusals(&self) -> u64 {
        self.refusals
            .metadata()
            .map_or(0, |metadata| metadata.len())
    }

    /// As [`ProcessGroup::spawn`], under the seal.
    ///
    /// A new thread takes the socket filter and starts the command, which inherits it. That thread
    /// stays: the kernel asks it about each IP socket of the command, and it refuses them all.
    pub fn spawn(&self, mut command: Command, limit: FileLimit) -> io::Result<SealedProcess> {
        self.limit_files(&mut command, limit);
        let runtime = tokio::runtime::Handle::current();
        let alive = self.alive.try_clone()?;
        let mut refusals = self.refusals.try_clone()?;
        let was_refused = Arc::new(AtomicBool::new(false));
        let (sender, receiver) = mpsc::channel();

        std::thread::Builder::new().spawn(move || {
            // Tokio can start a child only inside its runtime.
            let _runtime = runtime.enter();
            let filter = match SocketFilter::install() {
                Ok(filter) => filter,
                Err(error) => {
                    drop(sender.send(Err(error)));
                    return;
                }
            };
            let process = ProcessGroup::spawn(&mut command).map(|(child, group)| SealedProcess {
                child,
                group,
                was_refused: Arc::clone(&was_refused),
            });
            drop(sender.send(process));

            filter.refuse_until_closed(&alive, || {
                was_refused.store(true, Ordering::Relaxed);
                if let Err(error) = refusals.write_all(b".") {
                    tracing::warn!(%error, "cannot count a refused socket");
                }
            });
        })?;
        receiver.recv().map_err(io::Error::other)?
    }

    #[expect(unsafe_code, reason = "the limit must begin between fork and exec")]
    fn limit_files(&self, command: &mut Command, limit: FileLimit) {
        let ruleset = self.ruleset();
        let apply = move || {
            // SAFETY: The ruleset is open until `spawn` returns.
            let ruleset = unsafe { BorrowedFd::borrow_raw(ruleset) };
            match limit {
                FileLimit::AtOnce => restrict_thread(ruleset),
                // Clear close-on-exec, so that the program inherits the ruleset.
                FileLimit::Deferred => Ok(fcntl_setfd(ruleset, FdFlags::empty())?),
            }
        };
        // SAFETY: `apply` only makes a system call. It allocates nothing and takes no lock.
        unsafe { command.pre_exec(apply) };
    }
}

#[expect(
    unsafe_code,
    reason = "the crate `landlock` cannot apply a bare descriptor"
)]
fn restrict_thread(ruleset: BorrowedFd<'_>) -> io::Result<()> {
    // SAFETY: The call takes no pointer.
    match unsafe { libc::syscall(libc::SYS_landlock_restrict_self, ruleset.as_raw_fd(), 0) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Creates the strictest ruleset that the kernel accepts, and tries it together with seccomp.
fn create_tested_ruleset(directory: &Path) -> io::Result<OwnedFd> {
    // Landlock's scopes block signals and abstract Unix sockets that lead out of the sandbox. Some
    // kernels of RHEL 9 reject scopes that their version should have, so retry with fewer.
    let ruleset = create_ruleset(directory, Scope::from_all(LANDLOCK_ABI))
        .or_else(|_| create_ruleset(directory, Scope::AbstractUnixSocket.into()))
        .or_else(|_| create_ruleset(directory, BitFlags::EMPTY))
        .map_err(io::Error::other)?
        .ok_or_else(|| io::Error::other("the kernel offers no Landlock"))?;

    // A thread can never leave seccomp or Landlock again, so try both in a throwaway thread.
    let trial = std::thread::Builder::new().spawn(move || {
        let explain = |name, error| io::Error::other(format!("{name} fails: {error}"));
        SocketFilter::install().map_err(|error| explain("seccomp", error))?;
        restrict_thread(ruleset.as_fd()).map_err(|error| explain("Landlock", error))?;
        Ok(ruleset)
    })?;
    trial
        .join()
        .unwrap_or_else(|_| Err(io::ErrorKind::Other.into()))
}

/// `None` if the kernel has no Landlock.
fn create_ruleset(
    directory: &Path,
    scopes: BitFlags<Scope>,
) -> Result<Option<OwnedFd>, RulesetError> {
    let write = AccessFs::from_write(LANDLOCK_ABI);
    let mut ruleset = Ruleset::default().handle_access(write)?;
    if !scopes.is_empty() {
        ruleset = ruleset.scope(scopes)?;
    }
    let writable = path_beneath_rules([directory, Path::new("/dev/null")], write);
    Ok(ruleset.create()?.add_rules(writable)?.into())
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn a_sealed_process_writes_only_its_directory_and_reaches_no_listener() {
        let inside = tempfile::tempdir().unwrap();
        let outside = tempfile::tempdir().unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        let seal = Seal::new(inside.path(), tempfile::tempfile().unwrap()).unwrap();

        let script = "echo >$0/file; echo >$1/file; \
            echo >/dev/tcp/127.0.0.1/$2; echo >/dev/udp/127.0.0.1/$2";
        let mut command = Command::new("bash");
        command
            .args(["-c", script])
            .args([inside.path(), outside.path()])
            .arg(listener.local_addr().unwrap().port().to_string());
        let mut process = seal.spawn(command, FileLimit::AtOnce).unwrap();
        process.child.wait().await.unwrap();

        assert!(inside.path().join("file").exists());
        assert!(!outside.path().join("file").exists());
        assert_eq!(
            listener.accept().unwrap_err().kind(),
            io::ErrorKind::WouldBlock
        );
        assert_eq!(seal.count_refusals(), 2);
    }
}

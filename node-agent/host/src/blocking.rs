//! Keeps slow system calls off the agent's event loop.

use kctl_protocol::codes::Code;
use kctl_protocol::runtime::spawn_blocking;
use kctl_protocol::spec::Failure;

/// Runs disk work in another thread, so that the agent's only thread is not blocked.
pub async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Failure> + Send + 'static,
) -> Result<T, Failure> {
    spawn_blocking(work)
        .await
        .unwrap_or_else(|e| Err(Failure::new(Code::INTERNAL, e.to_string())))
}

//! Runs one seed and prints the result as JSON.
//!
//! Each seed needs its own process: tokio derives the seeds of its random choices from a global
//! counter, so a second run in one process would not be reproducible.

use std::process::ExitCode;

/// `EX_USAGE` of sysexits.h.
const EXIT_USAGE: u8 = 64;

fn main() -> ExitCode {
    let Some(seed) = std::env::args().nth(1).and_then(|text| text.parse().ok()) else {
        eprintln!(
            "usage: turmoil-run SEED; KCTL_LOG filters the log; KCTL_LOG=turmoil_trace=info \
             shows the events"
        );
        return ExitCode::from(EXIT_USAGE);
    };
    if let Ok(filter) = tracing_subscriber::EnvFilter::try_from_env("KCTL_LOG") {
        let log = tracing_subscriber::fmt()
            .with_env_filter(filter)
            .with_writer(std::io::stderr);
        log.with_ansi(false).without_time().init();
    }
    let outcome = kctl_turmoil::run::run(seed);
    println!("{}", serde_json::json!(outcome));
    if outcome.violated.is_some() {
        ExitCode::FAILURE
    } else {
        ExitCode::SUCCESS
    }
}

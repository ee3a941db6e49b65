//! The startup that members and agents share: the command line, the path of a TOML configuration,
//! a log on stderr, and shutdown by signal.

use std::ffi::OsString;
use std::fs::File;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Arg, ArgAction, ArgMatches, Command, value_parser};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;
use tracing_subscriber::EnvFilter;

use crate::tls;

/// `EX_USAGE` of sysexits.h.
const EXIT_USAGE: u8 = 64;

/// What differs between the startup of a member and that of an agent.
#[derive(Clone, Copy, Debug)]
pub struct Daemon {
    /// Name of its executable.
    pub name: &'static str,
    /// One line for `--help`.
    pub about: &'static str,
    /// Environment variable that may name its configuration.
    pub config_env: &'static str,
    /// Default log filter; `KCTL_LOG` overrides it.
    pub log: &'static str,
    /// Worker threads of its runtime; 0: a single-threaded runtime.
    pub threads: usize,
}

impl Daemon {
    /// Runs until `serve` ends or a signal cancels its token; the exit code is 0 after a signal, 1
    /// after an error, 64 for wrong usage. `command` is [`Self::command`], or built from it.
    pub fn run_main<F>(
        self,
        command: Command,
        args: impl IntoIterator<Item = OsString>,
        serve: impl FnOnce(&ArgMatches, PathBuf, CancellationToken) -> F,
    ) -> ExitCode
    where
        F: Future<Output = Result<(), Fault>>,
    {
        let args = match command.try_get_matches_from(args) {
            Ok(args) => args,
            Err(e) => {
                let _closed = e.print();
                // `--help` and `--version` also arrive as errors.
                return ExitCode::from(if e.use_stderr() { EXIT_USAGE } else { 0 });
            }
        };

        self.log_to_stderr(args.get_flag("log-json"));
        if let Some(token) = args.get_one::<String>("join-token") {
            tls::set_join_token(token);
        }
        // clap requires `--config` unless the caller has changed `command`.
        let config = args
            .get_one::<PathBuf>("config")
            .cloned()
            .unwrap_or_default();

        match self.run(|shutdown| serve(&args, config, shutdown)) {
            Ok(()) => ExitCode::SUCCESS,
            Err(fault) => {
                eprintln!("{}: {fault}\n  {}", self.name, fault.hint);
                ExitCode::FAILURE
            }
        }
    }

    /// Its command line: `--config`, `--join-token` and `--log-json`.
    pub fn command(self) -> Command {
        let config = Arg::new("config")
            .long("config")
            .env(self.config_env)
            .required(true)
            .value_parser(value_parser!(PathBuf))
            .help("Its configuration, a TOML file");
        let join_token = Arg::new("join-token")
            .long("join-token")
            .value_name("TOKEN")
            .env(tls::JOIN_TOKEN_VAR)
            .hide_env_values(true)
            .help("Lets this machine join an encrypted cluster; needed only once");
        let log_json = Arg::new("log-json")
            .long("log-json")
            .action(ArgAction::SetTrue)
            .help("Log lines as JSON");

        Command::new(self.name)
            .about(self.about)
            .version(env!("CARGO_PKG_VERSION"))
            .arg(config)
            .arg(join_token)
            .arg(log_json)
    }

    /// Sends the log to `file`, for a daemon that runs inside another command.
    pub fn log_to_file(self, file: File) {
        tracing_subscriber::fmt()
            .with_env_filter(self.filter())
            .with_writer(file)
            .log_internal_errors(false)
            .with_ansi(false)
            .init();
    }

    fn log_to_stderr(self, json: bool) {
        let log = tracing_subscriber::fmt()
            .with_env_filter(self.filter())
            .with_writer(std::io::stderr)
            // The complaint about a failed write would panic if stderr is on a full disk.
            .log_internal_errors(false)
            .with_ansi(false);
        if json { log.json().init() } else { log.init() }
    }

    fn filter(self) -> EnvFilter {
        EnvFilter::try_from_env("KCTL_LOG").unwrap_or_else(|_| EnvFilter::new(self.log))
    }

    /// Runs `serve` on a new runtime, with a token that SIGTERM or SIGINT cancels.
    fn run<F>(self, serve: impl FnOnce(CancellationToken) -> F) -> Result<(), Fault>
    where
        F: Future<Output = Result<(), Fault>>,
    {
        let internal =
            |what: &str, e: std::io::Error| Fault::new(Code::INTERNAL, format!("{what}: {e}"));
        let mut builder = match self.threads {
            0 => tokio::runtime::Builder::new_current_thread(),
            threads => {
                let mut builder = tokio::runtime::Builder::new_multi_thread();
                builder.worker_threads(threads);
                builder
            }
        };
        let runtime = builder
            .enable_all()
            .build()
            .map_err(|e| internal("cannot start the runtime", e))?;

        runtime.block_on(async {
            let shutdown = CancellationToken::new();
            let listen =
                |kind| signal(kind).map_err(|e| internal("cannot install a signal handler", e));
            let mut sigterm = listen(SignalKind::terminate())?;
            let mut sigint = listen(SignalKind::interrupt())?;
            let token = shutdown.clone();
            tokio::spawn(async move {
                // The first signal ends the daemon; the other one is not needed.
                tokio::select! { _ = sigterm.recv() => {}, _ = sigint.recv() => {} }
                token.cancel();
            });
            serve(shutdown).await
        })
    }
}

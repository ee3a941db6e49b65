//! Options that changes share: target nodes, rollout, linter, and how kctl follows the operation.
//! Their doc comments are help texts.

use std::time::Duration;

use clap::{Args, ValueEnum};
use kctl_lint::{KongTarget, RuleOverride, parse_policy};
use kctl_protocol::time::millis;
use kctl_protocol::traffic::LONGEST_WATCH_MS;

use crate::names::{NameKind, TakesName as _};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum ProgressStyle {
    #[default]
    Auto,
    Plain,
    Json,
    None,
}

/// Why a person makes a change.
#[derive(Clone, Debug, Args)]
pub struct ReasonArgs {
    /// Reason, recorded in the audit log.
    #[arg(
        id = "reason",
        short = 'm',
        long = "message",
        value_name = "REASON",
        default_value = "",
        hide_default_value = true
    )]
    pub text: String,
}

/// Arguments of changes that take effect at once.
#[derive(Clone, Debug, Args)]
pub struct ImmediateArgs {
    #[command(flatten)]
    pub reason: ReasonArgs,
    /// Validate the request and show its effect; change nothing.
    #[arg(long)]
    pub dry_run: bool,
}

#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Target")]
pub struct TargetArgs {
    /// All nodes, including nodes that join later.
    #[arg(long)]
    pub all_nodes: bool,
    /// The Kong of this machine, without a cluster or an agent.
    // The same argument as that of `Global`.
    #[arg(long)]
    pub local: bool,
    /// Only this node; repeatable.
    #[arg(long = "node", value_name = "NODE", takes_name = NameKind::Node)]
    pub nodes: Vec<String>,
    /// All nodes of this group, including nodes that join later.
    #[arg(long, value_name = "GROUP", takes_name = NameKind::Group)]
    pub group: Option<String>,
}

#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Rollout")]
pub struct RolloutArgs {
    /// Size of the first wave, as a number or percentage of the nodes.
    #[arg(long, value_name = "N|%")]
    pub canary: Option<String>,
    /// Nodes that are done after each wave, e.g. 1,25%,100%.
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    pub waves: Vec<String>,
    /// Reload at most this many nodes at the same time, and never more than half of the group.
    #[arg(long, value_name = "N|%")]
    pub max_parallel: Option<String>,
    /// Tolerate this many failed nodes in each step.
    ///
    /// Nodes that stay unreachable beyond their deadline count as failed. With more failures,
    /// --on-failure applies.
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub max_failures: u32,
    /// Start the next wave only after this wave was healthy for so long.
    ///
    /// Healthy means: the plugin is loaded, the agent is connected, Kong is ready, and clients are
    /// served as well as before.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub bake: Option<Duration>,
    /// Time limit for one node in one step.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub node_deadline: Option<Duration>,
    /// Apply --on-failure when no node finishes for so long. Default: no limit.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub progress_deadline: Option<Duration>,
    /// Wait for `kctl operation promote` after this wave: canary (the first), each, or a number;
    /// repeatable.
    #[arg(long, value_name = "WAVE", value_delimiter = ',')]
    pub pause_after: Vec<String>,
    /// What to do when too many nodes fail.
    ///
    /// Default: rollback; continue for an undo of a harmful release.
    /// When a node fails in a removal, it keeps trying, or pauses.
    #[arg(long, value_enum, value_name = "ACTION")]
    pub on_failure: Option<OnFailureArg>,
    /// Nodes that test the new plugin list in a temporary Kong before they change the running one.
    #[arg(long, value_enum, value_name = "WHERE")]
    pub preflight: Option<PreflightArg>,
    #[command(flatten)]
    pub watch: WatchArgs,
    /// Do not stop for these intended effects.
    #[arg(long, value_enum, value_name = "EFFECT", value_delimiter = ',')]
    pub accept: Vec<AcceptArg>,
    #[command(flatten)]
    pub probes: ProbeArgs,
}

#[derive(Clone, Debug, Args)]
pub struct ProbeArgs {
    /// Send a request like 'GET /path' through the proxy of each changed node; repeatable. Not for
    /// removals.
    #[arg(long, value_name = "REQUEST")]
    pub probe: Vec<String>,
    /// Host header of the probes.
    #[arg(long, value_name = "HOST", requires = "probe")]
    pub probe_host: Option<String>,
    /// Header of the probes, like 'apikey: KEY'; repeatable.
    #[arg(long, value_name = "HEADER", requires = "probe")]
    pub probe_header: Vec<String>,
    /// Status that the probes must get. Default: any 2xx or 3xx.
    #[arg(
        long,
        value_name = "CODE",
        requires = "probe",
        value_parser = clap::value_parser!(u32).range(200..600)
    )]
    pub probe_status: Option<u32>,
}

#[derive(Clone, Copy, Debug, Args)]
pub struct WatchArgs {
    /// Do not check what clients get, and do not take the change back for it. The change is
    /// then not rehearsed either; `--accept rehearsal` passes only the rehearsal.
    #[arg(long, help_heading = "Rollout")]
    pub no_traffic_check: bool,
    #[command(flatten)]
    pub limit: WatchLimitArgs,
}

#[derive(Clone, Copy, Debug, Args)]
pub struct WatchLimitArgs {
    /// Limit each wait for traffic, from 0s to 10m; the other checks stay on. Default: the group's
    /// setting, or 30s.
    #[arg(
        long = "max-watch",
        value_name = "DURATION",
        value_parser = parse_max_watch,
        help_heading = "Rollout"
    )]
    pub max_watch_ms: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum AcceptArg {
    /// More requests are denied.
    #[value(name = "4xx")]
    Rejections,
    /// A plugin or an upstream answers with 5xx. Uncaught errors still stop the change.
    #[value(name = "5xx")]
    ServerErrors,
    /// Requests take longer.
    Slower,
    /// Requests that were denied (401, 403) now pass, in a rehearsal or on a route's live traffic.
    Open,
    /// The findings of the rehearsal are shown, but stop no change. All checks on traffic stay on.
    Rehearsal,
    /// A rescue has taken the same release or value back.
    Harm,
}

/// The values of `--accept` as the API takes them.
pub fn name_accepted(effects: &[AcceptArg]) -> Vec<String> {
    let effects = effects.iter();
    effects.map(|effect| value_name(Some(*effect))).collect()
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum OnFailureArg {
    /// Restore the previous state on all nodes.
    Rollback,
    /// Stop and wait for `kctl operation resume`, `retry` or `abort`.
    Pause,
    /// Go on without the failed nodes.
    Continue,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum PreflightArg {
    /// The nodes of the first wave.
    Canary,
    /// All nodes.
    Boot,
    /// Only nodes where `kong config parse` fails.
    Parse,
}

#[derive(Clone, Debug, Default, Args)]
#[command(next_help_heading = "Operation")]
pub struct FlowArgs {
    /// Validate the request and show the plan; change nothing.
    #[arg(long)]
    pub dry_run: bool,
    /// Start the change, print its number and return.
    #[arg(long)]
    pub detach: bool,
    /// Stop watching after this time; the operation continues.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub timeout: Option<Duration>,
    /// Reason for the change, recorded in the audit log.
    #[arg(
        short = 'm',
        long = "message",
        value_name = "REASON",
        default_value = "",
        hide_default_value = true
    )]
    pub reason: String,
    /// UUID of the request. A retry with the same UUID changes nothing twice.
    #[arg(long, value_name = "UUID")]
    pub request_id: Option<String>,
    /// Do not ask for confirmation.
    #[arg(short, long)]
    pub yes: bool,
    /// Format of the progress on standard error.
    #[arg(
        long,
        value_enum,
        value_name = "STYLE",
        default_value = "auto",
        help_heading = "Output"
    )]
    pub progress: ProgressStyle,
}

/// The word for a value, which is the same on the command line and in requests; empty for `None`.
pub fn value_name(value: Option<impl ValueEnum>) -> String {
    value
        .and_then(|value| value.to_possible_value())
        .map(|value| value.get_name().to_owned())
        .unwrap_or_default()
}

/// Returns milliseconds.
pub fn parse_max_watch(text: &str) -> Result<u64, String> {
    let ms = millis(parse_duration(text)?);
    if ms > LONGEST_WATCH_MS {
        return Err("the limit is at most 10m".to_owned());
    }
    Ok(ms)
}

/// `30s`, `5m`, `1h30m`, `250ms`.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    let span: jiff::SignedDuration = text
        .parse()
        .map_err(|_| format!("{text:?} is not a duration such as 30s or 1h30m"))?;
    Duration::try_from(span).map_err(|_| "a duration is not negative".to_owned())
}

/// How the linter checks a plugin before kctl uses it.
#[derive(Clone, Debug, Default, Args)]
#[command(next_help_heading = "Linter")]
pub struct LintPolicyArgs {
    /// Version of Kong to check for, e.g. 3.9, 3.x or 2.8.
    #[arg(long, value_name = "VERSION", value_parser = KongTarget::parse)]
    pub kong: Option<KongTarget>,
    /// Change the level of a rule to error, warning, note or off; repeatable.
    #[arg(long, value_name = "RULE=LEVEL", value_parser = parse_policy, value_delimiter = ',')]
    pub policy: Vec<RuleOverride>,
    /// Skip the linter.
    #[arg(long)]
    pub no_lint: bool,
}

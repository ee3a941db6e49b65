//! Tests whether the Kong on the disk would start, while another version runs.
//!
//! A package upgrade leaves the running Kong alone, so a plugin that breaks shows only at the next
//! restart. Each observation tells the [`UpgradeWatch`] whether the versions differ, and gets a
//! warning from it. The test takes seconds, so [`watch_upgrades`] is a task of its own.

use std::time::Duration;

use kctl_conf_editor::dialect::PreflightSupport;
use kctl_kong::installation::{self, resolve};
use kctl_kong::process::{ProcessTree, start_environment};
use kctl_kong::scratch::preflight::PreflightRunner;
use kctl_protocol::codes::Code;
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::Failure;
use kctl_reconcile::gateway::Preflight;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::upgrade_watch::{StartTest, UpgradeWatch};
use crate::changes::schema_change::find_declarative_file;
use crate::entities::declarative_file_path;
use crate::node::KongNode;
use crate::scratch_kong::ScratchKong;

const TICK: Duration = Duration::from_secs(1);
/// The test is repeated even if no watched file changes, because an upgrade may be half done, or a
/// missing rock may arrive. The pause doubles from `FIRST_PAUSE` up to `MAX_PAUSE`.
const FIRST_PAUSE: Duration = Duration::from_secs(10);
const MAX_PAUSE: Duration = Duration::from_secs(160);
/// How often to run `kong version` although no watched file has changed. The shorter pause applies
/// if the agent has not found Kong's LuaRocks packages.
const VERSION_PAUSE: Duration = Duration::from_mins(5);
const VERSION_PAUSE_WITHOUT_ROCKS: Duration = Duration::from_secs(30);

/// The last test, and when to repeat it.
struct LastTest {
    /// A hash of the files that were tested.
    inputs: u64,
    ended_at: Instant,
    /// How long to wait before the same files are tested again.
    pause: Duration,
}

/// Drops the node's own directory from the paths in Kong's message, so that nodes with the same
/// problem report the same text, and the status can group them.
fn without_lua_roots(failure: Failure) -> Failure {
    let words: Vec<_> = failure.message.split(' ').map(strip_lua_root).collect();
    Failure {
        message: words.join(" "),
        ..failure
    }
}

/// Shortens a word that is the path of a plugin's file, and keeps a quote before it. `gen/N` is a
/// directory through which Kong loads kctl's plugins.
///
/// ```text
/// '/opt/lua/kong/plugins/a/handler.lua'  ->  'kong/plugins/a/handler.lua'
/// /var/lib/kctl/gen/7/resty/jwt.lua      ->  resty/jwt.lua
/// ```
fn strip_lua_root(word: &str) -> String {
    let path = if let Some(at) = word.find("/kong/plugins/") {
        &word[at + 1..]
    } else if let Some((_, rest)) = word.rsplit_once("/gen/")
        && let Some((_, path)) = rest.split_once('/')
    {
        path
    } else {
        return word.to_owned();
    };
    let quote = if word.starts_with('\'') { "'" } else { "" };
    format!("{quote}{path}")
}

/// Tests the Kong on the disk while it is not the running one. Never returns.
pub(crate) async fn watch_upgrades(
    node: &KongNode,
    watch: &Mutex<UpgradeWatch>,
    is_changing: impl Fn() -> bool,
) {
    let mut version_asked_at = Instant::now();
    let mut last_test: Option<LastTest> = None;

    loop {
        tokio::time::sleep(TICK).await;
        if is_changing() {
            continue;
        }
        let version_pause = if node.shipped().rocks.is_empty() {
            VERSION_PAUSE_WITHOUT_ROCKS
        } else {
            VERSION_PAUSE
        };
        if version_asked_at.elapsed() > version_pause {
            // If this fails, the next observation reports it.
            let _failed = node.redetect_version().await;
            version_asked_at = Instant::now();
        }

        if let Some(test) = test_upgrade_if_due(node, watch, last_test.as_ref()).await {
            last_test = Some(test);
        }
    }
}

/// Runs a test and records its result. Returns `None` if no test was due, or if files changed
/// during the test.
async fn test_upgrade_if_due(
    node: &KongNode,
    watch: &Mutex<UpgradeWatch>,
    last_test: Option<&LastTest>,
) -> Option<LastTest> {
    // Without an upgrade, there is nothing to test.
    let upgrade = watch.lock().upgrade.clone()?;

    let inputs = hash_start_inputs(node);
    let pause = match last_test {
        // The same files are tested again after growing pauses. After a success, the tests end at
        // the longest pause.
        Some(last) if last.inputs == inputs && upgrade.start != StartTest::Untested => {
            let is_settled = upgrade.start == StartTest::Works && last.pause == MAX_PAUSE;
            if is_settled || last.ended_at.elapsed() < last.pause {
                return None;
            }
            (last.pause * 2).min(MAX_PAUSE)
        }
        _ => FIRST_PAUSE,
    };

    let start = match Box::pin(test_start(node)).await {
        Ok(()) => StartTest::Works,
        Err(failure) => StartTest::Fails(without_lua_roots(failure)),
    };
    if hash_start_inputs(node) != inputs {
        // A result about files that changed during the test is worthless.
        return None;
    }

    watch.lock().record_test(upgrade.on_disk, start);
    Some(LastTest {
        inputs,
        ended_at: Instant::now(),
        pause,
    })
}

/// A number that changes with Kong, its rocks, its configuration and the files of its plugins.
fn hash_start_inputs(node: &KongNode) -> u64 {
    let prepared = node.read_prepared().ok();
    let config_files = prepared
        .as_ref()
        .and_then(|prepared| declarative_file_path(node, prepared))
        .into_iter()
        .chain([node.config.conf.clone()]);
    let mut stamp = installation::stamp(config_files) ^ node.installation_stamp();

    let Some(prepared) = prepared else {
        return stamp;
    };
    let directory = node.working_dir();
    let lua_path = node.running_lua_path(&prepared);
    let names = prepared.plugins().unwrap_or_default();
    for plugin in names.iter().filter_map(|name| PluginName::parse(name).ok()) {
        let changed = resolve::plugin_changed_at(&lua_path, &directory, &plugin);
        let since_epoch = changed.and_then(|at| at.duration_since(std::time::UNIX_EPOCH).ok());
        stamp = stamp.wrapping_add(since_epoch.unwrap_or_default().as_secs());
    }
    stamp
}

/// Starts the Kong on the disk in a scratch prefix, with the unchanged kong.conf.
async fn test_start(node: &KongNode) -> Result<(), Failure> {
    // Older versions need the database, whose schema is still that of the running Kong.
    if node.dialect().preflight_support != PreflightSupport::ParseAndBoot {
        let message = "that needs Kong 1.1 or later";
        return Err(Failure::new(Code::NO_PREFLIGHT, message));
    }

    let tree = ProcessTree::of(node.prefix());
    let conf = node.read_conf()?;

    let cli = node.cli(tree.as_ref())?;
    let start_variables = start_environment::of(tree.as_ref());
    let plugins = node.last_proven_plugins();
    // Look the path up before the slow rendering: a `kong prepare` may delete `.kong_env` then.
    let declarative_file = find_declarative_file(node);
    let scratch =
        ScratchKong::like_next_start(node, cli, &conf, &plugins, &start_variables).await?;

    let runner = PreflightRunner {
        declarative_file: declarative_file.as_deref(),
        ..scratch.runner(Preflight::Parse)
    };
    // Parse the configuration, and also start Kong. `Preflight::Boot` would do both too, but it
    // is stricter about errors in `init_worker`.
    let checked = runner.requiring_boot().test_conf(&conf.text).await?;
    // A warning means that a part of the test was skipped, which must not count as a success.
    checked.into_warning().map_or(Ok(()), Err)
}

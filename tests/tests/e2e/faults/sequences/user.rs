//! Runs each [`Command`] of a random sequence through kctl as a user would, and compares the result
//! with the [`Model`].
//!
//! The test plugin has the configuration field `word`, and in some releases also `extra`. In some
//! setups, clients keep websockets open. Each keeps the nginx workers from before a reload alive
//! (an old worker set), and kctl limits how many such sets an ordinary change may leave.

mod fixes;
mod harm;
mod interruptions;
mod rehearsals;
mod second_writer;
mod undos;

use std::path::{Path, PathBuf};

use kctl_tests::clients::Clients;
use kctl_tests::cluster::KctlOutput;
use kctl_tests::exit_code::{FINDINGS, IN_PROGRESS, OPERATION_FAILED, SUCCESS};
use kctl_tests::go::NAME;
use kctl_tests::local_kong::path_with_kong;
use kctl_tests::until;
use serde_json::json;

use super::checks;
use super::gateway::{Gateway, create};
use super::model::changes::KEPT_CHANGES;
use super::model::{ApplyFile, Flaw, Model, Plugin, Release, Route};
use super::releases::{write_empty_file, write_file, write_release};
use super::script::{Command, Connections, Control, Language, Setup, Store};
use super::websockets::Websocket;
use super::writes::Snapshot;
use crate::faults::sequences::user::second_writer::{
    assert_rewritten_values, execute_shared, write_by_hand,
};

/// Only a command that waits for a client's connection reaches this timeout.
const TIMEOUT: &str = "100s";
/// The default of `max_old_generations`: at this many old worker sets, an ordinary change waits.
const MAX_OLD_WORKER_SETS: usize = 4;
/// A new configuration denies the wrong keys of the checks, which succeeded until then.
const ACCEPT_DENIALS: &str = "--accept=4xx";
/// A file may lack configurations that deny requests.
const ACCEPT_OPENINGS: &str = "--accept=open";
/// Lets a flawed release or value past its rehearsal, so that only traffic can show the flaw.
const ACCEPT_REHEARSAL: &str = "--accept=rehearsal";
/// Enough requests for kctl to see that a node has traffic.
const WARM_UP_REQUESTS: u64 = 40;
/// With so many right answers in a row, every worker has answered.
const CORRECT_ROUNDS: usize = 15;
/// The options with which a release is checked on traffic, but not rehearsed.
const UNREHEARSED: [&str; 2] = ["--preflight", "parse"];

pub struct User {
    /// For each change of the release, one websocket to every proxy. This field is first, so that
    /// they close before Kong stops.
    websockets: Vec<Vec<Websocket>>,
    pub gateway: Gateway,
    model: Model,
    last_command: Option<Command>,
    /// How many changes have been compared with `kctl history`.
    checked_changes: usize,
    /// What clients got after the first file was applied.
    first_answers: Option<Vec<checks::Answer>>,
    command_lines: Vec<String>,
    /// What kctl has printed during the present command.
    output: String,
    /// Kong's configurations after the last write that a plan or another tool accounts for.
    acknowledged: Snapshot,
    /// The dry run of the present command, if that command may print only a part of its plan.
    reviewed_plan: String,
}

impl User {
    /// Starts the Kongs of `setup`, without the plugin.
    pub fn start(setup: Setup) -> Self {
        let gateway = Gateway::start(setup);
        Self {
            websockets: Vec::new(),
            acknowledged: Snapshot::take(&gateway),
            gateway,
            model: Model::new(setup),
            last_command: None,
            checked_changes: 0,
            first_answers: None,
            command_lines: Vec::new(),
            output: String::new(),
            reviewed_plan: String::new(),
        }
    }

    pub fn take_command_lines(&mut self) -> Vec<String> {
        std::mem::take(&mut self.command_lines)
    }

    /// Runs the command, and panics if an invariant does not hold afterwards.
    pub fn run(&mut self, command: Command) {
        assert!(
            self.model.allows(command),
            "the script cannot {command} here"
        );
        let before = self.model.clone();
        self.model.advance(command);
        self.output.clear();
        self.reviewed_plan.clear();
        // Compare the changes before kctl forgets them.
        if before.changes.len() >= self.checked_changes + KEPT_CHANGES / 2 {
            self.check_history(&before);
        }
        self.rotate_websockets(command, &before);
        self.execute(command, &before);
        self.last_command = Some(command);

        checks::assert_served(&self.gateway, &self.model);
        assert_rewritten_values(self);
        assert!(
            self.websockets.iter().flatten().all(Websocket::echoes),
            "{command} has cut a websocket"
        );

        // If the new release lacks `extra`, kctl must have shown the user's value.
        let has_lost_field = self.model.release().is_some() && !self.model.has_extra();
        // The undo of a whole change may have taken the value back first.
        if command.is_basic()
            && has_lost_field
            && let Some(extra) = before.chosen_extra()
        {
            let is_shown = self.output.contains(&format!("config.extra = {extra}"));
            assert!(
                is_shown,
                "kctl does not show the value that it drops\n{}",
                self.output
            );
        }
        checks::assert_commands_parse(&self.output);
        checks::assert_idle(&self.gateway, &self.model, !self.websockets.is_empty());
        self.assert_writes_stay();
    }

    /// Checks that Kong still has what the last command or the other tool has left.
    fn assert_writes_stay(&mut self) {
        self.acknowledge("", "an acknowledged write does not stay");
    }

    fn assert_only_plan_is_written(&mut self, plan: &str) {
        self.acknowledge(plan, "a command changes what its plan did not show");
    }

    fn acknowledge(&mut self, plan: &str, violation: &str) {
        let now = Snapshot::take(&self.gateway);
        let plan = format!("{}{plan}", self.reviewed_plan);
        self.acknowledged
            .assert_plan_leads_to(&now, &plan, violation);
        self.acknowledged = now;
    }

    /// Checks that an install waits while the websockets keep too many old workers alive, and then
    /// aborts it. The release throws, so clients would notice if it reached Kong.
    pub fn assert_change_waits_for_old_workers(&mut self) {
        let _clients = self.start_clients();
        self.install(
            self.model.new_release(Some(Flaw::Throws)),
            &[&["--detach"], &UNREHEARSED[..]].concat(),
            SUCCESS,
        );
        self.gateway
            .cluster()
            .wait_for_reason(NAME, "TOO_MANY_OLD_WORKERS");
        checks::assert_served(&self.gateway, &self.model);

        self.kctl(&["operation", "abort", NAME], SUCCESS);
        checks::assert_served(&self.gateway, &self.model);
        let has_websockets = true;
        checks::assert_idle(&self.gateway, &self.model, has_websockets);
    }

    /// Opens another websocket before a command that reloads Kong, which keeps a worker set alive.
    /// First closes the websockets for which kctl would rightly wait.
    fn rotate_websockets(&mut self, command: Command, before: &Model) {
        if self.gateway.setup.connections == Connections::Short {
            return;
        }
        let follows_rollback = matches!(
            self.last_command,
            Some(Command::InstallThrowing | Command::AcceptRehearsal)
        );
        let removes_plugin = Plugin::ALL.iter().any(|plugin| {
            before.running(*plugin).is_some() && self.model.running(*plugin).is_none()
        });
        let keeps_releases = before.state().releases == self.model.state().releases;
        match command {
            // A removal waits for all old workers, and a restart cuts every connection.
            _ if removes_plugin || command == Command::Restart => self.websockets.clear(),
            // A return to an earlier state must never wait for old workers, so close nothing.
            Command::Undo | Command::UndoToFirst | Command::UndoAndAbort | Command::Enable => {
                self.open_websockets();
            }
            Command::UndoNewest
            | Command::UndoOlder
            | Command::InterruptUndo
            | Command::TriggerAndFix
                if !keeps_releases =>
            {
                self.open_websockets()
            }
            // The fix for a release that was just rolled back may exceed the limit by one set.
            Command::Install if follows_rollback => {
                self.close_websockets_until_below(MAX_OLD_WORKER_SETS + 1);
                self.open_websockets();
            }
            Command::Install
            | Command::InstallWithOptions
            | Command::ChangeSchema
            | Command::AddOptionalDefault
            | Command::InstallThrowing
            | Command::AcceptRehearsal
            | Command::InstallBroken
            | Command::HarmAndUndo
            | Command::CanaryAndAbort
            | Command::Apply
            | Command::ApplyNeighbours
            | Command::ApplyLatent
            | Command::InterruptApply
            | Command::ApplyFormer => {
                self.close_websockets_until_below(MAX_OLD_WORKER_SETS);
                self.open_websockets();
            }
            // The other commands do not change the release.
            _ => {}
        }
    }

    /// Closes the oldest websockets, until each proxy has fewer than `limit`.
    fn close_websockets_until_below(&mut self, limit: usize) {
        while self.websockets.len() >= limit {
            self.websockets.remove(0);
        }
    }

    /// Opens one websocket to every proxy.
    fn open_websockets(&mut self) {
        self.websockets
            .push(self.gateway.proxies().iter().map(Websocket::open).collect());
    }

    /// Runs kctl for `command`. `before` is the model of the state before it.
    fn execute(&mut self, command: Command, before: &Model) {
        let key = format!("word={}", before.new_key());
        match command {
            Command::Install => self.install(before.new_release(None), &[], SUCCESS),
            Command::InstallWithOptions => {
                self.install_with_options(before.new_release(None), before.new_priority())
            }
            // The user has set `extra`, which the other schema lacks.
            Command::ChangeSchema if before.chosen_extra().is_some() => {
                self.assert_upgrade_is_rejected(before.new_release_with_other_schema())
            }
            Command::ChangeSchema => {
                self.install(before.new_release_with_other_schema(), &[], SUCCESS)
            }
            Command::AddOptionalDefault => {
                self.assert_default_is_named(before.new_release(Some(Flaw::OptionalDefault)))
            }
            Command::InstallThrowing => self.install_throwing(
                before.new_release_with_extra(Some(Flaw::Throws)),
                &UNREHEARSED,
            ),
            Command::AcceptRehearsal => {
                self.install_throwing(before.new_release(Some(Flaw::Throws)), &[ACCEPT_REHEARSAL])
            }
            Command::FailRehearsal => {
                self.assert_rehearsal_fails(before.new_release(Some(Flaw::Throws)), &[])
            }
            Command::DryRun => {
                // The next command may install other content under this version.
                let release = self.model.new_release(Some(Flaw::Throws));
                self.assert_rehearsal_fails(release, &["--dry-run", "--rehearse"]);
            }
            Command::Try => self.try_release(before.new_release(None), &key),
            Command::InstallBroken => {
                let unchecked = ["--no-lint", "--preflight", "parse"];
                self.install(
                    before.new_release_with_extra(Some(Flaw::DoesNotStart)),
                    &unchecked,
                    OPERATION_FAILED,
                );
            }
            Command::HarmAndUndo => {
                self.harm_and_undo(before.new_release_with_extra(Some(Flaw::Throws)))
            }
            Command::CanaryAndAbort => {
                let source = self.write_source(before.new_release_with_extra(None));
                self.abort_after_canary(&self.build_plugin_args(&["install", &source]));
            }
            Command::UndoAndAbort => {
                let id = before.find_release_change().unwrap().to_string();
                self.abort_after_canary(&["undo", &id]);
            }
            Command::DetachAndAbort => self.detach_and_abort(),
            Command::SetKey => self.set_config(Route::Busy, &key),
            Command::SetIdleKey => self.set_config(Route::Idle, &key),
            Command::DeleteIdleConfig => self.delete_config(Route::Idle),
            Command::SetExtra => {
                self.set_config(Route::Busy, &format!("extra={}", before.new_extra()))
            }
            Command::ResetExtra => self.set_config(Route::Busy, "extra=null"),
            Command::ConfigureByHand => self.configure_by_hand(&before.new_key()),
            Command::Apply => {
                self.apply(&before.new_file(), &["--prune"]);
                self.first_answers
                    .get_or_insert_with(|| checks::record_answers(&self.gateway, &self.model));
            }
            Command::ApplyFormer => {
                self.apply(before.oldest_file.as_ref().unwrap(), &["--prune"]);
                let answers = checks::record_answers(&self.gateway, &self.model);
                assert_eq!(
                    Some(answers),
                    self.first_answers,
                    "the former file does not restore the former answers"
                );
            }
            Command::ApplyEmpty => self.apply_path(
                &write_empty_file(self.gateway.cluster().temp()),
                &["--prune-plugins"],
            ),
            Command::Prune => self.kctl_at_once(&["plugin", "prune", "--keep", "0", "-y"], SUCCESS),
            Command::Disable => self.change_plugin(&["disable", NAME], SUCCESS),
            Command::Enable => self.kctl(&["plugin", "enable", NAME], SUCCESS),
            Command::Remove => self.change_plugin(&["remove", NAME], SUCCESS),
            Command::Undo => self.undo_change(&before.find_release_change().unwrap().to_string()),
            Command::UndoToFirst => {
                let id = before.find_first_install().unwrap().to_string();
                self.kctl(&["undo", "--to", &id, "--plugin", NAME], SUCCESS);
            }
            Command::Restart => {
                self.command_lines.push("kong restart".to_owned());
                self.gateway.restart();
            }
            Command::ApplyNeighbours => self.apply(&before.new_neighbours_file(), &[]),
            Command::ApplyMixed => self.apply(&before.new_mixed_file(), &["--prune-plugins"]),
            Command::ApplyLatent => self.apply(&before.new_latent_file(), &[ACCEPT_REHEARSAL]),
            Command::InterruptApply => self.interrupt_apply(before),
            Command::SetRightKey => self.set_config(Route::Right, &key),
            Command::SetThrowingKey => self.set_throwing_key(before),
            Command::SetLatentKey => self.set_latent_key(before),
            Command::FailConfigRehearsal => self.assert_throwing_key_is_rejected(before),
            Command::RehearseDiff => self.assert_diff_finds_throwing_key(),
            Command::TriggerAndFix => self.trigger_and_fix(),
            Command::DenyAndAccept => self.deny_and_accept(before),
            Command::History => self.check_history(before),
            Command::UndoNewest => self.undo_change("--yes"),
            Command::UndoOlder => {
                let id = before.choose_older_change().unwrap().to_string();
                self.undo_change(&id);
            }
            Command::UndoRejected => {
                let (reason, id) = before.choose_rejected_change().unwrap();
                self.assert_undo_is_rejected(&["undo", &id.to_string()], reason);
            }
            Command::PlanUndo => self.plan_undo(before),
            Command::InterruptUndo => self.interrupt_undo(before),
            Command::InstallRescued => self.install_rescued(before.find_rescued_release().unwrap()),
            Command::EditByHand
            | Command::DisableByHand
            | Command::EditAndRestore
            | Command::DeleteAndRestore
            | Command::ApplyOverEdit
            | Command::UndoBesideEdit
            | Command::UndoOverEdit
            | Command::UndoAfterDeletion
            | Command::UndoAfterRecreation
            | Command::UndoAfterRecreationByHand
            | Command::SetConcurrently
            | Command::SetRewritten
            | Command::UndoRewritten
            | Command::UndoOverRotation
            | Command::UndoBesideRotation
            | Command::AdoptCreation => execute_shared(self, command, before),
        }
    }

    /// Tries an upgrade whose schema lacks a field that the user has set, which kctl must reject.
    fn assert_upgrade_is_rejected(&mut self, release: Release) {
        self.install(release, &[], OPERATION_FAILED);
        let code = match self.gateway.setup.store {
            Store::Postgres | Store::Hybrid | Store::Posted => "CONFIG_BREAKS",
            Store::DbLess => "DECLARATIVE_CONFIG_INVALID",
        };
        assert!(
            self.output.contains(code),
            "kctl gives another reason\n{}",
            self.output
        );
    }

    fn assert_default_is_named(&mut self, release: Release) {
        let count_reloads = |gateway: &Gateway| -> usize {
            let nodes = gateway.nodes.iter();
            nodes.map(|node| gateway.cluster().sighup_count(node)).sum()
        };
        let reloads = count_reloads(&self.gateway);
        self.install(release, &[], OPERATION_FAILED);
        assert!(
            self.output.contains("config.optional"),
            "kctl does not name the default that Kong would lack\n{}",
            self.output
        );
        assert_eq!(
            count_reloads(&self.gateway),
            reloads,
            "a rejected release reloads Kong"
        );
    }

    fn assert_rehearsal_fails(&mut self, release: Release, options: &[&str]) {
        // The plugin in Go throws only for a request with a key.
        let header = format!("x-key: {}", self.model.config(Route::Busy).unwrap().key);
        let probe = ["--probe", "GET /r", "--probe-header", &header];
        self.install(release, &[options, &probe].concat(), OPERATION_FAILED);
        assert!(
            self.output.contains("REHEARSAL_FAILED"),
            "the rehearsal did not stop the release\n{}",
            self.output
        );
    }

    /// `kctl plugin try` takes neither `--local` nor `--timeout`.
    fn try_release(&mut self, release: Release, key: &str) {
        let source = self.write_source(release);
        let args = ["plugin", "try", &source, key];
        self.command_lines.push(format!("kctl {}", args.join(" ")));
        let mut command = self.gateway.cluster().command(&args);
        if let Ok(kong) = std::env::var("KCTL_TEST_KONG") {
            command.env("PATH", path_with_kong(&kong));
        }
        self.output += &KctlOutput::from(command.output().unwrap()).ok();
    }

    /// Installs a throwing release while clients send requests, so that the install fails.
    fn install_throwing(&mut self, release: Release, options: &[&str]) {
        let clients = self.start_clients();
        self.install(release, options, OPERATION_FAILED);
        assert!(
            !self.output.contains("REHEARSAL_FAILED"),
            "the release did not reach the check on traffic\n{}",
            self.output
        );
        if let [first, .., last] = clients.take_errors()[..] {
            println!("clients got errors for {:.1?}", last - first);
        }
    }

    /// Runs only the step of a removal that deletes the configurations, and aborts the removal.
    fn detach_and_abort(&mut self) {
        self.change_plugin(&["remove", NAME, "--step", "detach"], SUCCESS);
        let expected_code = match self.gateway.setup.store {
            // The abort creates the configurations in the database again. The operation then ends
            // as `Compensated`, which has the exit code of a failure.
            Store::Postgres | Store::Hybrid => OPERATION_FAILED,
            Store::DbLess | Store::Posted => SUCCESS,
        };
        self.kctl(&["operation", "abort", NAME], expected_code);
    }

    /// Runs kctl, records its command line and output, and checks its exit code.
    fn kctl(&mut self, args: &[&str], expected_code: i32) {
        let limit = self.choose_max_watch(args, expected_code);
        self.kctl_at_once(
            &[args, limit, &["--timeout", TIMEOUT]].concat(),
            expected_code,
        );
    }

    /// Limits the watch of some healthy changes. The model's state decides, so that a script replays
    /// without its seed.
    fn choose_max_watch(&self, args: &[&str], expected_code: i32) -> &'static [&'static str] {
        let has_option = matches!(
            args,
            ["apply" | "undo", ..]
                | ["plugin", "install" | "remove", ..]
                | ["config", "set" | "delete", ..]
        );
        // A retry must have the options of the interrupted command.
        let is_retry = args.contains(&"--request-id");
        // The watch must have time to find a lock-out.
        let may_lock_out = args.starts_with(&["config", "set"]) && !args.contains(&ACCEPT_DENIALS);
        if !has_option || is_retry || may_lock_out || expected_code != SUCCESS {
            return &[];
        }
        match self.model.changes.len() % 4 {
            1 => &["--max-watch", "2s"],
            3 => &["--max-watch", "0s"],
            _ => &[],
        }
    }

    /// The same for a command that waits for no operation, and so has no `--timeout`.
    fn kctl_at_once(&mut self, args: &[&str], expected_code: i32) {
        let KctlOutput {
            code,
            stdout,
            stderr,
        } = self.try_kctl(args);
        let line = self.format_command(args);
        assert_eq!(
            code, expected_code,
            "the exit code is {code}, not {expected_code}\n{line}\n{stderr}{stdout}"
        );
    }

    /// Runs kctl, records its command line and output, and checks the undo that it offers.
    fn try_kctl(&mut self, args: &[&str]) -> KctlOutput {
        let output = self.run_under_laws(args);
        let text = self.record_output(self.format_command(args), &output);
        if let Some(undo) = fixes::find_undo_line(&text) {
            self.assert_fix_is_accepted(undo);
        }
        output
    }

    /// Runs kctl, and checks the laws of [`writes`](super::writes).
    fn run_under_laws(&mut self, args: &[&str]) -> KctlOutput {
        self.assert_writes_stay();
        let output = self.gateway.kctl(args);
        let line = self.format_command(args);
        let text = format!("$ {line}\n{}{}", output.stderr, output.stdout);
        if fixes::is_reading(args) {
            let now = Snapshot::take(&self.gateway);
            assert!(
                now == self.acknowledged,
                "a command that reads has written\n{text}\nbefore: {:?}\nafter: {now:?}",
                self.acknowledged
            );
        } else {
            self.assert_only_plan_is_written(&text);
        }
        output
    }

    /// Returns all that the command has printed.
    fn record_output(&mut self, line: String, output: &KctlOutput) -> String {
        let text = format!("{}{}", output.stderr, output.stdout);
        println!("$ {line}\n{text}");
        self.command_lines.push(line);
        self.output += &text;
        text
    }

    fn format_command(&self, args: &[&str]) -> String {
        format!("kctl {}", args.join(" "))
            .replace(self.gateway.cluster().temp().to_str().unwrap(), ".")
    }

    /// Runs `kctl plugin ARGS` for all nodes, without a prompt.
    fn change_plugin(&mut self, args: &[&str], expected_code: i32) {
        self.kctl(&self.build_plugin_args(args), expected_code);
    }

    fn build_plugin_args<'a>(&self, args: &[&'a str]) -> Vec<&'a str> {
        let target: &[&str] = if self.gateway.setup.control == Control::Cluster {
            &["--all-nodes"]
        } else {
            &[]
        };
        [&["plugin"], args, target, &["-y"]].concat()
    }

    fn write_source(&self, release: Release) -> String {
        write_release(self.gateway.cluster().temp(), self.gateway.setup, release)
            .display()
            .to_string()
    }

    fn install(&mut self, release: Release, options: &[&str], expected_code: i32) {
        let source = self.write_source(release);
        self.change_plugin(&[&["install", &source], options].concat(), expected_code);
    }

    fn install_with_options(&mut self, release: Release, priority: u64) {
        let priority = priority.to_string();
        let mut options = vec!["--priority", &priority];
        if self.gateway.setup.language == Language::Go {
            options.extend(["--server-args", "strict"]);
        }
        self.install(release, &options, SUCCESS);
    }

    fn delete_config(&mut self, route: Route) {
        self.kctl(
            &["config", "delete", NAME, "--route", route.as_str(), "-y"],
            SUCCESS,
        );
    }

    fn set_config(&mut self, route: Route, value: &str) {
        self.try_config(route, &[value, ACCEPT_DENIALS], SUCCESS);
    }

    fn try_config(&mut self, route: Route, args: &[&str], expected_code: i32) {
        let plugin = route.plugin().as_str();
        let route = route.as_str();
        self.kctl(
            &[&["config", "set", plugin], args, &["--route", route, "-y"]].concat(),
            expected_code,
        );
    }

    fn write_apply_file(&self, file: &ApplyFile) -> PathBuf {
        write_file(self.gateway.cluster().temp(), self.gateway.setup, file)
    }

    fn apply(&mut self, file: &ApplyFile, options: &[&str]) {
        self.apply_path(&self.write_apply_file(file), options);
    }

    /// `diff` must find differences before `apply`, and none after it.
    fn apply_path(&mut self, path: &Path, options: &[&str]) {
        let path = path.to_str().unwrap();
        let diff = [&["diff", "-f", path, "--exit-code"], options].concat();
        self.kctl_at_once(&diff, FINDINGS);
        self.reviewed_plan = self.output.clone();
        self.kctl(
            &[
                &["apply", "-f", path, "-y", ACCEPT_DENIALS, ACCEPT_OPENINGS],
                options,
            ]
            .concat(),
            SUCCESS,
        );
        self.kctl_at_once(&diff, SUCCESS);
    }

    fn configure_by_hand(&mut self, key: &str) {
        let path = format!("/routes/{}/plugins", Route::ByHand);
        let mut body = json!({"name": NAME, "config": {"word": key}});
        if self.gateway.setup.store == Store::Posted {
            body["route"] = Route::ByHand.as_str().into();
            write_by_hand(self, "POST /config", |gateway| gateway.post_config(&[body]));
        } else {
            write_by_hand(self, &format!("POST {path}"), |gateway| {
                create(&gateway.nodes[0], &path, body);
            });
        }
        self.wait_for_right_answers();
    }

    /// Kong does not report when all workers have another tool's write, so this requires many
    /// correct rounds.
    fn wait_for_right_answers(&self) {
        until("all workers to have the configuration", || {
            (0..CORRECT_ROUNDS)
                .all(|_| checks::find_wrong_answer(&self.gateway, &self.model).is_none())
                .then_some(())
        });
    }

    fn start_clients(&self) -> Clients {
        // Without a key, these clients would look like a lock-out by the last change.
        let key = self
            .model
            .config(Route::Busy)
            .map_or("none", |config| &config.key);
        let clients = Clients::start_with_headers(
            self.gateway.proxies(),
            &format!("/{}", Route::Busy),
            &format!("X-Key: {key}\r\n"),
        );
        until("traffic", || {
            (clients.fewest_requests() >= WARM_UP_REQUESTS).then_some(())
        });
        clients
    }

    /// Forces a throwing release onto all nodes, waits until `status` reports it, and undoes it.
    fn harm_and_undo(&mut self, release: Release) {
        self.install(release, &["--no-traffic-check"], SUCCESS);
        let _clients = self.start_clients();
        let status = until("status to name the harm", || {
            let status = self.gateway.status();
            checks::assert_fixes_parse(&status);
            let codes = checks::problem_codes(&status);
            (codes.contains(&"PLUGIN_THROWS") || codes.contains(&"PLUGIN_SERVER_DOWN"))
                .then_some(status)
        });
        for fix in harm::list_fixes(&status) {
            self.assert_fix_is_accepted(fix);
        }
        self.kctl(&["undo", "--plugin", NAME, "--yes"], SUCCESS);
    }

    /// Runs `kctl ARGS` until it pauses after its first wave of nodes, and aborts it.
    fn abort_after_canary(&mut self, args: &[&str]) {
        let args = [args, &["--pause-after", "canary"]].concat();
        match self.gateway.setup.control {
            Control::Local => self.kctl(&args, IN_PROGRESS),
            Control::Cluster => {
                self.kctl(&[&args[..], &["--detach"]].concat(), SUCCESS);
                self.gateway
                    .cluster()
                    .wait_for_reason(NAME, "CANARY_PAUSED");
            }
        }
        self.kctl(&["operation", "abort", NAME], SUCCESS);
    }
}

//! Runs each command as a user would, and checks the laws after it.

use kctl_tests::clients::Clients;
use kctl_tests::cluster::KctlOutput;
use kctl_tests::go::NAME;
use kctl_tests::until;
use serde_json::json;

use super::checks;
use super::gateway::{Gateway, create};
use super::model::{File, Flaw, Model, Release, Route};
use super::releases::{write_file, write_release};
use super::script::{Command, Connections, Control, Setup, Store};
use super::websockets::Websocket;

/// Exit codes.
const DONE: i32 = 0;
const TAKEN_BACK: i32 = 3;
const UNFINISHED: i32 = 8;

/// No command needs so long, unless it waits for a client.
const TIMEOUT: &str = "100s";
/// The default of `max_old_generations`. With so many sets of old workers, an ordinary change rightly waits.
const MOST_OLD_SETS: usize = 4;
/// So many requests show kctl that a node has traffic.
const WARM_UP_REQUESTS: u64 = 40;

pub struct User {
    /// One for each proxy, from each change of the release. They close before Kong stops.
    websockets: Vec<Vec<Websocket>>,
    pub gateway: Gateway,
    model: Model,
    last_command: Option<Command>,
    command_lines: Vec<String>,
    /// What kctl has printed during the present command.
    output: String,
}

impl User {
    pub fn of(setup: Setup) -> Self {
        Self {
            websockets: Vec::new(),
            gateway: Gateway::start(setup),
            model: Model::new(setup),
            last_command: None,
            command_lines: Vec::new(),
            output: String::new(),
        }
    }

    pub fn take_command_lines(&mut self) -> Vec<String> {
        std::mem::take(&mut self.command_lines)
    }

    pub fn run(&mut self, command: Command) {
        assert!(
            self.model.allows(command),
            "the script cannot {command} here"
        );
        let before = self.model.clone();
        self.model.follow(command);
        self.output.clear();
        self.move_websockets(command);
        self.act(command, &before);
        self.last_command = Some(command);

        checks::assert_served(&self.gateway, &self.model);
        assert!(
            self.websockets.iter().flatten().all(Websocket::echoes),
            "{command} has cut a websocket"
        );
        let has_lost_field = self.model.release().is_some() && !self.model.has_extra();
        if has_lost_field && let Some(extra) = before.chosen_extra() {
            let is_shown = self.output.contains(&format!("config.extra = {extra}"));
            assert!(
                is_shown,
                "kctl does not show the value that it drops\n{}",
                self.output
            );
        }
        checks::assert_commands_parse(&self.output);
        checks::assert_at_rest(&self.gateway, &self.model, !self.websockets.is_empty());
    }

    /// Tries a throwing release while no client closes its websocket, and gives up.
    pub fn assert_change_waits_for_old_workers(&mut self) {
        let _clients = self.start_clients();
        self.install(
            self.model.new_release(Some(Flaw::Throws)),
            &["--detach"],
            DONE,
        );
        self.gateway
            .cluster()
            .waits_for(NAME, "TOO_MANY_OLD_WORKERS");
        checks::assert_served(&self.gateway, &self.model);

        self.kctl(&["operation", "abort", NAME], DONE);
        checks::assert_served(&self.gateway, &self.model);
        checks::assert_at_rest(&self.gateway, &self.model, true);
    }

    /// Opens one more websocket before a reload. Clients leave only where kctl is right to wait for them.
    fn move_websockets(&mut self, command: Command) {
        let is_fix = self.last_command == Some(Command::InstallThrowing);
        let limit = match command {
            _ if self.gateway.setup.connections == Connections::Short => return,
            Command::Disable | Command::Remove | Command::Restart => {
                return self.websockets.clear();
            }
            Command::Undo | Command::UndoToFirst | Command::UndoAndAbort | Command::Enable => {
                usize::MAX
            }
            Command::Install if is_fix => MOST_OLD_SETS + 1,
            Command::Install
            | Command::ChangeSchema
            | Command::InstallThrowing
            | Command::InstallBroken
            | Command::HarmAndUndo
            | Command::CanaryAndAbort
            | Command::Apply
            | Command::ApplyFormer => MOST_OLD_SETS,
            _ => return,
        };
        while self.websockets.len() >= limit {
            self.websockets.remove(0);
        }
        self.websockets
            .push(self.gateway.proxies().iter().map(Websocket::open).collect());
    }

    fn act(&mut self, command: Command, before: &Model) {
        let key = format!("key={}", before.new_key());
        let has_database = self.gateway.setup.store != Store::DbLess;
        match command {
            Command::Install => self.install(before.new_release(None), &[], DONE),
            Command::ChangeSchema if before.chosen_extra().is_some() => {
                self.install(before.new_schema(), &[], TAKEN_BACK);
                let code = if has_database {
                    "CONFIG_BREAKS"
                } else {
                    "DECLARATIVE_CONFIG_INVALID"
                };
                assert!(
                    self.output.contains(code),
                    "kctl gives another reason\n{}",
                    self.output
                );
            }
            Command::ChangeSchema => self.install(before.new_schema(), &[], DONE),
            Command::InstallThrowing => {
                let clients = self.start_clients();
                self.install(before.new_wide_release(Some(Flaw::Throws)), &[], TAKEN_BACK);
                if let [first, .., last] = clients.take_errors()[..] {
                    println!("clients got errors for {:.1?}", last - first);
                }
            }
            Command::InstallBroken => {
                let unchecked = ["--no-lint", "--preflight", "parse"];
                self.install(
                    before.new_wide_release(Some(Flaw::DoesNotStart)),
                    &unchecked,
                    TAKEN_BACK,
                );
            }
            Command::HarmAndUndo => self.harm_and_undo(before.new_wide_release(Some(Flaw::Throws))),
            Command::CanaryAndAbort => {
                let source = self.write(before.new_wide_release(None));
                self.abort_after_canary(&["install", &source]);
            }
            Command::UndoAndAbort => self.abort_after_canary(&["undo", NAME]),
            Command::DetachAndAbort => {
                self.change_plugin(&["remove", NAME, "--step", "detach"], DONE);
                // An abort that re-creates entities ends as compensated.
                self.kctl(
                    &["operation", "abort", NAME],
                    if has_database { TAKEN_BACK } else { DONE },
                );
            }
            Command::SetKey => self.set(Route::Busy, &key),
            Command::SetIdleKey => self.set(Route::Idle, &key),
            Command::SetExtra => self.set(Route::Busy, &format!("extra={}", before.new_extra())),
            Command::ResetExtra => self.set(Route::Busy, "extra=null"),
            Command::ConfigureByHand => self.configure_by_hand(&before.new_key()),
            Command::UndoConfig => self.kctl(&["config", "undo"], DONE),
            Command::Apply => self.apply(&before.new_file()),
            Command::ApplyFormer => self.apply(before.oldest_file.as_ref().unwrap()),
            Command::Disable => self.change_plugin(&["disable", NAME], DONE),
            Command::Enable => self.kctl(&["plugin", "enable", NAME], DONE),
            Command::Remove => self.change_plugin(&["remove", NAME], DONE),
            Command::Undo => self.change_plugin(&["undo", NAME], DONE),
            Command::UndoToFirst => self.change_plugin(&["undo", NAME, "--to", "1"], DONE),
            Command::Restart => {
                self.command_lines.push("kong restart".to_owned());
                self.gateway.restart();
            }
        }
    }

    fn kctl(&mut self, args: &[&str], expected: i32) {
        let line = format!("kctl {}", args.join(" "))
            .replace(self.gateway.cluster().temp().to_str().unwrap(), ".");
        self.command_lines.push(line.clone());
        let KctlOutput { code, out, err } =
            self.gateway.kctl(&[args, &["--timeout", TIMEOUT]].concat());
        println!("$ {line}\n{err}{out}");
        assert!(
            code == expected,
            "the exit code is {code}, not {expected}\n{line}\n{err}{out}"
        );
        self.output += &(err + &out);
    }

    fn change_plugin(&mut self, args: &[&str], expected: i32) {
        let target: &[&str] = if self.gateway.setup.control == Control::Cluster {
            &["--all-nodes"]
        } else {
            &[]
        };
        self.kctl(&[&["plugin"], args, target, &["-y"]].concat(), expected);
    }

    fn write(&self, release: Release) -> String {
        write_release(
            self.gateway.cluster().temp(),
            self.gateway.setup.language,
            release,
        )
        .display()
        .to_string()
    }

    fn install(&mut self, release: Release, options: &[&str], expected: i32) {
        let source = self.write(release);
        self.change_plugin(&[&["install", &source], options].concat(), expected);
    }

    fn set(&mut self, route: Route, value: &str) {
        self.kctl(
            &[
                "config",
                "set",
                NAME,
                value,
                "--route",
                route.as_str(),
                "-y",
            ],
            DONE,
        );
    }

    fn apply(&mut self, file: &File) {
        let path = write_file(
            self.gateway.cluster().temp(),
            self.gateway.setup.language,
            file,
        );
        self.kctl(
            &["apply", "-f", path.to_str().unwrap(), "--prune", "-y"],
            DONE,
        );
    }

    fn configure_by_hand(&mut self, key: &str) {
        let path = format!("/routes/{}/plugins", Route::ByHand);
        self.command_lines.push(format!("POST {path}"));
        create(
            &self.gateway.nodes[0],
            &path,
            json!({"name": NAME, "config": {"key": key}}),
        );
        // Nothing tells when the last worker has it, except many answers in a row.
        until("all workers to have the configuration", || {
            (0..20)
                .all(|_| checks::find_wrong_answer(&self.gateway, &self.model).is_none())
                .then_some(())
        });
    }

    fn start_clients(&self) -> Clients {
        let clients = Clients::of(self.gateway.proxies());
        until("traffic", || {
            (clients.fewest_requests() >= WARM_UP_REQUESTS).then_some(())
        });
        clients
    }

    fn harm_and_undo(&mut self, release: Release) {
        self.install(release, &["--no-traffic-check"], DONE);
        let _clients = Clients::of(self.gateway.proxies());
        until("status to name the harm", || {
            let status = self.gateway.status();
            checks::assert_fixes_parse(&status);
            let named = checks::problems(&status);
            (named.contains(&"PLUGIN_THROWS") || named.contains(&"PLUGIN_SERVER_DOWN"))
                .then_some(())
        });
        self.change_plugin(&["undo", NAME], DONE);
    }

    fn abort_after_canary(&mut self, args: &[&str]) {
        let args = [args, &["--pause-after", "canary"]].concat();
        match self.gateway.setup.control {
            Control::Local => self.change_plugin(&args, UNFINISHED),
            Control::Cluster => {
                self.change_plugin(&[&args[..], &["--detach"]].concat(), DONE);
                self.gateway.cluster().waits_for(NAME, "CANARY_PAUSED");
            }
        }
        self.kctl(&["operation", "abort", NAME], DONE);
    }
}

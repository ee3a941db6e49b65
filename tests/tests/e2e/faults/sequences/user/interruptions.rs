//! Interrupts a command with a signal. Its change must still end whole, and be one change.

use std::fs::{self, File};
use std::process::Stdio;

use kctl_tests::exit_code::SUCCESS;
use kctl_tests::{process, until};
use serde_json::json;

use super::super::model::Model;
use super::super::script::Command;
use super::User;

/// About as many lines as a change of several steps prints on stderr.
const PROGRESS_LINES: u64 = 12;

impl User {
    pub(super) fn interrupt_apply(&mut self, before: &Model) {
        let (file, option) = if before.allows(Command::ApplyMixed) {
            (before.new_mixed_file(), Some("--prune-plugins"))
        } else {
            (before.new_neighbours_file(), None)
        };
        let path = self.write_apply_file(&file);
        let mut args = vec![
            "apply",
            "-f",
            path.to_str().unwrap(),
            "-y",
            super::ACCEPT_DENIALS,
            super::ACCEPT_OPENINGS,
        ];
        args.extend(option);
        self.interrupt(&args, &[]);
    }

    pub(super) fn interrupt_undo(&mut self, before: &Model) {
        let id = before.changes.len();
        // An `apply` is recognized by its files. A repeated undo needs its request id.
        let request_id = format!("00000000-0000-4000-8000-{id:012}");
        self.interrupt(&["undo", &id.to_string()], &["--request-id", &request_id]);
    }

    /// Interrupts the command, and then repeats it or only waits for its change.
    fn interrupt(&mut self, args: &[&str], retry_options: &[&str]) {
        let mut dice = self.model.dice();
        let signal = *dice.pick(&["INT", "KILL"]);
        let lines = usize::try_from(dice.below(PROGRESS_LINES)).unwrap();
        let repeats_at_once = *dice.pick(&[true, false]);

        // The signal may come before the command has printed its plan.
        let dry_run = [args, &["--dry-run"]].concat();
        self.reviewed_plan = self.run_under_laws(&dry_run).stdout;

        let args = &[args, retry_options].concat();
        self.run_until_signal(args, lines, signal);
        if repeats_at_once || !self.wait_for_change() {
            self.kctl(args, SUCCESS);
        }
    }

    /// Sends the signal once kctl has printed so many lines, unless it ends before that.
    fn run_until_signal(&mut self, args: &[&str], lines: usize, signal: &str) {
        let line = format!(
            "{} (SIG{signal} after {lines} lines)",
            self.format_command(args)
        );
        // The children of a killed `--local` could keep a pipe open.
        let log = self.gateway.cluster().temp().join("interrupted.log");
        let read_log = || fs::read_to_string(&log).unwrap_or_default();
        let mut command = self.gateway.command(args);
        command
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(File::create(&log).unwrap());
        let mut child = command.spawn().unwrap();

        // The pid stays the child's until `wait`, even if it has ended.
        let pid = json!(child.id());
        until("the moment for the signal", || {
            let has_ended = process::state(&pid) == process::State::Ended;
            (has_ended || read_log().lines().count() >= lines).then_some(())
        });
        process::signal(&pid, signal);
        process::wait_for_exit(&pid);
        let status = child.wait().unwrap();
        println!("$ {line}\n{}{status}", read_log());
        self.command_lines.push(line);
    }

    /// Returns `false` if the signal came before the change began.
    fn wait_for_change(&self) -> bool {
        until("the interrupted change to end", || {
            let history = self.gateway.json(&["history"]);
            let newest = &history[0];
            (newest["outcome"] != "running").then(|| newest["id"] == self.model.changes.len())
        })
    }
}

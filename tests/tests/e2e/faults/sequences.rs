//! Runs random sequences of a user's commands through the real executable.
//!
//! A *script* names a setup of Kong and the commands. After each command, Kong's clients must get
//! the answers that a model predicts, and the invariants of [`checks`] and [`writes`] must hold. A
//! script that fails is shrunk, and printed in a form that can be run again.
//!
//! In a script's text, the first five words are the setup: datastore, mode of kctl, language of the
//! plugin, number of routes, and kind of traffic. An optional sixth word is the layout of users on
//! the node. Each further word is a command.
//!
//! To add a command, give it a word in [`script`], its rules in [`model`], and its command line in
//! [`user`].

mod checks;
mod gateway;
mod history;
mod model;
mod other_tool;
mod releases;
mod rewriting;
mod script;
mod user;
mod websockets;
mod writes;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Once;
use std::time::Instant;

use kctl_tests::cluster::use_kctl_binary;
use kctl_tests::go;
use kctl_tests::random::env_number;

use script::{Command, Language, Repertoire, Script};
use user::User;

/// The length of the sequences with fixed seeds.
const COMMANDS: usize = 12;

/// A script that broke an invariant.
struct Failure {
    /// The script, up to and including the command that failed.
    script: Script,
    /// For each command of the script, the command lines that the user typed.
    command_lines: Vec<Vec<String>>,
    /// The panic message. Its first line names the invariant.
    message: String,
}

impl Failure {
    fn has_same_cause(&self, other: &Self) -> bool {
        self.script.commands.last() == other.script.commands.last()
            && self.message.lines().next() == other.message.lines().next()
    }
}

/// Lets `KCTL_TEST_EXECUTABLE` replace this build, as the command, the member and the agents.
fn choose_executable() {
    static CHOICE: Once = Once::new();
    if let Some(path) = std::env::var_os("KCTL_TEST_EXECUTABLE") {
        CHOICE.call_once(|| use_kctl_binary(path.into()));
    }
}

/// Runs the commands, and at the end checks the [`history`].
fn run_script(script: &Script) -> Result<(), Failure> {
    choose_executable();
    let mut commands = script.commands.clone();
    commands.push(Command::History);
    let mut user = User::start(script.setup);
    let mut command_lines = Vec::new();
    for command in &commands {
        let outcome = catch_unwind(AssertUnwindSafe(|| user.run(*command)));
        command_lines.push(user.take_command_lines());
        if let Err(panic) = outcome {
            user.gateway.print_logs();
            let script = Script {
                setup: script.setup,
                commands: commands[..command_lines.len()].to_vec(),
            };
            let message = panic.downcast_ref::<String>().cloned().unwrap_or_default();
            return Err(Failure {
                script,
                command_lines,
                message,
            });
        }
    }
    Ok(())
}

/// Leaves commands out while the script still fails in the same way. Each try needs a new gateway,
/// so their number is limited.
fn shrink(mut failure: Failure) -> Failure {
    let mut rejected_scripts = Vec::new();
    for _ in 0..env_number("KCTL_TEST_SHRINKS", 6) {
        let Some(shorter) = failure
            .script
            .shrink_candidates()
            .find(|script| !rejected_scripts.contains(script))
        else {
            break;
        };
        match run_script(&shorter) {
            Err(new_failure) if new_failure.has_same_cause(&failure) => failure = new_failure,
            _ => rejected_scripts.push(shorter),
        }
    }
    failure
}

/// Runs the script. If it fails, shrinks it and panics with a command that repeats the failure.
fn assert_passes(script: &Script) {
    if script.setup.language == Language::Go && !go::can_build() {
        return;
    }
    let start = Instant::now();
    let Err(failure) = run_script(script) else {
        println!(
            "{} commands passed in {:.0?} on {}: {}",
            script.commands.len(),
            start.elapsed(),
            script.setup,
            script.describe_counts()
        );
        return;
    };

    let Failure {
        script,
        command_lines,
        message,
    } = shrink(failure);
    let mut text = script.setup.to_string();
    for (command, lines) in script.commands.iter().zip(command_lines) {
        text += &format!("\n{:18} # {}", command.as_str(), lines.join("; "));
    }
    panic!(
        "{message}\n\n\
         KCTL_TEST_SCRIPT='{text}\n\
         ' ./tests/run sequences::a_given_script --run-ignored all\n"
    );
}

/// One test for each seed, so that they run side by side.
macro_rules! fixed_seeds {
    ($($name:ident: $seed:literal,)+) => { $(
        #[test]
        fn $name() {
            assert_passes(&Script::random($seed, COMMANDS, Repertoire::Basic));
        }
    )+ };
}

fixed_seeds! {
    seed_0_keeps_the_invariants: 0,
    seed_1_keeps_the_invariants: 1,
    seed_2_keeps_the_invariants: 2,
    seed_3_keeps_the_invariants: 3,
    seed_4_keeps_the_invariants: 4,
    seed_5_keeps_the_invariants: 5,
    seed_12_keeps_the_invariants: 12,
}

/// Each install leaves a set of old nginx workers, which a websocket keeps alive. The throwing
/// release reaches kctl's limit of four sets, yet its rollback and the next install must not wait.
#[test]
fn a_rollback_and_the_fix_pass_the_limit_on_old_workers() {
    assert_passes(&Script::parse(
        "postgres cluster lua few-routes websockets
         install set-key install install install-throwing install",
    ));
}

#[test]
fn an_upgrade_does_not_begin_at_the_limit_on_old_workers() {
    let script = Script::parse(
        "postgres cluster lua few-routes websockets install set-key install install install",
    );
    let mut user = User::start(script.setup);
    for command in script.commands {
        user.run(command);
    }
    user.assert_change_waits_for_old_workers();
}

#[test]
fn a_declarative_file_has_its_configurations_again_when_the_command_ends() {
    assert_passes(&Script::parse(
        "db-less local lua 1000-routes short-requests
         install set-key remove undo detach-and-abort disable enable",
    ));
}

#[test]
fn a_value_that_an_undo_drops_returns_with_its_field() {
    for store in ["postgres", "db-less"] {
        assert_passes(&Script::parse(&format!(
            "{store} cluster lua few-routes short-requests
             install set-key change-schema set-extra undo set-key restart undo reset-extra"
        )));
    }
}

#[test]
fn no_release_misses_a_default_in_a_cached_configuration() {
    for store in ["posted", "hybrid"] {
        assert_passes(&Script::parse(&format!(
            "{store} cluster lua few-routes short-requests
             install configure-by-hand add-optional-default change-schema change-schema undo"
        )));
    }
}

#[test]
fn a_former_file_applies_after_a_prune_and_a_removal() {
    assert_passes(&Script::parse(
        "db-less cluster lua few-routes short-requests
         apply apply install prune undo apply-former apply-empty prune apply-former",
    ));
}

#[test]
fn a_given_priority_follows_upgrades_files_and_undos() {
    for language in ["lua", "go"] {
        assert_passes(&Script::parse(&format!(
            "postgres cluster {language} few-routes short-requests
             apply install-with-options set-idle-key delete-idle-config undo-newest
             apply-former install undo undo-to-first"
        )));
    }
}

#[test]
fn traffic_stops_a_release_whose_rehearsal_was_accepted() {
    assert_passes(&Script::parse(
        "postgres local lua few-routes short-requests install set-key accept-rehearsal install",
    ));
}

#[test]
fn a_value_that_fails_its_rehearsal_leaves_no_trace() {
    assert_passes(&Script::parse(
        "hybrid cluster lua few-routes short-requests
         apply-neighbours fail-config-rehearsal rehearse-diff apply-latent",
    ));
}

#[test]
fn an_undo_does_not_return_to_a_value_that_threw() {
    assert_passes(&Script::parse(
        "db-less cluster lua few-routes short-requests
         apply-neighbours set-throwing-key undo-rejected",
    ));
}

#[test]
fn the_fix_ends_the_harm_of_a_release_that_came_with_values() {
    assert_passes(&Script::parse(
        "postgres cluster lua few-routes short-requests
         apply-neighbours apply-latent trigger-and-fix undo-rejected install-rescued",
    ));
}

#[test]
fn whole_changes_survive_signals_and_are_undone_in_any_order() {
    assert_passes(&Script::parse(
        "hybrid cluster lua few-routes short-requests
         apply-neighbours interrupt-apply interrupt-undo set-latent-key set-right-key
         trigger-and-fix undo-older undo-rejected",
    ));
}

#[test]
fn edits_through_the_admin_api_stay_until_a_plan_replaces_them() {
    assert_passes(&Script::parse(
        "postgres cluster lua few-routes short-requests
         apply-neighbours disable-by-hand set-throwing-key set-right-key undo-newest
         undo-beside-edit set-concurrently apply-over-edit",
    ));
}

#[test]
fn an_undo_stops_at_a_later_write_and_its_hint_overwrites_it() {
    assert_passes(&Script::parse(
        "postgres cluster lua few-routes short-requests
         undo-after-recreation undo-after-recreation-by-hand undo-over-edit
         undo-after-deletion",
    ));
}

#[test]
fn a_deployed_file_stays_until_a_plan_replaces_its_values() {
    assert_passes(&Script::parse(
        "db-less local lua few-routes short-requests
         edit-by-hand install set-key undo-beside-edit undo-over-edit edit-and-restore
         delete-and-restore",
    ));
}

#[test]
fn values_that_kong_rewrites_survive_both_writers_in_a_database() {
    assert_passes(&Script::parse(
        "postgres cluster lua few-routes short-requests
         undo-over-rotation undo-beside-rotation adopt-creation",
    ));
}

#[test]
fn values_that_kong_rewrites_survive_both_writers_in_a_file() {
    assert_passes(&Script::parse(
        "db-less local lua few-routes short-requests
         undo-over-rotation adopt-creation undo-rewritten",
    ));
}

#[test]
#[ignore = "takes long; tests/scripts/soak runs it"]
fn many_seeds_keep_the_invariants() {
    assert_seeds_pass(Repertoire::All);
}

#[test]
#[ignore = "takes long"]
fn seeds_with_other_writers_keep_the_invariants() {
    assert_seeds_pass(Repertoire::OtherWriters);
}

fn assert_seeds_pass(repertoire: Repertoire) {
    let first = env_number("KCTL_TEST_SEED", 0);
    let length = env_number("KCTL_TEST_COMMANDS", 25).try_into().unwrap();
    for seed in first..first + env_number("KCTL_TEST_SEQUENCES", 40) {
        let script = Script::random(seed, length, repertoire);
        println!("seed {seed}: {}", script.setup);
        assert_passes(&script);
    }
}

#[test]
#[ignore = "needs KCTL_TEST_SCRIPT"]
fn a_given_script_keeps_the_invariants() {
    assert_passes(&Script::parse(
        &std::env::var("KCTL_TEST_SCRIPT").expect("KCTL_TEST_SCRIPT"),
    ));
}

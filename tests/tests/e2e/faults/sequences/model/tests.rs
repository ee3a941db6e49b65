//! Checks the model's verdicts and the choice of commands, without a Kong.

use super::super::script::{Command, Repertoire, Script};
use super::changes::{KEPT_CHANGES, Rejection, Verdict};
use super::{Model, Plugin, Route};

fn play(commands: &str) -> Model {
    let script = Script::parse(&format!(
        "postgres cluster lua few-routes short-requests {commands}"
    ));
    let mut model = Model::new(script.setup);
    for command in script.commands {
        assert!(model.allows(command), "{command} in: {commands}");
        model.advance(command);
    }
    model
}

#[test]
fn an_undo_restores_the_state_before_its_change() {
    let start = "apply apply-neighbours";
    for command in ["apply", "apply-mixed", "apply-empty", "set-key", "remove"] {
        let undone = play(&format!("{start} {command} undo-newest"));
        assert_eq!(undone.state(), play(start).state(), "{command}");
    }
}

#[test]
fn the_fix_keeps_a_later_change_that_conflicts() {
    let model = play("apply-neighbours apply-latent set-right-key trigger-and-fix");
    assert_eq!(model.running(Plugin::Left).unwrap().version(), "1.1.0");
    assert_eq!(model.config(Route::Left).unwrap().key, "key-1");
    assert_eq!(model.config(Route::Right).unwrap().key, "key-3");
}

#[test]
fn each_rejected_undo_has_its_reason() {
    let many_installs = "install ".repeat(KEPT_CHANGES + 1);
    for (commands, id, reason) in [
        ("install set-key", 1, Rejection::Conflict),
        ("apply set-key set-key", 2, Rejection::Conflict),
        ("apply harm-and-undo", 3, Rejection::ReturnsToHarm),
        ("apply set-key undo-newest", 2, Rejection::NothingToUndo),
        ("install-broken", 1, Rejection::NothingToUndo),
        (many_installs.as_str(), 1, Rejection::Forgotten),
    ] {
        let model = play(commands);
        assert_eq!(
            model.judge_undo(&model.changes[id - 1]),
            Verdict::Rejected(reason),
            "{commands}"
        );
    }
}

#[test]
fn random_scripts_reach_every_command() {
    let drawn: Vec<_> = (0..100)
        .flat_map(|seed| Script::random(seed, 50, Repertoire::All).commands)
        .collect();
    for command in Command::ALL {
        assert!(drawn.contains(command), "{command}");
    }
}

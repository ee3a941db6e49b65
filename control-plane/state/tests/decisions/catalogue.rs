//! Tests how releases enter and leave the catalogue.

use kctl_admission::prune;
use kctl_protocol::codes::Code;
use kctl_protocol::proto::v1;
use kctl_protocol::time::Timestamp;
use kctl_state::state::model::Release;
use kctl_state::state::{Command, apply};

use crate::admission::{PLUGIN, digest_of, empty_release};
use crate::world::{World, log_stamp};

fn build_release(plugin: &str, version: &str) -> Release {
    empty_release(
        plugin.parse().unwrap(),
        version,
        digest_of(version),
        Timestamp(0),
    )
}

/// Applies the command, and returns the verbs of its audit records.
fn commit(world: &mut World, command: Command) -> Vec<String> {
    let known_records = world.state.audit.recent.len();
    let at = log_stamp(world.state.generation + 1, world.now);
    apply(&mut world.state, at, command).unwrap();
    let records = world.state.audit.recent.iter().skip(known_records);
    records.map(|record| record.verb.to_string()).collect()
}

fn upload(world: &mut World, release: Release) -> Vec<String> {
    commit(world, Command::RegisterRelease { release })
}

#[test]
fn a_new_signature_of_a_known_release_is_audited_once() {
    let mut world = World::new(1, 1);
    let mut release = build_release(PLUGIN, "1.0.0");
    assert_eq!(upload(&mut world, release.clone()), ["release.register"]);

    release.signatures.insert("a signature".into());
    assert_eq!(upload(&mut world, release.clone()), ["release.sign"]);
    assert!(upload(&mut world, release).is_empty());
}

fn prune_all() -> v1::PruneRequest {
    v1::PruneRequest {
        request_id: "0195E3A8-0000-7000-8000-00000000000A".into(),
        keep: Some(0),
        ..Default::default()
    }
}

#[test]
fn a_repeated_prune_gets_the_first_answer_and_spares_later_uploads() {
    let mut world = World::new(1, 1);
    upload(&mut world, build_release("one", "1.0.0"));
    upload(&mut world, build_release("two", "2.0.0"));
    let first = prune::plan(world.sources(), &prune_all()).unwrap();
    assert_eq!(
        commit(&mut world, first.commands[0].clone()),
        ["release.prune"; 2]
    );
    assert!(world.state.releases.is_empty());

    upload(&mut world, build_release("one", "1.0.0"));
    upload(&mut world, build_release("three", "3.0.0"));
    let retry = prune::plan(world.sources(), &prune_all()).unwrap();
    assert_eq!(retry.response, first.response);
    assert!(retry.commands.is_empty());

    // Both tries may have passed admission before either was committed.
    assert!(commit(&mut world, first.commands[0].clone()).is_empty());
    assert_eq!(world.state.releases.len(), 2);

    let other = v1::PruneRequest {
        keep: Some(1),
        ..prune_all()
    };
    let fault = prune::plan(world.sources(), &other).unwrap_err();
    assert_eq!(fault.code, Code::REQUEST_ID_REUSED);
}

#[test]
fn the_retry_of_a_prune_that_found_nothing_deletes_nothing() {
    let mut world = World::new(1, 1);
    let first = prune::plan(world.sources(), &prune_all()).unwrap();
    commit(&mut world, first.commands[0].clone());

    upload(&mut world, build_release(PLUGIN, "1.0.0"));
    let retry = prune::plan(world.sources(), &prune_all()).unwrap();
    assert!(retry.commands.is_empty());
}

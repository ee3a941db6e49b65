//! Tests how releases enter and leave the catalogue.

use kctl_core::state::model::Release;
use kctl_core::state::{Command, apply};
use kctl_shared::level::Level;
use kctl_shared::time::Timestamp;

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
fn a_new_signature_of_a_known_release_is_audited_once_from_level_six() {
    for (level, expected) in [(Level::FIVE, vec![]), (Level::SIX, vec!["release.sign"])] {
        let mut world = World::new(1, 1);
        world.state.feature_level = level;
        let mut release = build_release(PLUGIN, "1.0.0");
        assert_eq!(upload(&mut world, release.clone()), ["release.register"]);

        release.signatures.insert("a signature".into());
        assert_eq!(upload(&mut world, release.clone()), expected);
        assert!(upload(&mut world, release).is_empty());
    }
}

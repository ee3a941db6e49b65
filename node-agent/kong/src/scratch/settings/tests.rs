use std::sync::Arc;
use std::time::Duration;

use super::*;
use crate::identity::{IdentitySource, KongIdentity};
use crate::installation::cli::KongCli;

fn read_settings(variable: &str) -> Settings {
    let identity = KongIdentity {
        source: IdentitySource::Master,
        variables: Environment::from([(variable.to_owned(), "x".to_owned())]),
        ..KongIdentity::own()
    };
    let launcher = Launcher {
        cli: &KongCli::new(Path::new("kong"), Arc::new(identity)),
        dialect: Dialect::default(),
        prefix: Path::new("/prefix"),
        working_dir: Path::new("/"),
        environment: &Environment::new(),
        timeout: Duration::ZERO,
        required_memory: 0,
    };
    Settings::new(&launcher, b"plugins = bundled\n").unwrap()
}

#[test]
fn a_rehearsal_inherits_a_variable_or_names_it() {
    for (name, is_inherited) in [
        ("REGION", true),
        ("KONG_DATADOG_AGENT_HOST", true),
        ("KONG_ADMIN_TOKEN", false),
        ("KONG_PG_HOST", false),
    ] {
        let settings = read_settings(name);
        let config = settings.for_rehearsal(Path::new("/scratch/?.lua"), None, &[]);
        assert_eq!(
            config.environment.contains_key(name),
            is_inherited,
            "{name}"
        );
        assert_eq!(
            settings.withheld_variables.contains(name),
            !is_inherited,
            "{name}"
        );
    }
}

#[test]
fn a_rehearsal_runs_without_a_plugin_that_only_an_entity_defines() {
    let settings = read_settings("REGION");
    let in_use = BTreeSet::from(["cors".to_owned(), "clone-of-cors".to_owned()]);
    assert_eq!(
        settings.find_unserved_plugins(Some(&in_use), &[]),
        ["clone-of-cors"]
    );

    let config = settings.for_rehearsal(Path::new("/scratch/?.lua"), Some(&in_use), &[]);
    assert_eq!(config.environment["KONG_PLUGINS"], "cors,prometheus");
}

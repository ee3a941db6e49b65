//! Tests which dialect follows from each output of `kong version`.

use super::*;

fn dialect_of(answer: &str) -> Dialect {
    Dialect::of(answer).unwrap_or_else(|failure| panic!("{answer}: {failure}"))
}

#[test]
fn answers_of_all_versions_are_parsed() {
    for (answer, version) in [
        ("3.9.1\n", "3.9.1"),
        ("Kong version: 0.8.3\n", "0.8.3"),
        ("Kong version: 0.5.4", "0.5.4"),
        ("Kong Enterprise 2.8.1.4\n", "2.8.1.4"),
        ("3.4.3.1-enterprise-edition\n", "3.4.3.1"),
        ("2.8", "2.8.0"),
        ("3.10.0-rc.1", "3.10.0"),
        ("0.14.1", "0.14.1"),
    ] {
        assert_eq!(dialect_of(answer).version.to_string(), version, "{answer}");
    }
}

#[test]
fn unsupported_versions_are_errors() {
    for (answer, code) in [
        ("", "KONG_VERSION_UNKNOWN"),
        ("Kong", "KONG_VERSION_UNKNOWN"),
        ("3", "KONG_VERSION_UNKNOWN"),
        ("v3x", "KONG_VERSION_UNKNOWN"),
        ("4.0.0", "KONG_VERSION_UNKNOWN"),
        ("99999999.1.1", "KONG_VERSION_UNKNOWN"),
        ("Kong Enterprise Edition 0.36-2", "KONG_VERSION_UNSUPPORTED"),
        ("0.9.0", "KONG_VERSION_UNSUPPORTED"),
        ("0.9.6", "KONG_VERSION_UNSUPPORTED"),
        ("Kong version: 0.4.2", "KONG_VERSION_UNSUPPORTED"),
    ] {
        assert_eq!(
            Dialect::of(answer).map_err(|f| f.code),
            Err(Code::parse(code)),
            "{answer}"
        );
    }
}

#[test]
fn versions_map_to_their_features() {
    use PreflightSupport::{BootOnDatabase, ParseAndBoot};
    use ReloadMethod::{Reload, Restart};
    let no_preflight = PreflightSupport::None;
    let kong_env = Some(".kong_env");
    let kong_conf = Some("kong.conf");

    for (answer, key, reload_method, preflight, prepared_file) in [
        ("0.5.4", "plugins_available", Restart, no_preflight, None),
        ("0.8.3", "custom_plugins", Restart, no_preflight, None),
        ("0.9.9", "custom_plugins", Restart, no_preflight, kong_conf),
        ("0.10.4", "custom_plugins", Restart, no_preflight, kong_env),
        ("0.13.1", "custom_plugins", Reload, BootOnDatabase, kong_env),
        ("0.14.1", "plugins", Reload, BootOnDatabase, kong_env),
        ("1.0.3", "plugins", Reload, BootOnDatabase, kong_env),
        ("1.5.1", "plugins", Reload, ParseAndBoot, kong_env),
        ("3.9.1", "plugins", Reload, ParseAndBoot, kong_env),
    ] {
        let dialect = dialect_of(answer);
        assert_eq!(dialect.plugins_key(), key, "{answer}");
        assert_eq!(dialect.reload_method, reload_method, "{answer}");
        assert_eq!(dialect.preflight_support, preflight, "{answer}");
        assert_eq!(dialect.prepared_file, prepared_file, "{answer}");
    }
}

#[test]
fn the_default_lua_path_takes_the_place_of_two_semicolons_or_comes_last() {
    let dialect = Dialect {
        default_lua_path: "/default/?.lua".into(),
        ..Dialect::default()
    };
    for (configured, expected) in [
        ("/a/?.lua;;/b/?.lua;;;", "/a/?.lua;/default/?.lua;/b/?.lua"),
        ("/a/?.lua", "/a/?.lua;/default/?.lua"),
    ] {
        assert_eq!(dialect.expand_lua_path(configured), expected);
    }
}

//! Slips behind a pattern, and in the check of a credential of two parts.

use base64::prelude::{BASE64_STANDARD, Engine as _};

use super::*;

fn rehearse_login(constants: &[&str], new: Plugin) -> Rehearsal {
    let plan = build_plan(&[json!({"user": "operator", "password": "s3cret"})]);
    Rehearsal::of(plan, constants, [deny_all, new])
}

#[test]
fn a_pattern_is_matched_among_many_other_constants() {
    let new: Plugin = |context| pass_if(context.read_header("x-session") == Some("a.a"));
    let words = Vec::from_iter((0..100).map(|number| format!("A{number}")));
    for pattern in ["^(%w+)%.%x+$", r"^(\w+)\.[0-9a-f]+$"] {
        let constants = Vec::from_iter(words.iter().map(String::as_str).chain([pattern]));
        assert_eq!(
            name_smallest(&rehearse(&constants, [deny_all, new])),
            "GET with 'a.a' in the header x-session"
        );
    }
}

#[test]
fn a_basic_login_has_one_right_half_which_the_shell_encodes() {
    let rehearsal = rehearse_login(&[r"^Basic\s+(.+)$"], |context| {
        let header = context.read_header("authorization").unwrap_or_default();
        let login = BASE64_STANDARD.decode(header.trim_start_matches("Basic "));
        pass_if(login.is_ok_and(|login| login.starts_with(b"operator:")))
    });
    assert_eq!(
        name_smallest(&rehearsal),
        "GET with an invented password for config.user in the header authorization"
    );
    let header = r#"Basic $(printf %s "${CONFIG_USER}:invented" | base64 | tr -d '\n')"#;
    assert!(write_smallest(&rehearsal).contains(header));
}

#[test]
fn a_plain_pair_has_one_right_half() {
    let rehearsal = rehearse_login(&["^([^:]+):(.+)$"], |context| {
        let login = context.read_header("x-login").unwrap_or_default();
        pass_if(login.starts_with("operator:"))
    });
    assert_eq!(
        name_smallest(&rehearsal),
        "GET with '<config.user>:x' in the header x-login"
    );
}

#[test]
fn one_of_two_inputs_is_right() {
    let rehearsal = rehearse_login(&[], |context| {
        let user = context.read_header("x-user");
        let password = context.read_header("x-password");
        pass_if(user == Some("operator") && password.is_some_and(|word| word != "s3cret"))
    });
    assert!(!rehearsal.list_differing().is_empty());
}

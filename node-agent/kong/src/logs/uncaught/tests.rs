//! Tests which entries count as uncaught errors, with a plugin named `moody` on Kong 3.9.
//!
//! There, `init.lua:406` logs an error that Kong caught, and `init.lua:462` calls plugins.

use super::*;

const FILE: &str = "/opt/kctl/gen/3/kong/plugins/moody/handler.lua";
const REQUEST: &str = ", client: 127.0.0.1, server: kong, request: \"GET \
    /orders?key=open%20sesame HTTP/1.1\", host: \"shop.test\"\n";
const TIMER: &str = ", context: ngx.timer\n";

/// Parses an entry with this text, and formats its error as `PLUGIN FILE:LINE MESSAGE`.
fn parse_error(text: &str) -> Option<String> {
    let module = |path: &str| Module {
        plugin: "moody".into(),
        path: path.into(),
    };
    let modules = [
        module("resty/mood.lua"),
        module("kong/plugins/moody/deep/below.lua"),
    ];
    let entry = format!("2026/11/21 00:44:16 [error] 77#0: *25 {text}");
    let error = parse(
        &ErrorLogEntry::parse(&entry)?,
        KongVersion::new(3, 9, 1),
        &modules,
    )?;
    let error = error.mask(Some(&Reading::default()));
    assert_eq!(error.pid, 77);
    Some(format!(
        "{} {}:{} {}",
        error.plugin, error.file, error.line, error.message
    ))
}

#[test]
fn errors_of_every_phase_and_of_timers_are_found() {
    let stack = format!(
        "stack traceback:\n\t[C]: in function 'error'\n\t{FILE}:2: in function <{FILE}:1>\n\
         \t/k/kong/init.lua:462: in function 'log'"
    );
    for text in [
        format!("[kong] init.lua:406 [moody] {FILE}:2: boom{REQUEST}"),
        // Another build of Kong logs the error at an unknown line.
        format!("[kong] init.lua:441 [moody] {FILE}:2: boom{REQUEST}"),
        format!("lua entry thread aborted: runtime error: {FILE}:2: boom\n{stack}{REQUEST}"),
        format!("lua entry thread aborted: runtime error: {FILE}:2: boom\n{stack}{TIMER}"),
        format!("lua user thread aborted: runtime error: {FILE}:2: boom\n{stack}{REQUEST}"),
        format!(
            "failed to run log_by_lua*: {FILE}:2: boom\n{stack} while logging request{REQUEST}"
        ),
        format!("failed to run body_filter_by_lua*: boom\n{stack}{REQUEST}"),
        format!(
            "failed to run header_filter_by_lua*: /k/kong/pdk/response.lua:9: boom\n\
             {stack}{REQUEST}"
        ),
        format!(
            "failed to run header_filter_by_lua*: /k/kong/plugins/jwt/parser.lua:9: boom\n\
             {stack}{REQUEST}"
        ),
        format!(
            "[lua] job.lua:284: execute(): [timer-ng] failed to run timer \
             unix_timestamp=1.0;counter=7:meta=debug off: {FILE}:2: boom{TIMER}"
        ),
        format!(
            "[kong] plugins_iterator.lua:515 failed to execute plugin 'moody:configure \
             ({FILE}:2: boom){TIMER}"
        ),
    ] {
        assert_eq!(
            parse_error(&text).as_deref(),
            Some("moody kong/plugins/moody/handler.lua:2 boom"),
            "{text}"
        );
    }
}

#[test]
fn errors_outside_the_handler_belong_to_their_plugin() {
    for (text, expected) in [
        ("[kong] init.lua:406 [moody] boom", "moody :0 boom"),
        (
            "[kong] init.lua:406 [moody] /k/kong/pdk/request.lua:9: boom",
            "moody kong/pdk/request.lua:9 boom",
        ),
        (
            "lua entry thread aborted: runtime error: /g/3/resty/mood.lua:4: boom",
            "moody resty/mood.lua:4 boom",
        ),
        (
            "lua entry thread aborted: runtime error: ...dy/deep/below.lua:4: boom",
            "moody kong/plugins/moody/deep/below.lua:4 boom",
        ),
    ] {
        assert_eq!(
            parse_error(&format!("{text}{TIMER}")).as_deref(),
            Some(expected)
        );
    }
}

#[test]
fn text_that_a_plugin_or_client_wrote_is_no_uncaught_error() {
    let forged = format!("[kong] init.lua:406 [moody] {FILE}:2: boom");
    for text in [
        format!("[kong] handler.lua:7 [moody] {FILE}:2: caught by the plugin{REQUEST}"),
        format!("[kong] init.lua:7 [moody] {FILE}:2: caught in its own init.lua{REQUEST}"),
        format!("[kong] init.lua:462 [moody] a tail call{REQUEST}"),
        format!("[kong] init.lua:462 [moody] {FILE}:2: a tail call{REQUEST}"),
        format!("[kong] init.lua:499 [moody] {FILE}:2: a tail call while logging request{REQUEST}"),
        format!("[lua] handler.lua:7: failed to run log_by_lua*: {FILE}:2: boom{REQUEST}"),
        format!(
            "connect() failed (111: Connection refused), client: ::1, request: \"GET /{forged} \
             HTTP/1.1\"\n"
        ),
        format!(
            "lua entry thread aborted: runtime error: /k/kong/router.lua:3: bad {FILE}:2: \
             boom{REQUEST}"
        ),
    ] {
        assert_eq!(parse_error(&text), None, "{text}");
    }
}

#[test]
fn request_data_is_scrubbed_from_the_message() {
    let text = format!(
        "[kong] init.lua:406 [moody] {FILE}:2: no open sesame for shop.test at \
         /orders\u{1b}{REQUEST}"
    );
    assert_eq!(
        parse_error(&text).unwrap(),
        "moody kong/plugins/moody/handler.lua:2 no … for … at …"
    );
}

proptest::proptest! {
    #[test]
    fn a_path_quoted_in_the_message_does_not_move_the_blame(words in "[ -~ä]{0,40}") {
        for prefix in ["[kong] init.lua:406 [other]", "failed to run log_by_lua*:"] {
            let text = format!(
                "{prefix} /k/kong/plugins/other/handler.lua:1: {words}{FILE}:2: boom{REQUEST}"
            );
            let error = parse_error(&text).unwrap();
            assert!(error.starts_with("other kong/plugins/other/handler.lua:1 "));
        }
    }
}

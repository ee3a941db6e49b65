//! The doctor's notes on the access log.

use kctl_tests::output::assert_contains;
use kctl_tests::until;
use serde_json::json;

use super::fixture::{doctor, edit_conf, node_with_plugins, prepare_and_reload};

#[test]
fn the_settings_of_a_note_cure_the_access_log() {
    for (settings, code, expected_part) in [
        (
            "nginx_proxy_access_log = off",
            "STATUSES_UNSEEN",
            "/dev/null",
        ),
        (
            "proxy_access_log = logs/access.log combined buffer=32k flush=5m",
            "STATUSES_UNSEEN",
            "combined buffer=32k flush=1s",
        ),
        (
            "nginx_http_log_format = own '\\# $status'\nnginx_proxy_access_log = logs/own.log own",
            "ACCESS_LOG_INCOMPLETE",
            "own '\\# $status'; log_format kctl ",
        ),
    ] {
        let node = node_with_plugins(settings, &[]);
        node.start();
        let (exit_status, report) = doctor(&node, &[]);
        assert_eq!(exit_status, 0, "{report:#}");
        let note = &report["notes"][0];
        assert_eq!(note["code"], code);

        let cure: Vec<String> = serde_json::from_value(note["settings"].clone()).unwrap();
        let cure = cure.join("\n");
        assert_contains(&cure, expected_part);
        edit_conf(&node, settings, &cure);
        prepare_and_reload(&node);
        until("the doctor to be content", || {
            let (exit_status, report) = doctor(&node, &[]);
            (exit_status == 0 && report["notes"] == json!([])).then_some(())
        });
    }
}

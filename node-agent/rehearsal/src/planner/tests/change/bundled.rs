use super::*;

#[test]
fn a_changed_limiter_counts_locally_without_limits() {
    let plan = plan_edit(
        "rate-limiting",
        json!({"minute": 5, "policy": "cluster"}),
        json!({"minute": 1, "policy": "redis", "redis": {"host": "db"}, "sync_rate": 1}),
    );
    let expected = json!({"minute": 1_000_000_000, "policy": "local"});
    assert_eq!(read_first_config(&plan.document), &expected);
    assert_eq!(read_first_config(plan.document_of_new_side()), &expected);
    assert!(gaps(&plan)[0].starts_with("the limits and the policy of rate-limiting"));
}

#[test]
fn only_a_changed_logger_runs() {
    let plan = plan_writing(
        &[global("tcp-log", json!({}))],
        &[global("http-log", json!({}))],
    );
    assert_eq!(list_plugin_ids(plan.document_of_new_side()), ["http-log"]);
}

#[test]
fn a_plugin_that_cannot_run_is_a_gap() {
    for plugin in ["acme", "ai-proxy", "aws-lambda", "proxy-cache"] {
        let written = [plugin, "mine"].map(|name| on_route("a", name, json!({})));
        let plan = plan_writing(&[], &written);
        assert_eq!(list_plugin_ids(plan.document_of_new_side()), ["mine@a"]);
        assert_eq!(
            gaps(&plan),
            [format!(
                "route a: {plugin} needs its real storage or service"
            )]
        );
    }
}

#[test]
fn a_generated_secret_is_equal_on_both_sides() {
    for former in [json!({}), json!({"secret": "generated"})] {
        let plan = plan_edit("session", former, json!({"remember": true}));
        let secret = &read_first_config(&plan.document)["secret"];
        assert!(secret.is_string());
        assert_eq!(
            &read_first_config(plan.document_of_new_side())["secret"],
            secret
        );
    }
}

#[test]
fn a_value_from_a_remote_vault_stays_out_of_the_new_document() {
    let written = [
        on_route("a", "mine", json!({"key": "{vault://aws/key}"})),
        on_route("a", "other", json!({})),
    ];
    let plan = plan_writing(&[on_route("a", "mine", json!({"key": "k"}))], &written);
    assert_eq!(read_first_config(plan.document_of_new_side())["key"], "k");
    assert_eq!(
        gaps(&plan),
        ["route a: the configuration needs a vault other than env"]
    );
}

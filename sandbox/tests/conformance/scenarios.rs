//! Lists, for each recording of a real Kong, the tests that cover it or the reason why none does.

use std::collections::BTreeSet;

use Coverage::{Tested, Untested};

/// How a scenario is covered.
enum Coverage {
    /// The tests that cover it, as `module::test`.
    Tested(&'static [&'static str]),
    /// The reason why no test covers it.
    Untested(&'static str),
}

// Tests that cover several recordings.
const BROKEN: Coverage = Tested(&[
    "broken_plugins::a_reload_of_any_broken_plugin_is_refused_on_a_node_without_a_database",
    "broken_plugins::a_reload_of_any_broken_plugin_is_refused_on_a_database",
    "broken_plugins::restart_and_start_with_a_broken_plugin_leave_the_node_down",
    "transcripts::refused_starts_read_as_recorded",
]);
const INIT_WORKER: Coverage =
    Tested(&["late_failures::a_throwing_init_worker_leaves_only_log_lines"]);
const ACCESS: Coverage =
    Tested(&["late_failures::a_throwing_access_phase_answers_500_and_is_logged"]);
const API: Coverage = Tested(&["late_failures::a_throwing_api_takes_the_whole_admin_api_down"]);
const PREFLIGHT: Coverage = Tested(&[
    "broken_plugins::config_parse_in_a_scratch_prefix_refuses_what_does_not_load",
    "preflight::a_scratch_boot_runs_beside_the_node",
]);
const ADDED: Coverage = Tested(&["add_plugin::a_reload_enables_a_plugin_that_was_refused_before"]);
const UPGRADED: Coverage =
    Tested(&["add_plugin::new_code_comes_with_a_reload_and_not_with_a_new_worker"]);
const DELETED: Coverage =
    Tested(&["add_plugin::a_plugin_whose_files_are_deleted_runs_on_but_fails_the_next_reload"]);
const KEY_REMOVED: Coverage =
    Tested(&["prefix_writes::a_key_deleted_from_the_file_survives_a_reload_but_not_a_prepare"]);
const ROOT: Coverage = Tested(&[
    "root::the_root_shows_identity_plugins_processes_and_configuration",
    "transcripts::the_root_has_every_recorded_field",
]);

/// The recordings by their file names.
const SCENARIOS: &[(&str, Coverage)] = &[
    (
        "01-version.txt",
        Tested(&[
            "version::version_prints_just_the_number",
            "version::unknown_commands_print_the_usage_to_stderr_and_exit_1",
        ]),
    ),
    (
        "02-start-stop-health.txt",
        Tested(&[
            "lifecycle::a_node_starts_once_reports_health_and_quits",
            "lifecycle::stop_cuts_an_open_request_off_but_quit_waits_for_it",
            "transcripts::kong_env_has_every_recorded_key",
        ]),
    ),
    (
        "03-start-failures-other.txt",
        Tested(&[
            "lifecycle::bad_settings_are_refused_and_unknown_ones_are_not",
            "lifecycle::a_taken_port_is_tried_five_times",
        ]),
    ),
    (
        "03b-restart-without-c.txt",
        Tested(&["lifecycle::a_restart_without_a_file_comes_up_with_kongs_defaults"]),
    ),
    (
        "03c-reload-failures-other.txt",
        Tested(&[
            "readiness::settings_that_nginx_refuses_are_seen_by_the_command",
            "readiness::listeners_move_with_a_reload_unless_their_address_is_taken",
            "readiness::files_that_do_not_parse_are_refused_by_the_master",
        ]),
    ),
    ("21-dbless-plugin-absent.txt", BROKEN),
    ("21-pg-plugin-absent.txt", BROKEN),
    ("22-dbless-plugin-schema-missing.txt", BROKEN),
    ("22-pg-plugin-schema-missing.txt", BROKEN),
    ("23-dbless-plugin-handler-missing.txt", BROKEN),
    ("24-dbless-plugin-handler-syntax-error.txt", BROKEN),
    ("24-pg-plugin-handler-syntax-error.txt", BROKEN),
    ("25-dbless-plugin-handler-runtime-error.txt", BROKEN),
    ("26-dbless-plugin-schema-syntax-error.txt", BROKEN),
    ("27-dbless-plugin-schema-invalid.txt", BROKEN),
    ("27-pg-plugin-schema-invalid.txt", BROKEN),
    ("28-dbless-plugin-schema-no-config.txt", BROKEN),
    (
        "29-dbless-plugin-schema-name-mismatch.txt",
        Tested(&[
            "broken_plugins::a_version_with_a_suffix_is_cleaned_and_a_foreign_name_in_the_schema_is_ignored",
        ]),
    ),
    ("30-dbless-plugin-handler-no-priority.txt", BROKEN),
    ("31-dbless-plugin-handler-no-version.txt", BROKEN),
    ("32-dbless-plugin-handler-bad-version.txt", BROKEN),
    ("33-dbless-plugin-handler-returns-nothing.txt", BROKEN),
    ("34-dbless-plugin-init-worker-error.txt", INIT_WORKER),
    ("34-pg-plugin-init-worker-error.txt", INIT_WORKER),
    ("35-dbless-plugin-access-error.txt", ACCESS),
    ("35-pg-plugin-access-error.txt", ACCESS),
    ("36-dbless-plugin-api-error.txt", API),
    ("36-pg-plugin-api-error.txt", API),
    ("37-dbless-plugin-daos-error.txt", BROKEN),
    ("37-pg-plugin-daos-error.txt", BROKEN),
    (
        "38-dbless-preflight-without-touching-the-running-kong.txt",
        PREFLIGHT,
    ),
    (
        "38-pg-preflight-without-touching-the-running-kong.txt",
        PREFLIGHT,
    ),
    (
        "38-preflight-config-parse-needs-a-scratch-prefix.txt",
        Tested(&["preflight::config_parse_reads_the_kong_env_of_a_prefix_that_has_one"]),
    ),
    (
        "39-dbless-which-commands-write-the-prefix.txt",
        Tested(&["prefix_writes::only_prepare_and_reload_rewrite_a_running_prefix"]),
    ),
    ("40-dbless-reload-add-good-plugin.txt", ADDED),
    ("40-pg-reload-add-good-plugin.txt", ADDED),
    ("41-dbless-upgrade-in-place.txt", UPGRADED),
    ("41-pg-upgrade-in-place.txt", UPGRADED),
    (
        "42-dbless-upgrade-schema-change-with-entities.txt",
        Tested(&["schema_change::a_declarative_file_that_a_new_schema_rejects_fails_the_reload"]),
    ),
    (
        "42-pg-upgrade-schema-change-with-entities.txt",
        Tested(&["schema_change::a_stored_entity_is_validated_by_a_new_schema_only_when_written"]),
    ),
    (
        "43-dbless-in-use-but-not-in-plugins.txt",
        Tested(&[
            "in_use::a_plugin_in_a_declarative_file_cannot_be_dropped",
            "in_use::a_kept_configuration_that_uses_a_dropped_plugin_breaks_the_workers",
        ]),
    ),
    (
        "43-pg-in-use-but-not-in-plugins.txt",
        Tested(&["in_use::a_plugin_in_use_cannot_be_dropped_on_a_database"]),
    ),
    (
        "44-dbless-reload-after-plugins-key-removed.txt",
        KEY_REMOVED,
    ),
    ("44-pg-reload-after-plugins-key-removed.txt", KEY_REMOVED),
    ("45-dbless-files-of-loaded-plugin-deleted.txt", DELETED),
    ("45-pg-files-of-loaded-plugin-deleted.txt", DELETED),
    (
        "46-pg-two-nodes-one-without-the-plugin.txt",
        Tested(&["two_nodes::a_node_that_lacks_a_plugin_in_use_takes_no_plugin_change_at_all"]),
    ),
    (
        "47-dbless-sighup-symlink-perms-path.txt",
        Tested(&[
            "prefix_writes::a_hup_loads_new_code_but_no_new_settings",
            "late_failures::files_that_only_root_can_read_load_in_the_master_and_fail_in_workers",
            "add_plugin::the_first_entry_of_the_path_wins_over_bundled_plugins_too",
        ]),
    ),
    (
        "48-pg-remove-in-good-order.txt",
        Tested(&["removal::removing_entities_then_the_name_then_the_files_keeps_kong_serving"]),
    ),
    (
        "50-pg-plugins-crud.txt",
        Tested(&[
            "plugins_crud::an_entity_shows_every_field",
            "plugins_crud::patch_merges_the_configuration",
            "plugins_crud::put_replaces_or_creates_under_the_given_id",
            "plugins_crud::delete_is_idempotent_and_cascades",
            "transcripts::the_admin_api_answers_as_recorded",
        ]),
    ),
    (
        "51-pg-schema-violations.txt",
        Tested(&[
            "admin_errors::schema_violations_name_every_field",
            "transcripts::the_admin_api_answers_as_recorded",
        ]),
    ),
    (
        "52-pg-not-enabled-and-unknown.txt",
        Tested(&[
            "admin_errors::plugins_that_are_not_enabled_are_unknown_to_every_verb",
            "transcripts::the_admin_api_answers_as_recorded",
        ]),
    ),
    (
        "53-pg-schemas-endpoints.txt",
        Tested(&[
            "admin_errors::schemas_are_shown_with_defaults_and_without_functions",
            "transcripts::the_admin_api_answers_as_recorded",
        ]),
    ),
    ("54-get-plugins-enabled.json", ROOT),
    ("54-get-root.json", ROOT),
    ("54-pg-root-and-enabled.txt", ROOT),
    (
        "55-pg-plugins-pagination.txt",
        Tested(&["plugins_crud::lists_come_in_pages"]),
    ),
    (
        "56-debug-log-loading-plugin.txt",
        Tested(&["lifecycle::at_level_debug_the_log_names_every_plugin_as_it_is_loaded"]),
    ),
    (
        "57-cli-vv.txt",
        Tested(&[
            "version::verbose_lines_have_their_level",
            "transcripts::the_debug_output_has_the_recorded_configuration",
        ]),
    ),
    (
        "58-pg-plugins-value-forms.txt",
        Tested(&["broken_plugins::names_in_the_list_are_used_verbatim"]),
    ),
    (
        "60-pg-migrations-plugin.txt",
        Tested(&[
            "migrations::a_node_keeps_its_configuration_until_new_migrations_have_run",
            "migrations::a_migration_with_a_teardown_waits_to_be_finished",
        ]),
    ),
    (
        "61-pg-start-run-migrations.txt",
        Untested(
            "its subjects are `kong start --run-migrations`, which the agent never calls, and the \
             lock that makes one of two `kong migrations up` give way: the stand-in ignores the \
             option and has no such lock",
        ),
    ),
    (
        "70-dbless-worker-drain-during-reload.txt",
        Tested(&["drain::a_long_request_keeps_its_worker_and_its_code"]),
    ),
    (
        "71-dbless-concurrent-reloads.txt",
        Tested(&["drain::reloads_at_the_same_moment_all_succeed_and_coalesce"]),
    ),
    (
        "72-dbless-load-20-reloads.txt",
        Tested(&["drain::requests_do_not_fail_over_reloads"]),
    ),
    (
        "73-dbless-status-ready-during-lifecycle.txt",
        Tested(&["readiness::only_a_good_reload_brings_readiness_back"]),
    ),
    (
        "74-dbless-after-a-failed-reload.txt",
        Tested(&["after_failure::without_a_database_a_posted_configuration_heals_readiness"]),
    ),
    (
        "74-pg-after-a-failed-reload.txt",
        Tested(&["after_failure::on_a_database_nothing_but_a_good_reload_heals_readiness"]),
    ),
    (
        "75-dbless-kong-drain.txt",
        Tested(&["drain::draining_is_announced_and_ended_by_a_reload"]),
    ),
    (
        "80-hybrid-plugin-missing-on-dp.txt",
        Tested(&[
            "hybrid::a_data_plane_that_lacks_a_configured_plugin_keeps_its_old_configuration",
            "in_use::a_kept_configuration_that_uses_a_dropped_plugin_breaks_the_workers",
        ]),
    ),
    (
        "91-preflight-verdicts.txt",
        Tested(&["lua_environment::top_level_statements_pass_and_fail_as_in_kong"]),
    ),
    (
        "92-pg-removal-with-recreation.txt",
        Tested(&["two_nodes::a_node_that_lacks_a_plugin_in_use_takes_no_plugin_change_at_all"]),
    ),
];

/// The source text of a test module.
fn source(module: &str) -> String {
    let directory = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/conformance");
    std::fs::read_to_string(directory.join(format!("{module}.rs"))).unwrap_or_default()
}

#[test]
fn every_scenario_has_a_test_or_a_reason() {
    let mut untested = Vec::new();
    for (file, coverage) in SCENARIOS {
        match coverage {
            Tested(tests) => {
                for test in *tests {
                    let (module, name) = test.split_once("::").unwrap();
                    assert!(
                        source(module).contains(&format!("fn {name}(")),
                        "{file}: there is no test {test}"
                    );
                }
                println!("played  {file}: {}", tests.join(", "));
            }
            Untested(reason) => untested.push((file, reason)),
        }
    }
    for (file, reason) in &untested {
        println!("left    {file}: {reason}");
    }
    println!(
        "{} scenarios, {} of them left",
        SCENARIOS.len(),
        untested.len()
    );
}

#[test]
#[ignore = "needs the recordings themselves: KONG_GOLDEN=DIR"]
fn every_recording_is_a_scenario() {
    let directory =
        std::env::var_os("KONG_GOLDEN").expect("KONG_GOLDEN names a directory of recordings");
    let recorded: BTreeSet<String> = std::fs::read_dir(directory)
        .unwrap()
        .map(|entry| entry.unwrap().file_name().to_string_lossy().into_owned())
        .filter(|name| name != "README.md")
        .collect();
    let known: BTreeSet<String> = SCENARIOS
        .iter()
        .map(|(file, _)| (*file).to_owned())
        .collect();
    assert_eq!(known.len(), SCENARIOS.len(), "a scenario is listed twice");
    let unknown: Vec<_> = recorded.difference(&known).collect();
    let missing: Vec<_> = known.difference(&recorded).collect();
    assert!(unknown.is_empty(), "not listed: {unknown:?}");
    assert!(missing.is_empty(), "not recorded: {missing:?}");
}

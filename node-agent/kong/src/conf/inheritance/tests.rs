use super::*;

/// Settings of Kong 2.8 to 3.9 and of Kong Enterprise that name a command, socket, listener,
/// file to write or peer, or that switch one on.
const WITHHELD: &str = "\
    prefix role database node_id anonymous_reports declarative_config \
    declarative_config_string lmdb_environment_path proxy_listen stream_listen admin_listen \
    admin_gui_listen status_listen cluster_listen cluster_telemetry_listen debug_listen \
    debug_listen_local portal portal_gui_listen portal_api_listen proxy_access_log \
    proxy_error_log proxy_stream_access_log proxy_stream_error_log admin_access_log \
    admin_error_log admin_gui_access_log admin_gui_error_log status_access_log \
    status_error_log debug_access_log debug_error_log portal_gui_access_log \
    portal_gui_error_log portal_api_access_log portal_api_error_log audit_log \
    pluginserver_names pluginserver_go_socket pluginserver_go_start_cmd \
    pluginserver_go_query_cmd go_pluginserver_exe go_plugins_dir pg_host pg_password \
    pg_ro_host pg_oauth_token_endpoint cassandra_contact_points cluster_control_plane \
    cluster_telemetry_endpoint cluster_use_proxy cluster_rpc cluster_incremental_sync \
    incremental_sync cluster_fallback_config_export cluster_fallback_config_import \
    cluster_fallback_config_storage proxy_server konnect_mode identity_service \
    custom_plugin_streaming_enabled keyring_enabled keyring_blob_path keyring_vault_host \
    smtp_host smtp_mock vitals vitals_strategy vitals_statsd_address vitals_tsdb_address \
    tracing tracing_write_strategy tracing_write_endpoint event_hooks_enabled";
/// No Kong has these yet.
const UNKNOWN: &str =
    "future_listen lua_debugger_listen worker_start_cmd router_socket wasm_log dns_cache_file";

/// Sets `keys` both in kong.conf and as variables, and returns those inherited from each.
fn inherit_keys(keys: &str, datastore: Datastore) -> (Vec<String>, Vec<String>) {
    let text: String = keys
        .split_whitespace()
        .map(|key| format!("{key} = x\n"))
        .collect();
    let environment = keys
        .split_whitespace()
        .map(|key| (variable(key), "x".to_owned()))
        .collect();
    let scratch = ScratchConfig::from_node(
        &KongConf::parse(text.as_bytes()).unwrap(),
        &environment,
        datastore,
    );
    let in_file = KongConf::parse(&scratch.conf)
        .unwrap()
        .to_map()
        .into_keys()
        .collect();
    (
        in_file,
        scratch
            .environment
            .keys()
            .filter_map(|name| key_of(name))
            .collect(),
    )
}

#[test]
fn nothing_that_reaches_the_running_kong_or_its_peers_is_inherited() {
    let (from_file, from_variables) =
        inherit_keys(&format!("{WITHHELD} {UNKNOWN}"), Datastore::DbLess);
    assert!(from_file.is_empty(), "{from_file:?}");
    assert!(from_variables.is_empty(), "{from_variables:?}");
}

#[test]
fn settings_that_affect_loading_are_inherited() {
    let keys = "license_data lua_package_path lua_ssl_trusted_certificate \
        nginx_http_lua_shared_dict plugins untrusted_lua_sandbox_requires vault_hcv_host \
        wasm";
    let all: Vec<String> = keys.split_whitespace().map(str::to_owned).collect();
    let (from_file, from_variables) = inherit_keys(keys, Datastore::DbLess);
    assert_eq!(from_file, all);
    assert_eq!(from_variables, all);
}

#[test]
fn a_kong_that_needs_the_database_inherits_its_settings() {
    let (from_file, _) = inherit_keys("pg_host proxy_listen", Datastore::NodeDatabase);
    assert_eq!(from_file, ["pg_host"]);
}

#[test]
fn inherited_lines_are_read_as_before() {
    let text = b"plugins = a\nplugins = bundled,\\\n# note\n  b # why\n\
        role = data_plane\nheaders = a\\#b";
    let scratch = ScratchConfig::from_node(
        &KongConf::parse(text).unwrap(),
        &Environment::new(),
        Datastore::DbLess,
    );
    let mut expected = KongConf::parse(text).unwrap().to_map();
    expected.remove("role");
    assert_eq!(KongConf::parse(&scratch.conf).unwrap().to_map(), expected);
}

#[test]
fn variables_of_plugins_stay() {
    let names = [
        "HOME",
        "KONG_MY_KEY",
        "KONG_REDIS_HOST",
        "KONG_SECRET_URL",
        // These two are dropped: a host that no setting refers to, and a setting of Kong.
        "KONG_OTHER_HOST",
        "KONG_ROLE",
    ];
    let environment = names.map(|name| (name.to_owned(), "x".to_owned())).into();
    let text = b"nginx_main_env = KONG_REDIS_HOST; env KONG_ROLE\n\
        ssl_cert = {vault://env/kong-secret-url}\n";
    let scratch = ScratchConfig::from_node(
        &KongConf::parse(text).unwrap(),
        &environment,
        Datastore::DbLess,
    );
    assert!(scratch.environment.keys().eq(&names[..4]), "{scratch:?}");
}

#[test]
fn settings_and_process_variables_are_not_for_plugins() {
    let names = "REGION KONG_MY_KEY KONG_LICENSE_DATA KONG_PLUGINS KONG_PREFIX \
        KONG_PROCESS_SECRETS_HTTP NGINX NOTIFY_SOCKET LUA_PATH PATH KCTL_TOKEN";
    let kept: Vec<_> = names
        .split_whitespace()
        .filter(|name| is_for_plugins(name))
        .collect();
    assert_eq!(kept, ["REGION", "KONG_MY_KEY", "KONG_LICENSE_DATA"]);
}

#[test]
fn a_plugin_server_keeps_only_its_query() {
    let server = |query: Option<&str>| PluginServer {
        name: "go".into(),
        socket: "/live.socket".into(),
        start: Some("./go".into()),
        query: query.map(str::to_owned),
    };
    let mut scratch = ScratchConfig {
        conf: Vec::new(),
        environment: Environment::new(),
    };
    scratch.add_query_only_servers(
        &[server(None), server(Some("./go -dump"))],
        Some(Path::new("/my kong")),
    );

    let expected = [
        (
            "KONG_PLUGINSERVER_KCTL_QUERY_0_QUERY_CMD",
            "cd '/my kong'; ./go -dump",
        ),
        ("KONG_PLUGINSERVER_NAMES", "kctl_query_0"),
    ];
    assert!(
        scratch
            .environment
            .iter()
            .map(|(name, value)| (&**name, &**value))
            .eq(expected)
    );
}

#[test]
fn an_empty_variable_removes_a_directive() {
    let conf = KongConf::parse(b"nginx_http_lua_shared_dict = a 1m\n").unwrap();
    let environment = Environment::from([(variable("nginx_http_lua_shared_dict"), String::new())]);
    let scratch = ScratchConfig::from_node(&conf, &environment, Datastore::DbLess);
    assert!(scratch.conf.is_empty());
    assert!(scratch.environment.is_empty());
}

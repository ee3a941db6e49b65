//! `kctl plugin try --save` and `--against FILE` (docs/reference/saved-behaviour.md).

use std::fs;

use kctl_tests::output::assert_contains;
use kctl_tests::plugins;
use serde_json::json;

use super::trial::try_plugin;

const GUARD: &str = "function Handler:access(conf)
  if kong.request.get_method() == 'DELETE' then return kong.response.exit(403) end
  kong.service.request.set_header('x-user', kong.request.get_header('apikey') or 'guest')
  kong.service.request.set_header('x-seen', tostring(ngx.now()))
end";

#[test]
fn a_saved_file_is_a_snapshot_test() {
    let temp = tempfile::tempdir().unwrap();
    let guard = plugins::with_code(temp.path(), "guard", "1.0.0", GUARD);
    let path = temp.path().join("behaviour.yaml");
    let file = path.to_str().unwrap();

    try_plugin(&guard, &["header=x-v", "--save", file]).ok();
    let first = fs::read_to_string(file).unwrap();
    try_plugin(&guard, &["header=x-v", "--save", file]).ok();
    assert_eq!(fs::read_to_string(file).unwrap(), first);
    assert_contains(
        &try_plugin(&guard, &["--against", file]).ok(),
        "no differences",
    );

    let code = GUARD.replace("403", "405");
    let changed = plugins::with_code(temp.path(), "guard", "2.0.0", &code);
    try_plugin(&changed, &["--against", file]).fails_with("403 → 405");
}

#[test]
fn a_save_keeps_other_files_and_leaves_out_secrets() {
    let temp = tempfile::tempdir().unwrap();
    let guard = plugins::with_code(temp.path(), "guard", "1.0.0", GUARD);
    let path = temp.path().join("behaviour.yaml");
    let file = path.to_str().unwrap();

    fs::write(file, "services: []\n").unwrap();
    try_plugin(&guard, &["--save", file]).fails_with("NOT_WRITTEN");
    try_plugin(&guard, &["--against", file]).fails_with("BEHAVIOUR_FILE_INVALID");
    fs::remove_file(file).unwrap();

    try_plugin(
        &guard,
        &["--probe=/", "--probe-header=apikey: sesame", "--save", file],
    )
    .ok();
    assert!(!fs::read_to_string(file).unwrap().contains("sesame"));
    try_plugin(&guard, &["--against", file]).fails_with("--probe-header");
    try_plugin(
        &guard,
        &[
            "--probe=/",
            "--probe-header=apikey: rotated",
            "--against",
            file,
        ],
    )
    .ok();
}

#[test]
fn a_word_of_a_stub_needs_no_consumer_that_has_it_as_its_key() {
    let temp = tempfile::tempdir().unwrap();
    let code = "function Handler:access() \
                require('resty.http').new():request_uri('http://127.0.0.1:9001/seen') end";
    let stamp = plugins::with_code(temp.path(), "stamp", "1.0.0", code);
    let [gateway, saved] = ["kong.yml", "saved.yaml"].map(|name| temp.path().join(name));
    let [gateway, saved] = [&gateway, &saved].map(|path| path.to_str().unwrap());
    let write_gateway = |consumer: &str| {
        let route = json!({"name": "cart", "paths": ["/cart"], "plugins": [{"name": "stamp"}]});
        let file = json!({
            "_format_version": "3.0",
            "services": [{"name": "shop", "url": "http://127.0.0.1:9001", "routes": [route]}],
            "consumers": [{"username": consumer, "jwt_secrets": [{"key": "authenticated"}]}],
        });
        fs::write(gateway, file.to_string()).unwrap();
    };

    write_gateway("app");
    try_plugin(&stamp, &["-f", gateway, "--save", saved]).ok();
    assert_contains(&fs::read_to_string(saved).unwrap(), "authenticated");
    write_gateway("renamed");
    try_plugin(&stamp, &["-f", gateway, "--against", saved]).ok();
}

#[test]
fn a_trial_masks_the_secrets_that_a_plugin_logs_or_throws() {
    let temp = tempfile::tempdir().unwrap();
    let code = "function Handler:access() local key = kong.request.get_header('apikey') \
                if key then kong.log.err('got ', key) error('bad ' .. ngx.encode_base64(key)) end end";
    let guard = plugins::with_code(temp.path(), "guard", "1.0.0", code);
    let output = try_plugin(&guard, &["--probe=/?a=3", "--probe-header=apikey: sesame"]);
    assert_contains(&output.stdout, "got ****");
    output.fails_with("handler.lua:2: bad ****");
}

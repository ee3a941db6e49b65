//! Plugins whose schemas make Kong store other values than it was sent: a hashed pin, a sorted
//! list, a translated name, a generated token. No command may damage such a value.

use std::fs;
use std::path::{Path, PathBuf};

use kctl_tests::cluster::{Cluster, KctlOutput, get};
use kctl_tests::kong_nodes::{create_entity, restart_with_settings, run_kong, str_field};
use kctl_tests::output::assert_contains;
use kctl_tests::workers::replace_workers;
use kctl_tests::{DevNode, exit_code, plugins, until};
use reqwest::Method;
use serde_json::{Value, json};

use super::other_tools::{kctl_ok, send_to_admin_api};

const ROUTES: [&str; 3] = ["a", "b", "c"];

/// Lets only the right pin in. The stored pin is `SALT:HASH`; a plain one fails each request.
const DOOR_HANDLER: &str = "local Handler = { PRIORITY = 1000, VERSION = '1.0.0' }
function Handler:access(conf)
  local salt, hash = conf.pin:match('^(.*):(.*)$')
  local is_right = ngx.md5(salt .. (kong.request.get_query_arg('pin') or '')) == hash
  return kong.response.exit(is_right and 200 or 401)
end
return Handler
";

const DOOR_SCHEMA: &str =
    "return { name = 'NAME', fields = { { config = { type = 'record', fields = {
  { pin = { type = 'string', required = true } },
  { note = { type = 'string' } },
} } } }, transformations = { { input = { 'config.pin' }, on_write = function(pin)
  local salt = SALT
  return { config = { pin = salt .. ':' .. ngx.md5(salt .. pin) } }
end } } }
";

const NO_SALT: &str = "''";
const RANDOM_SALT: &str = "ngx.md5(ngx.now() .. math.random())";

const SORTER_SCHEMA: &str = "local function normalise(entity)
  local config = entity.config
  if type(config.limit) == 'table' then table.sort(config.limit) end
  if config.strategy == 'local' then config.sync_rate = -1 end
  return true
end
return { name = 'NAME', fields = { { config = { type = 'record', fields = {
  { limit = { type = 'array', elements = { type = 'number' } } },
  { strategy = { type = 'string' } },
  { sync_rate = { type = 'number' } },
  { account = { type = 'number' } },
  { methods = { type = 'set', elements = { type = 'string' } } },
  { attrs = { type = 'map', keys = { type = 'string' }, values = { type = 'string' } } },
} } } }, entity_checks = { { custom_entity_check = { field_sources = { 'config' }, fn = normalise } } } }
";

const FORMER_CLIENT_SCHEMA: &str =
    "return { name = 'NAME', fields = { { config = { type = 'record', fields = {
  { timeout = { type = 'number', default = 1 } },
  { insecure = { type = 'boolean', default = true } },
} } } } }
";

const CLIENT_SCHEMA: &str = "local function instead(name)
  return { message = 'NAME: this field is deprecated, please use config.' .. name .. ' instead', removal_in_version = '4.0' }
end
return { name = 'NAME', fields = { { config = { type = 'record', fields = {
  { timeout_ms = { type = 'number', default = 1000 } },
  { verify = { type = 'boolean', default = false } },
  { retries = { type = 'number', default = 0 } },
  { digest = { type = 'string' } },
}, shorthand_fields = {
  { word = { type = 'string', func = function(word) return { digest = ngx.md5(word) } end } },
  { tries = { type = 'number', func = function(tries) return { retries = tries - 1 } end } },
  { timeout = { type = 'number', deprecation = instead('timeout_ms'),
    func = function(seconds) return { timeout_ms = seconds * 1000 } end } },
  { insecure = { type = 'boolean', deprecation = instead('verify'),
    func = function(insecure) return { verify = not insecure } end } },
} } } } }
";

/// Its `secret` is defined like that of Kong's `session`, whose schema the stand-in lacks.
const KEEPER_SCHEMA: &str = "return { name = 'NAME', fields = { { config = { type = 'record', fields = {
  { secret = { type = 'string', encrypted = true, referenceable = true, default = ngx.md5(tostring({}) .. ngx.now()) } },
  { token = { type = 'string', auto = true } },
  { clients = { type = 'array', elements = { type = 'record', fields = {
    { who = { type = 'string' } }, { secret = { type = 'string', auto = true } },
  } } } },
  { note = { type = 'string' } },
} } } } }
";

/// Kong answers a write of `level` with the new value, but stores `low`.
const FORGETFUL_SCHEMA: &str = "local written
return { name = 'NAME', fields = { { config = { type = 'record', fields = {
  { level = { type = 'string', default = 'low' } },
} } } }, transformations = { { input = { 'config.level' },
  on_write = function(level)
    written = level
    return { config = { level = 'low' } }
  end,
  on_read = function(level)
    level, written = written or level, nil
    return { config = { level = level } }
  end,
} } }
";

/// Kong transforms `code` and `waits` again whenever it transforms `pin`, and stores an unsent `key` as read.
const SAFE_SCHEMA: &str = "local function set(fields) return { config = fields } end
return { name = 'NAME', fields = { { config = { type = 'record', fields = {
  { pin = { type = 'string' } },
  { hint = { type = 'string' } },
  { code = { type = 'string' } },
  { waits = { type = 'array', elements = { type = 'number' } } },
  { key = { type = 'string' } },
  { peers = { type = 'map', keys = { type = 'string' }, values = { type = 'string' } } },
  { note = { type = 'string' } },
}, shorthand_fields = {
  { remark = { type = 'string', func = function(text) return { note = text } end } },
} } } }, transformations = {
  { input = { 'config.pin' }, on_write = function(pin)
    assert(pin ~= 'weak')
    return set({ pin = '#' .. pin, hint = pin:sub(1, 1) })
  end },
  { input = { 'config.code' }, on_write = function(code) return set({ code = '#' .. code }) end },
  { input = { 'config.waits' }, on_write = function(waits) return set({ waits = { waits[1] * 1000 } }) end },
  { input = { 'config.key' }, on_write = function(key) return set({ key = '<' .. key }) end,
    on_read = function(key) return set({ key = key:sub(2) }) end },
  { input = { 'config.peers' }, on_write = function(peers) return set({ peers = { a = '#' .. peers.a } }) end },
} }
";

#[derive(Clone, Copy, PartialEq)]
enum Store {
    Database,
    /// A declarative file that kctl may edit.
    File,
}

/// One Kong with the [`ROUTES`], and its agent.
struct Gateway {
    cluster: Cluster,
    node: DevNode,
    store: Store,
}

impl Gateway {
    fn start(store: Store) -> Self {
        let cluster = Cluster::start_with(1, 1, &["--no-restart"]);
        let gateway = Self {
            node: cluster.node("kong-1"),
            cluster,
            store,
        };
        let mut service = json!({"name": "shop", "url": "http://127.0.0.1:9"});
        let routes = ROUTES.map(|name| json!({"name": name, "paths": [format!("/{name}")]}));
        if store == Store::Database {
            create_entity(&gateway.cluster, "/services", service);
            for route in routes {
                create_entity(&gateway.cluster, "/services/shop/routes", route);
            }
            return gateway;
        }

        service["routes"] = json!(routes);
        let file = gateway.file();
        let text =
            format!("_format_version: '3.0'\nservices:\n- {service}\nplugins:\n- name: cors\n");
        fs::write(&file, text).unwrap();
        let settings = [
            ("database", "off"),
            ("declarative_config", file.to_str().unwrap()),
        ];
        restart_with_settings(&gateway.node, &settings);
        gateway
    }

    fn install(&self, name: &str, version: &str, schema: &str) {
        let handler = match name {
            "door" => DOOR_HANDLER.to_owned(),
            _ => format!("return {{ PRIORITY = 900, VERSION = '{version}' }}\n"),
        };
        let directory = format!("{name}-{version}");
        let source = plugins::write(
            self.cluster.temp(),
            &directory,
            name,
            Some(&handler),
            Some(schema),
        );
        self.cluster.install(&source).ok();
        // Only now has the agent certainly seen that its Kong has no database.
        if self.store == Store::File {
            kctl_ok(&self.cluster, "group set --own-config");
        }
    }

    fn file(&self) -> PathBuf {
        Path::new(&self.node.conf).with_file_name("kong.yml")
    }

    /// Runs a command that changes configurations.
    fn try_change(&self, command: &str) -> KctlOutput {
        let line = format!("{command} -y --timeout 60s");
        self.cluster.kctl(&Vec::from_iter(line.split(' ')))
    }

    /// Like [`Self::try_change`] for a command that must succeed. Returns its undo.
    #[track_caller]
    fn change(&self, command: &str) -> String {
        self.try_change(command).ok();
        format!("undo {}", self.cluster.json(&["history"])[0]["id"])
    }

    /// Writes a file for `apply` with one configuration, and returns the command.
    fn prepare_apply(&self, plugin: &str, route: &str, config: Value) -> String {
        let entry = json!({"name": plugin, "route": route, "config": config});
        self.prepare_apply_of(&json!({"_format_version": "3.0", "plugins": [entry]}).to_string())
    }

    fn prepare_apply_of(&self, text: &str) -> String {
        let path = self.cluster.temp().join("apply.yml");
        fs::write(&path, text).unwrap();
        format!("apply -f {}", path.display())
    }

    /// The plugin's entity on the route; null if there is none.
    fn entity(&self, plugin: &str, route: &str) -> Value {
        let url = format!("{}/routes/{route}/plugins", self.node.admin);
        let list = until("the Admin API to answer", || get(&url).ok()).1;
        let mut entities = list["data"].as_array().unwrap().iter();
        entities
            .find(|entity| entity["name"] == plugin)
            .cloned()
            .unwrap_or_default()
    }

    fn config(&self, plugin: &str, route: &str) -> Value {
        self.entity(plugin, route)["config"].take()
    }

    fn entity_path(&self, plugin: &str, route: &str) -> String {
        format!("/plugins/{}", str_field(&self.entity(plugin, route), "id"))
    }

    /// Edits the declarative file and loads it, as another tool would.
    fn deploy(&self, edit: impl FnOnce(String) -> String) {
        fs::write(self.file(), edit(fs::read_to_string(self.file()).unwrap())).unwrap();
        let DevNode { conf, prefix, .. } = &self.node;
        replace_workers(Path::new(prefix), || {
            let output = run_kong(&self.node, &["reload", "-c", conf, "-p", prefix]);
            assert_contains(&output, "Kong reloaded");
        });
    }

    fn create_by_hand(&self, plugin: &str, route: &str, config: Value) {
        let mut entity = json!({"name": plugin, "config": config});
        match self.store {
            Store::Database => {
                create_entity(&self.cluster, &format!("/routes/{route}/plugins"), entity)
            }
            Store::File => {
                entity["route"] = route.into();
                self.deploy(|text| format!("{text}- {entity}\n"));
            }
        }
    }

    /// Replaces the text that a field was set to, which must occur nowhere else.
    fn replace_by_hand(&self, plugin: &str, route: &str, field: &str, [old, new]: [&str; 2]) {
        match self.store {
            Store::Database => {
                let path = self.entity_path(plugin, route);
                send_to_admin_api(
                    &self.cluster,
                    Method::PATCH,
                    &path,
                    json!({"config": {field: new}}),
                );
            }
            Store::File => self.deploy(|text| text.replace(old, new)),
        }
    }

    /// How many requests have tried to change Kong's plugins.
    fn count_writes(&self) -> usize {
        let log = Path::new(&self.node.prefix).join("logs/admin_access.log");
        let log = fs::read_to_string(log).unwrap();
        let writes = [
            "PUT /plugins",
            "PATCH /plugins",
            "POST /plugins",
            "POST /config",
        ];
        writes.iter().map(|write| log.matches(write).count()).sum()
    }

    fn opens(&self, route: &str, pin: &str) -> bool {
        let answer = get(&format!("{}/{route}?pin={pin}", self.node.proxy));
        matches!(answer, Ok((200, _)))
    }

    /// This does not wait, because a command ends only when Kong serves its change.
    #[track_caller]
    fn assert_opens(&self, route: &str, pin: &str) {
        assert!(
            self.opens(route, pin),
            "{pin}: {}",
            self.config("door", route)
        );
        self.assert_no_drift("door");
    }

    #[track_caller]
    fn assert_no_drift(&self, plugin: &str) {
        let configs = self.cluster.json(&["config", "list", plugin]);
        for config in configs.as_array().unwrap() {
            assert_ne!(config["state"], "drift", "{config:#}");
        }
    }

    #[track_caller]
    fn assert_changes_nothing(&self, command: &str) {
        let writes = self.count_writes();
        let output = self.try_change(command);
        assert_contains(&(output.stderr.clone() + &output.stdout), "no differences");
        output.ok();
        assert_eq!(self.count_writes(), writes);
    }

    #[track_caller]
    fn assert_conflicts(&self, undo: &str) {
        let output = self.try_change(undo);
        assert_eq!(output.code, exit_code::CONFLICT, "{output:?}");
        output.fails_with("UNDO_CONFLICT");
    }
}

fn start_with_door(store: Store, salt: &str) -> Gateway {
    let gateway = Gateway::start(store);
    gateway.install("door", "1.0.0", &DOOR_SCHEMA.replace("SALT", salt));
    gateway
}

/// Adopts a configuration on route `a` with the pin `by-hand`, and changes all but that pin.
fn adopt_and_edit_beside_pin(gateway: &Gateway) {
    gateway.create_by_hand("door", "a", json!({"pin": "by-hand"}));
    let before = gateway.config("door", "a");
    gateway.change("config adopt door --route a");
    assert_eq!(gateway.entity("door", "a")["tags"], json!(["kctl"]));
    if gateway.store == Store::Database {
        assert_eq!(gateway.config("door", "a"), before);
    }
    gateway.assert_opens("a", "by-hand");

    let undo = gateway.change("config set door note=first --route a");
    gateway.assert_opens("a", "by-hand");
    gateway.change(&undo);
    gateway.assert_opens("a", "by-hand");
    assert_eq!(gateway.config("door", "a")["note"], Value::Null);

    // An export applies as it is, and with an edit of another field.
    gateway.change("config set door note=second --route a");
    for (command, note) in [
        ("config export", "third"),
        ("config export --with-secrets", "fourth"),
    ] {
        let export = kctl_ok(&gateway.cluster, command).stdout;
        gateway.assert_changes_nothing(&gateway.prepare_apply_of(&export));
        let edited = export.replace(str_field(&gateway.config("door", "a"), "note"), note);
        gateway.change(&gateway.prepare_apply_of(&edited));
        assert_eq!(gateway.config("door", "a")["note"], note);
        gateway.assert_opens("a", "by-hand");
    }
}

/// With a database, Kong offers no way to store a hash again whose input kctl has never seen.
fn fail_to_restore_adopted_pin(gateway: &Gateway) {
    let undo = gateway.change("config set door pin=by-kctl --route a");
    gateway.try_change(&undo).fails_with("config.pin");
    until("the pin from before the undo to work", || {
        gateway.opens("a", "by-kctl").then_some(())
    });

    gateway.create_by_hand("door", "b", json!({"pin": "by-hand"}));
    gateway.change("config adopt door --route b");
    let undo = gateway.change("config delete door --route b");
    gateway.try_change(&undo).fails_with("config.pin");
    assert_eq!(gateway.entity("door", "b")["enabled"], false);
    gateway.change("config set door pin=by-hand --enabled true --route b");
    assert!(gateway.opens("b", "by-hand"));
}

fn restore_adopted_pin_from_file(gateway: &Gateway) {
    for command in [
        "config set door pin=by-kctl --route a",
        "config delete door --route a",
    ] {
        let undo = gateway.change(command);
        gateway.change(&undo);
        gateway.assert_opens("a", "by-hand");
    }

    // The Admin API shows only the hash, so the pin in the file is a secret.
    let token = gateway
        .cluster
        .json(&["auth", "token", "create", "--role", "viewer"]);
    let read_as_viewer = |line: &str| {
        let mut command = gateway.cluster.command(&Vec::from_iter(line.split(' ')));
        command.env("KCTL_TOKEN", str_field(&token, "token"));
        KctlOutput::from(command.output().unwrap()).ok()
    };
    assert_contains(&read_as_viewer("config get door --route a"), "****");
    let mut lines = [
        "config get door --route a",
        "config export",
        "config list -o json",
        "audit -o json",
    ]
    .map(str::to_owned)
    .to_vec();
    let changes = gateway.cluster.json(&["history"]);
    lines.extend(
        changes
            .as_array()
            .unwrap()
            .iter()
            .map(|change| format!("history {} -o json", change["id"])),
    );
    for line in lines {
        let text = read_as_viewer(&line);
        assert!(!text.contains("by-hand"), "{line}: {text}");
        assert!(!text.contains("by-kctl"), "{line}: {text}");
    }
}

#[test]
fn an_adopted_pin_survives_edits_of_other_fields_in_a_database() {
    let gateway = start_with_door(Store::Database, NO_SALT);
    adopt_and_edit_beside_pin(&gateway);
    fail_to_restore_adopted_pin(&gateway);
}

#[test]
fn an_adopted_pin_with_a_salt_survives_edits_of_other_fields_in_a_database() {
    let gateway = start_with_door(Store::Database, RANDOM_SALT);
    adopt_and_edit_beside_pin(&gateway);
    fail_to_restore_adopted_pin(&gateway);
}

#[test]
fn an_adopted_pin_survives_every_undo_in_a_file() {
    let gateway = start_with_door(Store::File, RANDOM_SALT);
    adopt_and_edit_beside_pin(&gateway);
    restore_adopted_pin_from_file(&gateway);
}

fn bring_back_own_pin(gateway: &Gateway) {
    let apply = gateway.prepare_apply("door", "a", json!({"pin": "first-pin"}));
    gateway.change(&apply);
    gateway.assert_opens("a", "first-pin");
    gateway.assert_changes_nothing(&apply);

    let undo = gateway.change("config set door pin=second-pin --route a");
    gateway.assert_opens("a", "second-pin");
    gateway.change(&undo);
    gateway.assert_opens("a", "first-pin");

    gateway.replace_by_hand("door", "a", "pin", ["first-pin", "other-pin"]);
    gateway.change("config set door --restore --route a");
    gateway.assert_opens("a", "first-pin");

    let undo = gateway.change("config delete door --route a");
    gateway.change(&undo);
    gateway.assert_opens("a", "first-pin");
    gateway.assert_changes_nothing(&apply);

    let undo = gateway.change("plugin remove door --all-nodes");
    gateway.change(&undo);
    assert!(gateway.opens("a", "first-pin"));

    gateway.replace_by_hand("door", "a", "pin", ["first-pin", "other-pin"]);
    until("the other pin to work", || {
        gateway.opens("a", "other-pin").then_some(())
    });
    kctl_ok(&gateway.cluster, "group set --config-drift heal");
    until("the pin to be healed", || {
        gateway.opens("a", "first-pin").then_some(())
    });
}

#[test]
fn a_pin_that_kctl_has_set_returns_to_a_database() {
    bring_back_own_pin(&start_with_door(Store::Database, RANDOM_SALT));
}

#[test]
fn a_pin_that_kctl_has_set_returns_to_a_file() {
    bring_back_own_pin(&start_with_door(Store::File, RANDOM_SALT));
}

/// Without a database, Kong checks a copy of each entity, and so keeps the values of the file.
fn accept_rewritten_values(gateway: &Gateway) {
    let has_database = gateway.store == Store::Database;
    gateway.change("config set sorter limit=[1,2] sync_rate=5 --route a");
    let before = gateway.config("sorter", "a");

    let writes = gateway.count_writes();
    let undo = gateway.change("config set sorter limit=[1000,10] --route a");
    let limit = if has_database { [10, 1000] } else { [1000, 10] };
    assert_eq!(gateway.config("sorter", "a")["limit"], json!(limit));
    gateway.assert_no_drift("sorter");
    assert_eq!(gateway.count_writes(), writes + 1);
    gateway.change(&undo);
    assert_eq!(gateway.config("sorter", "a"), before);

    let undo = gateway.change("config set sorter strategy=local --route a");
    let sync_rate = if has_database { -1 } else { 5 };
    assert_eq!(gateway.config("sorter", "a")["sync_rate"], sync_rate);
    gateway.assert_no_drift("sorter");
    gateway.change(&undo);
    assert_eq!(gateway.config("sorter", "a"), before);

    // The first file creates a configuration, and the second one updates it.
    for limit in [[30, 20], [50, 40]] {
        let apply =
            gateway.prepare_apply("sorter", "b", json!({"limit": limit, "strategy": "local"}));
        gateway.change(&apply);
        gateway.assert_changes_nothing(&apply);
    }
}

fn keep_numbers_sets_and_keys(gateway: &Gateway) {
    gateway.change(r#"config set sorter account=1234567890123456 methods=["PUT","GET"] attrs={"service.name":"shop","zone":"eu"} --route c"#);
    let before = gateway.config("sorter", "c");
    // Kong writes only 14 digits to a database.
    let account: u64 = match gateway.store {
        Store::Database => 1_234_567_890_123_500,
        Store::File => 1_234_567_890_123_456,
    };
    assert_eq!(before["account"], account);
    assert_eq!(before["methods"], json!(["PUT", "GET"]));
    gateway.assert_no_drift("sorter");
    assert_contains(
        &kctl_ok(&gateway.cluster, "config export").stdout,
        &account.to_string(),
    );

    let undo = gateway.change(
        r#"config set sorter account=1 methods=["POST"] attrs.service.name=null --route c"#,
    );
    assert_eq!(
        gateway.config("sorter", "c")["attrs"],
        json!({"zone": "eu"})
    );
    gateway.change(&undo);
    assert_eq!(gateway.config("sorter", "c"), before);

    if gateway.store == Store::File {
        gateway.change("config set sorter account=1234567890123499 --route c");
        assert_eq!(
            gateway.config("sorter", "c")["account"],
            1_234_567_890_123_499_u64
        );
    }
}

fn translate_old_names(gateway: &Gateway) {
    let old_names = json!({"timeout": 5, "insecure": false});
    let translated = json!({"timeout_ms": 5000, "verify": true, "retries": 0, "digest": null});
    gateway.install("client", "1.0.0", FORMER_CLIENT_SCHEMA);
    gateway.change("config set client timeout=5 insecure=false --route a");
    gateway.install("client", "2.0.0", CLIENT_SCHEMA);
    assert_eq!(gateway.config("client", "a"), translated);
    gateway.assert_no_drift("client");

    gateway.change("config set client timeout_ms=7 --route b");
    let before = gateway.config("client", "b");
    let undo = gateway.change("config set client timeout=5 insecure=false --route b");
    assert_eq!(gateway.config("client", "b"), translated);
    gateway.assert_no_drift("client");
    gateway.change(&undo);
    assert_eq!(gateway.config("client", "b"), before);

    gateway.create_by_hand("client", "c", old_names.clone());
    let apply = gateway.prepare_apply("client", "c", old_names);
    gateway.change(&format!("{apply} --adopt"));
    assert_eq!(gateway.config("client", "c"), translated);
    gateway.assert_changes_nothing(&apply);
    gateway.assert_no_drift("client");
}

fn let_kong_decide_values(store: Store) -> Gateway {
    let gateway = Gateway::start(store);
    gateway.install("sorter", "1.0.0", SORTER_SCHEMA);
    accept_rewritten_values(&gateway);
    keep_numbers_sets_and_keys(&gateway);
    translate_old_names(&gateway);
    gateway
}

#[test]
fn what_kong_stores_in_a_database_is_the_result_of_an_edit() {
    let_kong_decide_values(Store::Database);
}

#[test]
fn what_kong_loads_from_a_file_is_the_result_of_an_edit() {
    let gateway = let_kong_decide_values(Store::File);

    // Another tool has replaced the old name in the file.
    gateway.change("config delete client --route b");
    gateway.change("config set client timeout=101 --route b");
    let undo = gateway.change("config set client timeout=100 --route b");
    gateway.deploy(|text| text.replace("timeout: 100\n", "timeout_ms: 7\n"));
    gateway.assert_conflicts(&undo);
    gateway.change(&format!("{undo} --overwrite"));
    assert_eq!(gateway.config("client", "b")["timeout_ms"], 101_000);

    // Nothing tells which field this old name stands for.
    gateway.change("config set client tries=3 --route b");
    let undo = gateway.change("config set client retries=0 --route b");
    assert_eq!(gateway.config("client", "b")["retries"], 0);
    assert_eq!(gateway.config("client", "b")["timeout_ms"], 101_000);
    gateway.assert_no_drift("client");
    gateway.change(&undo);
    assert_eq!(gateway.config("client", "b")["retries"], 2);

    // kctl cannot tell whether Kong would hash the result of this one again.
    gateway.change("config set client word=lynx --route b");
    let output = gateway.try_change("config set client retries=5 --route b");
    assert_eq!(output.code, exit_code::ERROR, "{output:?}");
    assert_contains(&output.stdout, "add digest=VALUE");
    gateway.change("config set client retries=5 digest=given --route b");
    assert_eq!(gateway.config("client", "b")["retries"], 5);
}

#[test]
fn a_write_keeps_the_values_that_kong_changes_beside_it_or_fails() {
    let gateway = Gateway::start(Store::Database);
    gateway.install("safe", "1.0.0", SAFE_SCHEMA);

    gateway.create_by_hand("safe", "a", json!({"key": "plain"}));
    gateway.change("config adopt safe --route a");
    gateway.change("config set safe note=first --route a");
    assert_eq!(gateway.config("safe", "a")["key"], "plain");
    // Sending `key` makes Kong transform `peers`.
    gateway.change("config set safe peers.a=one --route a");
    gateway.change("config set safe remark=second --route a");
    let config = gateway.config("safe", "a");
    assert_eq!(config["note"], "second");
    assert_eq!(config["key"], "plain");
    assert_eq!(config["peers"], json!({"a": "#one"}));
    // Kong reads this one as null after a write without it.
    gateway.change("config set safe key=k --route a");
    gateway.change("config set safe note=third --route a");
    assert_eq!(gateway.config("safe", "a")["key"], "k");

    gateway.change("config set safe pin=one --route b");
    gateway.change("config set safe pin=two --route b");
    let undo = gateway.change("config set safe code=known waits=[5] --route b");
    gateway.change("config set safe pin=six --route b");
    let expected = json!({"pin": "#six", "hint": "s", "code": "#known", "waits": [5000], "key": null, "peers": null, "note": null});
    assert_eq!(gateway.config("safe", "b"), expected);
    gateway.assert_no_drift("safe");
    let history = kctl_ok(&gateway.cluster, &undo.replace("undo", "history")).stdout;
    assert_contains(&history, r#"config.code: null → "****""#);

    let output = gateway.try_change("config set safe pin=weak --route b");
    output.fails_with("the cause is in Kong's error log");
    assert_eq!(gateway.config("safe", "b"), expected);

    gateway.create_by_hand("safe", "c", json!({"code": "unknown"}));
    gateway.change("config adopt safe --route c");
    let output = gateway.try_change("config set safe pin=one --route c");
    output.fails_with("config.code");

    gateway.change("config delete safe --route c");
    gateway.create_by_hand(
        "safe",
        "c",
        json!({"key": "plain", "peers": {"a": "unknown"}}),
    );
    let output = gateway.try_change("config adopt safe --route c");
    output.fails_with("config.peers");
    gateway.change("config set safe peers.a=unknown --route c");
    assert_eq!(
        gateway.config("safe", "c")["peers"],
        json!({"a": "#unknown"})
    );
}

fn stop_undos_at_rotated_values(gateway: &Gateway) {
    let mut cases = vec![("keeper", "secret", "a"), ("keeper", "token", "b")];
    if std::env::var_os("KCTL_TEST_KONG").is_some() {
        cases.push(("session", "secret", "a"));
    }
    for (plugin, field, route) in cases {
        let set = |value: &str| {
            gateway.change(&format!(
                "config set {plugin} {field}={value} --route {route}"
            ))
        };
        let [first, second, rotated] =
            ["first", "second", "rotated"].map(|word| format!("{word}-{plugin}-{field}"));
        let undo_creation = set(&first);
        gateway.replace_by_hand(plugin, route, field, [&first, &rotated]);
        gateway.assert_conflicts(&undo_creation);

        set(&first);
        let undo = set(&second);
        gateway.replace_by_hand(plugin, route, field, [&second, &rotated]);
        gateway.assert_conflicts(&undo);
        assert_eq!(gateway.config(plugin, route)[field], rotated);

        gateway.change(&format!("{undo} --overwrite"));
        assert_eq!(gateway.config(plugin, route)[field], first);
    }
}

#[test]
fn an_undo_stops_at_a_rotated_secret_in_a_database() {
    let gateway = Gateway::start(Store::Database);
    gateway.install("keeper", "1.0.0", KEEPER_SCHEMA);
    stop_undos_at_rotated_values(&gateway);

    // Values that Kong has generated stay during an edit, and conflict too.
    let undo_creation = gateway.change("config set keeper --route c");
    let generated = gateway.config("keeper", "c");
    let undo = gateway.change("config set keeper note=first --route c");
    gateway.change(&undo);
    assert_eq!(gateway.config("keeper", "c"), generated);
    gateway.replace_by_hand(
        "keeper",
        "c",
        "token",
        [str_field(&generated, "token"), "rotated"],
    );
    gateway.assert_conflicts(&undo_creation);

    // A return to the creation brings back the values that kctl has replaced or deleted.
    let rotated = gateway.config("keeper", "c");
    gateway.change("config set keeper secret=by-kctl --route c");
    gateway.change("config delete keeper --route c");
    gateway.change("config set keeper note=anew --route c");
    gateway.change(&undo_creation.replace("undo", "undo --to"));
    assert_eq!(gateway.config("keeper", "c"), rotated);

    // An element of a list keeps its secret when its neighbour goes.
    gateway.change(r#"config set keeper clients=[{"who":"al"},{"who":"bo"}] --route c"#);
    let second = gateway.config("keeper", "c")["clients"][1].take();
    gateway.change(r#"config set keeper clients=[{"who":"bo"}] --route c"#);
    assert_eq!(gateway.config("keeper", "c")["clients"], json!([second]));
}

#[test]
fn an_undo_stops_at_a_rotated_secret_in_a_file() {
    let gateway = Gateway::start(Store::File);
    gateway.install("keeper", "1.0.0", KEEPER_SCHEMA);
    stop_undos_at_rotated_values(&gateway);

    // Each load generates the values anew that nobody has set.
    let undo_creation = gateway.change("config set keeper --route c");
    let undo = gateway.change("config set keeper note=first --route c");
    let generated = gateway.config("keeper", "c");
    gateway.deploy(|text| text);
    assert_ne!(gateway.config("keeper", "c")["token"], generated["token"]);
    gateway.assert_no_drift("keeper");
    let export = kctl_ok(&gateway.cluster, "config export").stdout;
    gateway.change(&gateway.prepare_apply_of(&export));
    gateway.deploy(|text| text);
    gateway.assert_no_drift("keeper");
    gateway.change(&undo);
    gateway.change(&undo_creation);
    assert_eq!(gateway.entity("keeper", "c"), Value::Null);
}

#[test]
fn a_change_that_kong_does_not_keep_fails_after_three_writes() {
    let gateway = Gateway::start(Store::Database);
    gateway.install("forgetful", "1.0.0", FORGETFUL_SCHEMA);
    gateway.change("config set forgetful --route a");

    let writes = gateway.count_writes();
    let output = gateway.try_change("config set forgetful level=high --route a");
    assert_eq!(output.code, exit_code::OPERATION_FAILED, "{output:?}");
    let tries = gateway.count_writes() - writes;
    assert!((1..=3).contains(&tries), "{tries}");

    // The next change is not held up, and the agent does not try the failed one again.
    gateway.change("config set cors --route a");
    assert_eq!(gateway.count_writes(), writes + tries + 1);
}

//! Plants a marker in each kind of secret, lets a plugin quote them everywhere, and searches all
//! that kctl prints and stores.
//!
//! The markers are plain words, so that kctl has to know them and cannot tell them by their form.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use kctl_admission::access_table::TABLE;
use kctl_stand_in::dev::access::load_admin_credentials;
use kctl_tests::DevNode;
use kctl_tests::clients::Clients;
use kctl_tests::cluster::{Cluster, KctlOutput, request};
use kctl_tests::kong_nodes::{create_entity, restart_with_settings};
use kctl_tests::output::{assert_contains, wait_for_status};
use kctl_tests::rocks::WebServer;
use kctl_tests::web::{follow_lines, read_admin_token, send_raw_request};
use kctl_tests::{plugins, until};
use serde_json::{Value, json};

const NAME: &str = "leaky";
const BY_SCHEMA: &str = "qqschemamark";
const BY_GROUP: &str = "qqgroupmark";
const BY_NAME: &str = "qqnamemark";
const FROM_DECK: &str = "qqdeckmark";
const FROM_VAULT: &str = "qqvaultmark";
const FROM_VARIABLE: &str = "qqvariablemark";
const BEARER: &str = "qqbearermark";
const CREDENTIAL: &str = "qqkeymark";
/// Another tool writes it while the plugin throws.
const ROTATED: &str = "qqrotatedmark";
const IN_CODE: &str = "qqcodemark";
/// The part of a URL's password after an `@` and a `/`.
const PASSWORD_TAIL: &str = "qqtailmark";
const USERINFO: &str = "qqusermark";
/// A segment in the path of a marked URL.
const URL_PATH: &str = "qqpathmark";
const IN_PROBE: &str = "qqprobemark";
/// A variable of the shell that has started Kong.
const UNRELATED: &str = "qqshellmark";
const IN_ROW: &str = "qqrowmark";
const SECRETS: [&str; 16] = [
    IN_ROW,
    IN_CODE,
    PASSWORD_TAIL,
    USERINFO,
    URL_PATH,
    IN_PROBE,
    UNRELATED,
    BY_SCHEMA,
    BY_GROUP,
    BY_NAME,
    FROM_DECK,
    FROM_VAULT,
    FROM_VARIABLE,
    BEARER,
    CREDENTIAL,
    ROTATED,
];
/// No secret. Only its own group may see it.
const PUBLIC: &str = "qqpublicmark";

const SCHEMA: &str = r#"return { name = "NAME", fields = { { config = { type = "record", fields = {
  { alpha = { type = "string", encrypted = true } },
  { beta = { type = "string" } },
  { gamma = { type = "string" } },
  { delta = { type = "string", referenceable = true } },
  { plain = { type = "string" } },
  { password = { type = "string" } },
  { add = { type = "array", elements = { type = "string" } } },
  { hook = { type = "string", encrypted = true } },
  { urls = { type = "array", elements = { type = "string" } } },
  { code = { type = "string" } },
  { storage = { type = "string", default = "cupboard" } },
  { fail = { type = "boolean", default = false } },
} } } } }"#;

/// `quote` has every value in four encodings.
const QUOTE: &str = r#"local VARIABLE = os.getenv("QQ_TOKEN")
local function quote(conf)
  local values = { VARIABLE or "" }
  for _, name in ipairs { "alpha", "beta", "gamma", "delta", "plain", "password" } do
    values[#values + 1] = conf and type(conf[name]) == "string" and conf[name] or nil
  end
  values[#values + 1] = conf and conf.add and conf.add[1]:match("%w+$") .. " /in/" .. conf.hook:match("%w+$")
  values[#values + 1] = select(2, pcall(kong.request and kong.request.get_header, "apikey"))
  local all = table.concat(values, " ", 1, conf and #values or 1)
  local forms = { all, require("cjson").encode(all), ngx.escape_uri(all), "v1-" .. ngx.encode_base64(all) }
  return "cannot connect to " .. forms[FORM]
end
"#;

/// Each place in which a release quotes the secrets.
const FAILURES: [&str; 7] = [
    "function Handler:access(conf) error(quote(conf)) end",
    "function Handler:header_filter(conf) error(quote(conf)) end",
    "function Handler:body_filter(conf) error(quote(conf)) end",
    "function Handler:log(conf) error(quote(conf)) end",
    "function Handler:log(conf) local text = quote(conf) \
     ngx.timer.at(0, function() error(text) end) end",
    "function Handler:init_worker() error(quote()) end",
    "error(quote())",
];
/// Logs each request, and throws if its configuration says so.
const WORKING: &str = "function Handler:access(conf) kong.log.err(quote(conf)) \
                       if conf.fail then error(quote(conf)) end end";

/// Runs commands, and keeps all that they print.
struct Scene {
    cluster: Cluster,
    printed: String,
}

impl Scene {
    /// The plugin guards `/r` behind `key-auth`.
    fn start() -> (Self, WebServer, Clients) {
        let cluster = Cluster::start_with(1, 1, &["--no-restart"]);
        let variables =
            format!("env QQ_TOKEN={FROM_VARIABLE} QQ_STORED={FROM_VAULT} QQ_OTHER={UNRELATED}");
        let node = DevNode {
            supervisor: variables,
            ..cluster.node("kong-1")
        };
        restart_with_settings(&node, &[]);
        let upstream = WebServer::start(cluster.temp(), None);
        create_entity(
            &cluster,
            "/services",
            json!({"name": "s", "url": upstream.url}),
        );
        create_entity(
            &cluster,
            "/services/s/routes",
            json!({"name": "r", "paths": ["/r"]}),
        );
        create_entity(&cluster, "/routes/r/plugins", json!({"name": "key-auth"}));
        create_entity(&cluster, "/consumers", json!({"username": "app"}));
        create_entity(
            &cluster,
            "/consumers/app/key-auth",
            json!({"key": CREDENTIAL}),
        );

        let mut scene = Self {
            cluster,
            printed: String::new(),
        };
        scene.install(0, WORKING, "").ok();
        scene
            .run("group set --secret-fields leaky=config.beta")
            .ok();
        let config = json!({
            "alpha": format!("{BY_SCHEMA}/\"ü?"),
            "beta": BY_GROUP,
            "gamma": "${{ env \"DECK_GAMMA\" }}",
            "hook": format!("https://hooks.test/in/{URL_PATH}"),
            "urls": [
                format!("postgres://app:a@b/{PASSWORD_TAIL}@db.test/shop"),
                format!("https://{USERINFO}@git.test/shop"),
            ],
            "code": format!("send('Bearer {IN_CODE}', 1)"),
            "plain": PUBLIC,
            "password": BY_NAME,
            "add": [format!("Authorization: Bearer {BEARER}")],
        });
        let plugins = json!([{ "name": NAME, "route": "r", "config": config }]);
        let file = json!({ "_format_version": "3.0", "plugins": plugins }).to_string();
        let file = file.replace(r#"\"DECK_GAMMA\""#, r#""DECK_GAMMA""#);
        fs::write(scene.cluster.temp().join("kong.yml"), file).unwrap();
        scene.run("diff -f kong.yml -o markdown");
        scene.run("diff -f kong.yml -o json");
        scene.run("apply -f kong.yml --yes").ok();
        let key = format!("apikey: {CREDENTIAL}\r\n");
        let clients = Clients::start_with_headers(&scene.cluster.nodes(), "/r", &key);
        clients.wait_for_more_requests(20);
        (scene, upstream, clients)
    }

    fn run(&mut self, line: &str) -> KctlOutput {
        self.run_as(None, line)
    }

    fn run_as(&mut self, token: Option<&str>, line: &str) -> KctlOutput {
        let mut command = self
            .cluster
            .command(&Vec::from_iter(line.split_whitespace()));
        command.current_dir(self.cluster.temp());
        command.envs(token.map(|token| ("KCTL_TOKEN", token)));
        // Readers do not have the writer's variable.
        if line.contains("kong.yml") {
            command.env("DECK_GAMMA", FROM_DECK);
        }
        let output = KctlOutput::from(command.output().unwrap());
        // The options may have secrets.
        let verb = line.split(" --").next().unwrap();
        self.printed += &format!("$ kctl {verb}\n{}{}", output.stdout, output.stderr);
        output
    }

    /// The `number` also chooses the encoding.
    fn write_release(&self, number: usize, code: &str) -> PathBuf {
        let quote = QUOTE.replace("FORM", &(number % 4 + 1).to_string());
        let handler = format!(
            "local Handler = {{ PRIORITY = 801, VERSION = '1.{number}.0' }}\n{quote}{code}\nreturn Handler\n"
        );
        let directory = format!("{NAME}-{number}");
        plugins::write(
            self.cluster.temp(),
            &directory,
            NAME,
            Some(&handler),
            Some(SCHEMA),
        )
    }

    fn install(&mut self, number: usize, code: &str, flags: &str) -> KctlOutput {
        self.write_release(number, code);
        self.run(&format!(
            "plugin install {NAME}-{number} --all-nodes --no-lint {flags}"
        ))
    }

    fn create_token(&self, flags: &str) -> String {
        let line = format!("auth token create {flags}");
        let token = self.cluster.json(&Vec::from_iter(line.split(' ')));
        token["token"].as_str().unwrap().to_owned()
    }

    /// Reads every report, in text and JSON, and every page.
    fn read_reports(&mut self, token: Option<&str>) {
        let operations = self.cluster.json(&["operation", "list"]).to_string();
        let ids = operations.split('"').filter(|word| word.len() == 36);
        let ids = Vec::from_iter(ids.map(str::to_owned));
        let changes = self
            .cluster
            .json(&["history"])
            .to_string()
            .matches("\"outcome\"")
            .count();

        let lists = "status,history,audit,operation list,node get kong-1,\
                     plugin get leaky,history --plugin leaky,\
                     config list,config get leaky,config export --all";
        let mut lines = Vec::from_iter(lists.split(',').map(str::to_owned));
        lines.extend(ids.iter().map(|id| format!("operation get {id}")));
        lines.extend((1..=changes).map(|id| format!("history {id}")));
        for line in lines {
            self.run_as(token, &line);
            self.run_as(token, &format!("{line} -o json"));
        }

        self.read_page(token, "audit?by=all");
        self.read_endpoints(token, &ids, changes);
    }

    /// Calls every page, route and method of the table of access rules that a viewer may call.
    fn read_endpoints(&mut self, token: Option<&str>, operations: &[String], changes: usize) {
        let changes = Vec::from_iter((1..=changes).map(|id| id.to_string()));
        let rules = TABLE.iter();
        for rule in rules.filter(|rule| rule.role.is_some_and(|role| role.as_str() == "viewer")) {
            let endpoint = rule.endpoint;
            let ids = match endpoint.to_lowercase() {
                name if name.contains("operation") => operations.to_vec(),
                name if name.contains("node") => vec!["kong-1".to_owned()],
                _ => changes.clone(),
            };
            if let Some(route) = endpoint.strip_prefix("GET /") {
                let route = route.replace("{name}", NAME).replace("{digest}", "none");
                for path in BTreeSet::from_iter(ids.iter().map(|id| route.replace("{id}", id))) {
                    self.read_page(token, &path);
                }
            } else if let Some(method) = endpoint.strip_prefix("kctl.v1.") {
                self.call_method(token, method, &ids);
            }
        }
    }

    fn call_method(&mut self, token: Option<&str>, method: &str, ids: &[String]) {
        let prune = json!({"prune": true});
        let bodies = match method {
            // These end the session, or stream what another method returns.
            "AuthService/Login" | "AuthService/Logout" | "ArtifactService/Download" => return,
            "OperationService/Watch" | "ClusterService/WatchStatus" => return,
            "PluginService/Get" | "PluginService/Releases" => vec![json!({"name": NAME})],
            "PluginService/PreviewRemove" => {
                vec![json!({"plugin": NAME, "target": {"all_nodes": true}})]
            }
            "ConfigService/Compare" => vec![prune],
            "ConfigService/Forecast" => vec![json!({"configs": prune})],
            _ if method.ends_with("/Get") => Vec::from_iter(ids.iter().map(|id| json!({"id": id}))),
            _ => vec![json!({})],
        };
        let token = token.map_or_else(|| read_admin_token(&self.cluster.dir), str::to_owned);
        for body in bodies {
            let response = self.post(&token, method, &body);
            assert!(
                !response.starts_with("HTTP/1.0 400 "),
                "{method} needs another body: {response}"
            );
            self.printed += &format!("POST {method}\n{response}\n");
        }
    }

    fn post(&self, token: &str, method: &str, body: &Value) -> String {
        let (dialer, _) = load_admin_credentials(&self.cluster.dir).unwrap();
        send_raw_request(
            &dialer,
            &self.url(&format!("api/v1/{method}")),
            &format!("Authorization: Bearer {token}\r\nContent-Type: application/json\r\n"),
            &body.to_string(),
        )
    }

    fn config_in_kong(&self) -> Value {
        let node = self.cluster.node("kong-1");
        self.cluster.entities(&node, NAME).unwrap()[0]["config"].clone()
    }

    /// Writes `file` as `export.yml`, and runs the command on it.
    fn run_with_file(&mut self, token: Option<&str>, command: &str, file: &str) -> KctlOutput {
        fs::write(self.cluster.temp().join("export.yml"), file).unwrap();
        self.run_as(token, &format!("{command} -f export.yml"))
    }

    fn url(&self, path: &str) -> String {
        format!(
            "{}/{path}",
            self.cluster.members()[0]["http"].as_str().unwrap()
        )
    }

    /// Of a stream, it reads the first event.
    fn read_page(&mut self, token: Option<&str>, path: &str) {
        self.printed += &format!("GET /{path}\n");
        follow_lines(&self.cluster.dir, token, &self.url(path), |line| {
            self.printed += &format!("{line}\n");
            !line.starts_with("data:")
        });
    }

    /// Searches the output, the members' and the agent's directories, their logs, and a backup.
    fn assert_no_leak(&mut self) {
        self.run("doctor");
        let node = self.cluster.node("kong-1");
        let DevNode { kong, conf, .. } = &node;
        let findings = self.run(&format!("doctor --local --kong {kong} --conf {conf}"));
        assert_contains(&findings.stdout, "Kong");
        // An administrator gets all that a viewer does, and no secret without asking for it.
        self.read_reports(None);
        self.run("cluster backup backup.tar").ok();
        assert_none(&self.printed, &SECRETS, "the output");
        assert_contains(&self.printed, "Authorization: ****");

        let mut files = vec![self.cluster.temp().join("backup.tar")];
        list_files(&self.cluster.dir.join("members"), &mut files);
        list_files(&self.cluster.dir.join("log"), &mut files);
        list_files(Path::new(&node.agent_dir), &mut files);
        for expected in ["journal", ".log", "master.json"] {
            assert!(
                files
                    .iter()
                    .any(|file| file.to_string_lossy().ends_with(expected)),
                "{files:?}"
            );
        }
        for file in files {
            let text = String::from_utf8_lossy_owned(fs::read(&file).unwrap_or_default());
            // A Kong that the agent restarts needs the variable that a vault reads.
            let text = text.replace(&format!(r#""QQ_STORED":"{FROM_VAULT}""#), "");
            assert_none(
                &text,
                &[&SECRETS[..], &[PUBLIC]].concat(),
                &file.to_string_lossy(),
            );
        }

        self.printed.clear();
        let stranger = self.create_token("--role viewer --group other");
        self.read_reports(Some(&stranger));
        assert_contains(&self.printed, "handler.lua:");
        assert_none(
            &self.printed,
            &[&SECRETS[..], &[PUBLIC]].concat(),
            "another group",
        );
    }
}

fn list_files(directory: &Path, files: &mut Vec<PathBuf>) {
    for path in fs::read_dir(directory)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path())
    {
        if path.is_dir() {
            list_files(&path, files);
        } else {
            files.push(path);
        }
    }
}

/// The markers have no character that a URL or JSON escapes. In Base64, each has three forms.
#[track_caller]
fn assert_none(text: &str, markers: &[&str], place: &str) {
    for marker in markers {
        let encoded = (0..3).map(|skipped| BASE64_STANDARD.encode(&marker[skipped..][..6]));
        for form in encoded.chain([marker[..6].to_owned()]) {
            let line = text.lines().find(|line| line.contains(&form));
            assert!(
                line.is_none(),
                "{place} has {marker} as {form}: {line:.2000?}"
            );
        }
    }
}

#[test]
fn no_failed_release_reveals_a_secret() {
    let (mut scene, _upstream, _clients) = Scene::start();
    for (number, code) in (1..).zip(FAILURES) {
        // With this flag, the rehearsal reports the error, and then live traffic meets it too.
        let probe = format!("--probe /r?k={IN_PROBE} --probe-header apikey:{CREDENTIAL}");
        let flags = format!(
            "--accept rehearsal {}",
            if number == 1 { &probe } else { "" }
        );
        let failure = scene.install(number, code, &flags);
        assert_ne!(failure.code, 0, "{code}: {failure:?}");
        let report = format!("{}{}", failure.stdout, failure.stderr);
        assert_contains(&report, "handler.lua:14: cannot connect to");
    }

    let number = FAILURES.len() + 1;
    let migrations = scene
        .write_release(number, WORKING)
        .join("kong/plugins/leaky/migrations");
    fs::create_dir(&migrations).unwrap();
    fs::write(migrations.join("init.lua"), "return { '000_base' }").unwrap();
    // The release's files are public, so they have the marker only in reverse.
    let migration = r#"return { postgres = { up = [[
      CREATE TABLE leaky_keys (api_key text);
      INSERT INTO leaky_keys SELECT reverse('kramworqq') FROM generate_series(1, 2);
      CREATE UNIQUE INDEX by_key ON leaky_keys (api_key);
    ]] } }"#;
    fs::write(migrations.join("000_base.lua"), migration).unwrap();
    let migrated = scene.install(number, WORKING, "");
    // The stand-in runs no SQL.
    if std::env::var_os("KCTL_TEST_KONG").is_some() {
        migrated.fails_with("Key (****) is duplicated");
    }
    scene.assert_no_leak();
}

#[test]
fn no_change_of_values_reveals_a_secret() {
    let (mut scene, _upstream, _clients) = Scene::start();
    let set = "config set leaky fail=true --route r --yes";
    assert_ne!(scene.run(set).code, 0);
    assert_ne!(scene.run(&format!("{set} --accept rehearsal")).code, 0);
    scene.run("undo 2 --dry-run");
    scene.run("config unset leaky --route r --dry-run");
    scene.run("plugin remove leaky --all-nodes --dry-run");

    // A field of a request does not give a viewer the values of variables.
    let viewer = scene.create_token("--role viewer");
    let body = json!({"id": 2, "with_variable_values": true});
    let change = scene.post(&viewer, "ChangeService/Get", &body);
    assert_none(&change, &SECRETS, "a viewer's change");
    assert_contains(&change, "config.gamma");
    assert_contains(&change, PUBLIC);

    let node = scene.cluster.node("kong-1");
    let id = scene.cluster.entities(&node, NAME).unwrap()[0]["id"].clone();
    let url = format!("{}/plugins/{}", node.admin, id.as_str().unwrap());
    let edit = json!({ "config": { "alpha": ROTATED, "fail": true } });
    assert_eq!(
        request(reqwest::Method::PATCH, &url, Some(edit)).unwrap().0,
        200
    );
    let log = Path::new(&node.prefix).join("logs/error.log");
    until("Kong to quote the new value", || {
        fs::read_to_string(&log)
            .unwrap()
            .contains(ROTATED)
            .then_some(())
    });
    wait_for_status(&scene.cluster, "handler.lua:14: cannot connect to ****");
    scene.assert_no_leak();
}

#[test]
fn no_free_text_leaves_a_node_that_cannot_know_the_values() {
    const WITHHELD: &str = "**** (the whole text is in the node's error log)";
    let (mut scene, _upstream, _clients) = Scene::start();
    // Only Kong can resolve a reference to a vault.
    let set = "config set leaky delta={vault://env/qq-stored} fail=true --route r --yes";
    scene.run(&format!("{set} --no-traffic-check")).ok();
    wait_for_status(&scene.cluster, &format!("handler.lua:14: {WITHHELD}"));
    scene.assert_no_leak();
}

#[test]
fn a_node_without_an_admin_api_reports_only_the_place_of_an_error() {
    let cluster = Cluster::start_with(1, 2, &["--no-restart"]);
    let proxy = cluster.node("kong-2");
    restart_with_settings(&proxy, &[("admin_listen", "off")]);
    let service = json!({"name": "s", "url": "http://127.0.0.1:9"});
    create_entity(&cluster, "/services", service);
    create_entity(&cluster, "/services/s/routes", json!({"paths": ["/r"]}));
    let mut scene = Scene {
        cluster,
        printed: String::new(),
    };
    scene.install(0, WORKING, "").ok();
    let config = json!({"alpha": BY_SCHEMA, "fail": true});
    create_entity(
        &scene.cluster,
        "/plugins",
        json!({"name": NAME, "config": config}),
    );

    let _clients = Clients::start_with_headers(&[proxy], "/r", "");
    wait_for_status(&scene.cluster, "handler.lua:14: **** (the whole text is in");
    scene.read_reports(None);
    assert_none(&scene.printed, &SECRETS, "the output");
}

#[test]
fn an_export_can_be_applied_but_its_masks_can_be_neither_edited_nor_guessed() {
    let (mut scene, _upstream, _clients) = Scene::start();
    let before = scene.config_in_kong();
    let viewer = scene.create_token("--role viewer");
    let viewer = Some(viewer.as_str());
    let export = scene.run_as(viewer, "config export").ok();
    assert_none(&export, &SECRETS, "the export");
    assert_contains(&export, PUBLIC);
    let unmasked = scene.run("config export --with-secrets").ok();
    for secret in [BY_SCHEMA, BY_NAME, FROM_DECK, BEARER, USERINFO] {
        assert_contains(&unmasked, secret);
    }

    scene
        .run_with_file(viewer, "diff --exit-code", &export)
        .ok();
    scene.run_with_file(None, "apply --yes", &export).ok();
    assert_eq!(scene.config_in_kong(), before);

    // A new neighbour in a list leaves each masked text its own secret.
    let line = export
        .lines()
        .find(|line| line.contains("postgres://"))
        .unwrap();
    let (indent, _) = line.split_once('-').unwrap();
    let longer = export.replace(line, &format!("{indent}- first\n{line}"));
    scene.run_with_file(None, "apply --yes", &longer).ok();
    let urls = json!(["first", before["urls"][0], before["urls"][1]]);
    assert_eq!(scene.config_in_kong()["urls"], urls);

    for (old, new) in [("git.test", "other.test"), ("Authorization:", "X-Other:")] {
        let edited = scene.run_with_file(None, "apply --yes", &export.replace(old, new));
        assert_contains(&edited.stdout, "CONFIG_MASKED_VALUE");
    }
    let edited = scene.run("config set leaky code=call(****) --route r --yes");
    assert_contains(&edited.stdout, "CONFIG_MASKED_VALUE");

    assert_eq!(scene.config_in_kong()["urls"], urls);

    for guess in [
        json!({"password": BY_NAME}),
        json!({"gamma": FROM_DECK}),
        json!({"urls": before["urls"]}),
    ] {
        let plugins = json!([{"name": NAME, "route": "r", "config": guess}]);
        let file = json!({"_format_version": "3.0", "plugins": plugins}).to_string();
        scene
            .run_with_file(viewer, "diff", &file)
            .fails_with("ROLE_TOO_LOW");
    }
}

#[test]
fn a_report_shows_defaults_and_names_but_no_secret_that_is_used_as_a_name() {
    let (mut scene, _upstream, _clients) = Scene::start();
    let uses_names = "function Handler:access(conf) \
                      kong.service.request.set_header(conf.beta, '1') \
                      kong.service.request.set_header('x-' .. conf.plain, '1') \
                      kong.service.request.set_query({ [conf.password] = '1' }) end";
    let report = scene.install(1, uses_names, "--dry-run --rehearse -o wide");
    let report = format!("{}{}", report.stdout, report.stderr);
    assert_none(&report, &SECRETS, "the rehearsal");
    assert_contains(&report, &format!("x-{PUBLIC}"));
    assert_contains(&report, "query argument ****");

    let quotes_default = "function Handler:access(conf) error('no ' .. conf.storage) end";
    let failure = scene.install(2, quotes_default, "--dry-run --rehearse");
    assert_contains(&failure.stdout, "no cupboard");
}

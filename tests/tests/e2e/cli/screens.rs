//! Whole screens of everyday commands, as they stay on terminals of two widths.
//!
//! `KCTL_TEST_WRITE_SCREENS=1` rewrites the files in `screens`. Figures may differ from them.

use std::fs;
use std::process::{Command, Stdio};

use kctl_tests::clients::Clients;
use kctl_tests::cluster::{Cluster, kctl_binary};
use kctl_tests::kong_nodes::{attach, create_entity};
use kctl_tests::rocks::WebServer;
use kctl_tests::{plugins, repository_path};
use serde_json::json;

const ERASE_LINE: &str = "\r\x1b[2K";
const THROWS: &str = "error('no such key')";

/// The commands of one test, with what they have left on the screen.
struct Session {
    columns: usize,
    text: String,
}

impl Session {
    fn new(columns: usize) -> Self {
        Self {
            columns,
            text: String::new(),
        }
    }

    /// Runs `kctl` with the arguments in `line`, and checks that it prints at most `words`.
    #[track_caller]
    fn run(&mut self, kctl: &Command, line: &str, words: usize) {
        let mut script = Command::new("script");
        let shell_line = format!("stty cols {} rows 50; \"$PROGRAM\" {line}", self.columns);
        script
            .args(["--quiet", "--return", "--command", &shell_line, "/dev/null"])
            .env("PROGRAM", kctl.get_program())
            .env("TERM", "xterm")
            .envs(
                kctl.get_envs()
                    .filter_map(|(name, value)| Some((name, value?))),
            )
            .stdin(Stdio::null());
        if let Some(directory) = kctl.get_current_dir() {
            script.current_dir(directory);
        }
        let output = script.output().unwrap();

        let printed = String::from_utf8(output.stdout).unwrap();
        let rows = printed
            .lines()
            .filter_map(|row| row.rsplit(ERASE_LINE).next());
        let screen: String = rows.map(|row| format!("{row}\n")).collect();
        assert!(
            screen.split_whitespace().count() <= words,
            "more than {words} words:\n{screen}"
        );
        for row in screen.lines() {
            assert!(row.chars().count() <= self.columns, "too wide: {row}");
        }
        let code = output.status.code().unwrap();
        self.text += &format!("$ kctl {line}\n{screen}[exit {code}]\n\n");
    }

    #[track_caller]
    fn compare_with(&self, name: &str) {
        let path = repository_path(&format!(
            "tests/tests/e2e/cli/screens/{name}-{}.txt",
            self.columns
        ));
        if std::env::var_os("KCTL_TEST_WRITE_SCREENS").is_some() {
            fs::write(&path, &self.text).unwrap();
        }
        let expected = fs::read_to_string(path).unwrap();
        assert!(
            blur_figures(&self.text) == blur_figures(&expected),
            "expected:\n{expected}\ngot:\n{}",
            self.text
        );
    }
}

/// Keeps versions, statuses and the numbers of changes.
fn blur_figures(text: &str) -> String {
    let figures = regex::Regex::new(r"\b\d+s\b|\b\d+ (requests?|got)\b|localhost:\d+").unwrap();
    figures.replace_all(text, "N").into_owned()
}

/// A cluster with the route `r`, its upstream, and a command that runs beside the sources.
fn start_gateway() -> (Cluster, WebServer, Command) {
    let cluster = Cluster::start(1, 2);
    let upstream = WebServer::start(cluster.temp(), None);
    upstream.respond_with(200);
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
    let mut kctl = cluster.command(&[]);
    kctl.current_dir(cluster.temp());
    (cluster, upstream, kctl)
}

/// Writes a release whose answers have the header `x-mark` with this `mark`.
fn write_release(cluster: &Cluster, name: &str, version: &str, mark: &str) {
    let handler = format!(
        "local P = {{ PRIORITY = 5, VERSION = '{version}' }}\nfunction P:access(conf)\n  \
         kong.response.set_header('x-mark', {mark})\nend\nreturn P\n"
    );
    let schema = "return { name = 'NAME', fields = { { config = { type = 'record', fields = { \
                  { site = { type = 'string', default = 'fra' } }, { limit = { type = 'number', default = 1 } } } } } } }";
    plugins::write(
        cluster.temp(),
        &format!("{name}-{version}"),
        name,
        Some(&handler),
        Some(schema),
    );
}

fn assert_everyday_screens(columns: usize) {
    let (cluster, _upstream, kctl) = start_gateway();
    write_release(&cluster, "gate", "1.0.0", "conf.site");
    write_release(&cluster, "gate", "1.1.0", "conf.site .. '!'");
    write_release(&cluster, "gate", "1.2.0", "conf.site .. ''");
    let file = json!({
        "_format_version": "3.0",
        "_kctl": {"plugins": [{"name": "gate", "source": "./gate-1.2.0"}]},
        "plugins": [{"name": "gate", "route": "r", "config": {"site": "lon", "limit": 2}}],
    });
    fs::write(cluster.temp().join("kong.json"), file.to_string()).unwrap();
    let clients = Clients::start_at_rate(&cluster.nodes(), "/r", 20);
    clients.wait_for_more_requests(60);

    let mut session = Session::new(columns);
    session.run(&kctl, "plugin install ./gate-1.0.0 --all-nodes", 40);
    session.run(&kctl, "config set gate site=ams --route r --yes", 70);
    session.run(&kctl, "plugin install ./gate-1.1.0 --all-nodes", 70);
    session.run(&kctl, "undo 3 --yes", 70);
    session.run(&kctl, "apply -f kong.json --yes", 120);
    session.run(&kctl, "status", 40);
    session.run(&kctl, "plugin remove gate --all-nodes --yes", 60);
    session.compare_with("everyday");
}

fn assert_failure_screens(columns: usize) {
    let (cluster, _upstream, kctl) = start_gateway();
    write_release(&cluster, "gate", "1.0.0", "conf.site");
    write_release(&cluster, "gate", "1.1.0", THROWS);
    write_release(&cluster, "gate", "1.2.0", "conf.site .. ''");
    let broken = plugins::broken_init_worker(cluster.temp(), "broken", "1.0.0");
    fs::rename(broken, cluster.temp().join("broken")).unwrap();
    cluster.install(&cluster.temp().join("gate-1.0.0")).ok();
    attach(&cluster, "gate");

    let mut session = Session::new(columns);
    session.run(&kctl, "plugin install ./gate-1.1.0 --all-nodes", 70);
    session.run(&kctl, "plugin install ./broken --all-nodes --no-lint", 70);
    session.run(&kctl, "config set gate limit=many --route r --yes", 40);
    session.run(&kctl, "plugin install ./gate-1.2.0", 40);
    session.run(&kctl, "undo 99", 40);

    let flags = ["--canary", "1", "--pause-after", "canary", "--detach"];
    let id = cluster
        .install_with(&cluster.temp().join("gate-1.2.0"), &flags)
        .ok();
    cluster.wait_for_reason(id.trim(), "CANARY_PAUSED");
    session.run(&kctl, "plugin remove gate --all-nodes --yes", 60);
    session.run(&kctl, "operation status 4 --watch --timeout 2s", 60);
    session.run(&kctl, "undo 4 --yes", 70);
    session.compare_with("failures");
}

fn assert_demo_screen(columns: usize) {
    let mut session = Session::new(columns);
    session.run(&Command::new(kctl_binary()), "dev --once", 220);
    session.compare_with("demo");
}

macro_rules! test_screens {
    ($($test:ident: $assert:ident($columns:literal),)*) => { $(
        #[test]
        fn $test() {
            $assert($columns);
        }
    )* };
}

test_screens! {
    everyday_commands_fit_80_columns: assert_everyday_screens(80),
    everyday_commands_fit_120_columns: assert_everyday_screens(120),
    failures_fit_80_columns: assert_failure_screens(80),
    failures_fit_120_columns: assert_failure_screens(120),
    the_demo_fits_80_columns: assert_demo_screen(80),
    the_demo_fits_120_columns: assert_demo_screen(120),
}

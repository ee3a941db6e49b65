//! Runs the commands of `docs/start/getting-started.md`, `docs/reference/pipeline.md` and the README's example, and
//! compares what they print with what the pages show.
//!
//! An `sh` block holds commands, and a `text` block after it holds their output. In a `console`
//! block, commands start with `$ `. In the output, `…` stands for any text within a line, and a
//! line of only `…` for any number of lines.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use kctl_tests::cluster::{KctlOutput, kctl_binary};
use tempfile::TempDir;

const PAGE: &str = include_str!("../../../../docs/start/getting-started.md");
const PIPELINE: &str = include_str!("../../../../docs/reference/pipeline.md");
const README: &str = include_str!("../../../../README.md");

/// The command that starts the cluster. For a real Kong, the test adds options to it.
const START: &str = "kctl dev --detach";
/// The one command that the test skips. It links the executable that is already built to the same
/// place.
const BUILD: &str = "cargo build --locked --bin kctl\n";
/// The line that the script prints after each step.
const END_OF_STEP: &str = "--- end of step ---\n";
/// The time limit for a whole page, in seconds. It ends a loop that waits for a response that never
/// comes.
const TIME_LIMIT: &str = "300";

/// Commands, and the output that the page shows for them.
#[derive(Debug, Default)]
struct Step {
    commands: String,
    expected: String,
}

/// Collects the steps from the code blocks of a page.
fn parse_steps(markdown: &str) -> Vec<Step> {
    let mut steps = Vec::new();
    // Every second part between the fences is a code block.
    for block in markdown.split("\n```").skip(1).step_by(2) {
        let (language, body) = block.split_once('\n').unwrap_or((block, ""));
        match language {
            "sh" => add_commands(&mut steps, body),
            "text" => add_output(&mut steps, body),
            "console" => {
                for line in body.lines() {
                    match line.strip_prefix("$ ") {
                        Some(command) => add_commands(&mut steps, command),
                        None => add_output(&mut steps, line),
                    }
                }
            }
            other => panic!("the test cannot run a block in the language {other:?}"),
        }
    }
    steps
}

fn add_commands(steps: &mut Vec<Step>, commands: &str) {
    steps.push(Step {
        commands: format!("{commands}\n"),
        ..Step::default()
    });
}

fn add_output(steps: &mut [Step], output: &str) {
    let step = steps.last_mut().expect("output follows commands");
    step.expected += &format!("{output}\n");
}

/// Compares one line, in which `…` stands for any text.
fn line_matches(expected: &str, actual: &str) -> bool {
    let Some((start, remaining)) = expected.split_once('…') else {
        return expected == actual;
    };
    let Some(after_start) = actual.strip_prefix(start) else {
        return false;
    };
    // Try every length for the text that the ellipsis stands for.
    (0..=after_start.len())
        .filter(|length| after_start.is_char_boundary(*length))
        .any(|length| line_matches(remaining, &after_start[length..]))
}

/// Compares lines, of which a lone `…` stands for any number.
fn lines_match(expected: &[&str], actual: &[&str]) -> bool {
    match expected {
        [] => actual.is_empty(),
        ["…", remaining @ ..] => {
            (0..=actual.len()).any(|skipped| lines_match(remaining, &actual[skipped..]))
        }
        [first, remaining @ ..] => {
            actual.first().is_some_and(|line| line_matches(first, line))
                && lines_match(remaining, &actual[1..])
        }
    }
}

/// Compares the output with the page. White space at the end of a line, and empty lines, do not
/// count.
fn output_matches(expected: &str, actual: &str) -> bool {
    let [expected, actual] = [expected, actual].map(|text| {
        text.lines()
            .map(str::trim_end)
            .filter(|line| !line.is_empty())
            .collect::<Vec<_>>()
    });
    lines_match(&expected, &actual)
}

/// A temporary directory that serves as the reader's clone, `HOME` and `TMPDIR`. Dropping it stops
/// its clusters.
struct Home(TempDir);

impl Home {
    fn new() -> Self {
        let temp = tempfile::Builder::new()
            .prefix("kctl-doc-")
            .tempdir()
            .expect("a temporary directory");
        // The workers of a real Kong run as another user.
        fs::set_permissions(temp.path(), Permissions::from_mode(0o755)).expect("its mode");
        let bin_dir = temp.path().join("target/debug");
        fs::create_dir_all(&bin_dir).expect("a directory for the executable");
        symlink(kctl_binary(), bin_dir.join("kctl")).expect("a link to the executable");
        Self(temp)
    }

    fn path(&self) -> &Path {
        self.0.path()
    }

    /// The directories of clusters that `kctl dev down` has not deleted.
    fn clusters(&self) -> Vec<PathBuf> {
        let entries = fs::read_dir(self.path()).into_iter().flatten().flatten();
        entries
            .map(|entry| entry.path())
            .filter(|dir| dir.join("plan.json").exists())
            .collect()
    }

    /// Runs a script until its first failing command. Standard error is part of stdout, as in a
    /// terminal.
    fn bash(&self, script: &str) -> KctlOutput {
        let mut command = Command::new("timeout");
        command
            .args([TIME_LIMIT, "bash", "-euo", "pipefail", "-c"])
            .arg(format!("exec 2>&1\n{script}"));
        let inherited_variables = ["PATH", "KCTL_TEST_KONG", "KCTL_TEST_PG"];
        command.env_clear().envs(
            inherited_variables
                .into_iter()
                .filter_map(|key| Some((key, std::env::var_os(key)?))),
        );
        command
            .env("HOME", self.path())
            .env("TMPDIR", self.path())
            .current_dir(self.path());
        command
            .stdin(Stdio::null())
            .output()
            .expect("timeout and bash are installed")
            .into()
    }
}

impl Drop for Home {
    fn drop(&mut self) {
        for dir in self.clusters() {
            let _ = Command::new(kctl_binary())
                .args(["dev", "down", "--dir"])
                .arg(dir)
                .output();
        }
    }
}

/// Runs `setup` and then all steps of `markdown` in one shell, and checks their exit codes and
/// output.
fn assert_page_works(setup: &str, markdown: &str) {
    let steps = parse_steps(markdown);
    let mut script = setup.to_owned();
    for step in &steps {
        script += &format!(
            "{}printf %s '{END_OF_STEP}'\n",
            step.commands.replace(BUILD, "")
        );
    }
    assert_eq!(
        script.matches(START).count(),
        1,
        "the page must start one cluster with `{START}`"
    );

    if ["KCTL_TEST_KONG", "KCTL_TEST_PG"]
        .into_iter()
        .all(|key| std::env::var_os(key).is_some())
    {
        script = script.replace(
            START,
            &format!(r#"{START} --kong "$KCTL_TEST_KONG" --pg "$KCTL_TEST_PG""#),
        );
    }

    let home = Home::new();
    let KctlOutput {
        code,
        stdout: out,
        stderr: err,
    } = home.bash(&script);
    println!("{out}{err}");

    let outputs: Vec<_> = out.split(END_OF_STEP).collect();
    for (index, (Step { commands, expected }, actual)) in steps.iter().zip(&outputs).enumerate() {
        // The last part of the output has no marker after it, so its step did not finish.
        let has_finished = index + 1 < outputs.len();
        assert!(
            has_finished,
            "exit code {code} (124 is the time limit) from\n{commands}\nprinted:\n{actual}"
        );
        assert!(
            output_matches(expected, actual),
            "{commands}\nthe page shows:\n{expected}\nprinted:\n{actual}"
        );
    }
    assert_eq!(code, 0);
    assert!(
        home.clusters().is_empty(),
        "the page leaves its cluster running"
    );
}

#[test]
fn getting_started_works_as_printed() {
    if Command::new("curl").arg("--version").output().is_err() {
        assert_ne!(
            std::env::var("KCTL_TESTS_STRICT").as_deref(),
            Ok("1"),
            "curl is not installed"
        );
        eprintln!("skipped: curl is not installed");
        return;
    }
    assert_page_works("", PAGE);
}

#[test]
fn readme_example_works_as_printed() {
    let section = README
        .split("\n## ")
        .find(|section| section.starts_with("What it looks like"));

    // The README installs kctl before its example.
    assert_page_works(
        "PATH=$PWD/target/debug:$PATH\n",
        section.expect("the README has an example"),
    );
}

/// The cluster that the page assumes. A function stands in for decK, and creates the page's route.
const PIPELINE_SETUP: &str = r#"PATH=$PWD/target/debug:$PATH
DEV=$(kctl dev --detach 2> /dev/null)
export KCTL_CONFIG="$DEV/kctl.toml"
trap 'kctl dev down --dir "$DEV"' EXIT
git config --global user.name Reader
git config --global user.email reader@example.com
ADMIN=$(awk -F'"' '$2 == "admin" { print $4; exit }' "$DEV/dev.json")
deck() {
  curl -fsS -o /dev/null -X PUT "$ADMIN/services/shop" -d url=http://127.0.0.1:9
  curl -fsS -o /dev/null -X PUT "$ADMIN/services/shop/routes/cart" -d paths=/cart
}
"#;

#[test]
fn the_pipeline_works_as_printed() {
    for program in ["curl", "git"] {
        if Command::new(program).arg("--version").output().is_err() {
            return kctl_tests::skip(format!("{program} is not installed"));
        }
    }
    assert_page_works(PIPELINE_SETUP, PIPELINE);
}

#[test]
fn only_an_ellipsis_matches_other_output() {
    assert!(output_matches(
        "✔ on 3/3 nodes (…s)\n",
        "✔ on 3/3 nodes (2.8s)\r\n"
    ));
    assert!(output_matches(
        "first\n…\nlast\n",
        "first\nsecond\nthird\nlast\n"
    ));
    assert!(output_matches("first\n…\nlast\n", "first\nlast\n"));
    assert!(!output_matches(
        "✔ on 3/3 nodes (…s)\n",
        "✔ on 2/3 nodes (2.8s)\n"
    ));
    assert!(!output_matches("first…\n", "first\nsecond\n"));
    assert!(!output_matches("first\nlast\n", "first\n"));
    assert!(!output_matches("", "a warning\n"));
}

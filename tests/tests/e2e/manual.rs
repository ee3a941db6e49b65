//! Runs the commands of the manual's pages, and compares what they print with what the pages show.
//! A script in `tests/pages` first creates what its page assumes.

mod length;
mod output;
mod shell;
mod steps;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use kctl_tests::{repository_path, skip};

use self::output::output_matches;
use self::shell::Shell;
use self::steps::{Step, parse_steps};

/// The line that the script prints after the set-up and after each step.
const END_OF_STEP: &str = "--- end of step ---\n";
const COMMON_SETUP: &str = "tests/pages/common.sh";
/// The programs that pages use, besides those of every Linux.
const PROGRAMS: [&str; 3] = ["curl", "git", "jq"];

macro_rules! test_pages {
    ($($test:ident: $page:literal,)*) => {
        const TESTED_PAGES: &[&str] = &[$($page),*];
        $(
            #[test]
            fn $test() {
                assert_page_works($page);
            }
        )*
    };
}

test_pages! {
    readme_works_as_printed: "README.md",
    install_works_as_printed: "docs/start/install.md",
    getting_started_works_as_printed: "docs/start/getting-started.md",
    incident_works_as_printed: "docs/tasks/incident.md",
    canary_works_as_printed: "docs/tasks/canary.md",
    remove_works_as_printed: "docs/tasks/remove.md",
    configure_works_as_printed: "docs/tasks/configure.md",
    take_over_works_as_printed: "docs/tasks/take-over.md",
    write_a_plugin_works_as_printed: "docs/tasks/write-a-plugin.md",
    test_in_ci_works_as_printed: "docs/tasks/test-in-ci.md",
    pipeline_works_as_printed: "docs/tasks/pipeline.md",
    rocks_works_as_printed: "docs/tasks/rocks.md",
    go_works_as_printed: "docs/tasks/go.md",
    upgrade_kong_works_as_printed: "docs/tasks/upgrade-kong.md",
    one_kong_works_as_printed: "docs/tasks/one-kong.md",
    image_works_as_printed: "docs/tasks/image.md",
    konnect_works_as_printed: "docs/tasks/konnect.md",
    access_works_as_printed: "docs/tasks/access.md",
    back_up_works_as_printed: "docs/tasks/back-up.md",
    monitor_works_as_printed: "docs/tasks/monitor.md",
    upgrade_kctl_works_as_printed: "docs/tasks/upgrade-kctl.md",
}

#[test]
fn every_page_with_a_setup_is_tested() {
    let mut used: BTreeSet<_> = TESTED_PAGES.iter().copied().map(find_setup).collect();
    used.insert(repository_path(COMMON_SETUP));

    assert_eq!(list_files("tests/pages", "sh"), used);
}

fn list_files(directory: &str, extension: &str) -> BTreeSet<PathBuf> {
    fs::read_dir(repository_path(directory))
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.extension().is_some_and(|found| found == extension))
        .collect()
}

fn find_setup(page: &str) -> PathBuf {
    let name = Path::new(page).file_stem().unwrap().to_ascii_lowercase();
    repository_path(&format!("tests/pages/{}.sh", name.display()))
}

fn build_script(page: &str, steps: &[Step]) -> String {
    let end_of_step = format!("\nprintf %s '{END_OF_STEP}'\n");
    let mut script = fs::read_to_string(repository_path(COMMON_SETUP)).unwrap();
    script += &fs::read_to_string(find_setup(page)).unwrap();
    script += &end_of_step;

    for step in steps {
        let commands = &step.commands;
        script += &match step.exit_code {
            0 => commands.clone(),
            code => format!(
                "set +e\n{commands}\nexit_code=$?\nset -e\n[ $exit_code = {code} ] || exit $exit_code"
            ),
        };
        script += &end_of_step;
    }
    script
}

fn assert_page_works(page: &str) {
    for program in PROGRAMS {
        if Command::new(program).arg("--version").output().is_err() {
            return skip(format!("{program} is not installed"));
        }
    }
    let steps = parse_steps(&fs::read_to_string(repository_path(page)).unwrap());
    assert!(!steps.is_empty(), "{page} has no commands");

    let shell = Shell::new();
    let printed = shell.run(&build_script(page, &steps));
    println!("{printed}");

    let (finished, rest) = printed.rsplit_once(END_OF_STEP).expect("the set-up works");
    let mut outputs = finished.split(END_OF_STEP).skip(1);
    let mut faults = Vec::new();
    for step in &steps {
        let Some(output) = outputs.next() else {
            faults.push(format!("$ {}\nfailed:\n{rest}", step.commands));
            break;
        };
        if !output_matches(&step.output, output, step.figures) {
            faults.push(format!(
                "$ {}\nthe page shows:\n{}\nprinted:\n{output}",
                step.commands, step.output
            ));
        }
    }
    assert!(faults.is_empty(), "{}", faults.join("\n"));
    assert!(shell.list_clusters().is_empty(), "{page} leaves a cluster");
}

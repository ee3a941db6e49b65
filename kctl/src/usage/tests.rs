//! Checks the help of every command, and the answers to lines that users of other tools type.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

use super::*;
use crate::local_options::read_request;

/// Splits a line as a shell does, without its comment and redirection.
fn split(line: &str) -> Vec<OsString> {
    let words = shlex::split(line).unwrap().into_iter();
    words
        .take_while(|word| word != ">")
        .map(OsString::from)
        .collect()
}

#[test]
fn every_short_help_fits_on_a_screen() {
    for command in list_commands(&build_tree()) {
        let text = help::shorten(command)
            .term_width(80)
            .render_help()
            .to_string();
        // A terminal breaks the lines that clap does not wrap.
        let rows = text
            .lines()
            .map(|line| line.chars().count().div_ceil(80).max(1));
        assert!(rows.sum::<usize>() <= 40, "{text}");
        assert!(text.contains("\n  kctl "), "no example in: {text}");
    }
}

#[test]
fn every_example_is_a_valid_use_of_its_command() {
    for command in list_commands(&build_tree()) {
        let start = format!("  kctl {}", path_of(command).join(" "));
        for example in help::find_examples(command).lines() {
            assert!(example.starts_with(&start), "{example}");
            let (mut cli, matches) = parse_exactly(&split(example)).expect(example);
            read_request(&mut cli, &matches).expect(example);
        }
    }
}

#[test]
fn every_long_help_has_all_options() {
    for command in list_commands(&build_tree()) {
        let text = help::lead_with_common(command)
            .render_long_help()
            .to_string();
        let options = command.get_arguments().filter(|arg| !arg.is_hide_set());
        for name in options.filter_map(clap::Arg::get_long) {
            assert!(text.contains(&format!("--{name}")), "{name}: {text}");
        }
    }
}

#[test]
fn a_command_that_never_asks_takes_yes() {
    for line in [
        "kctl operation abort a -y",
        "kctl dev -y",
        "kctl node hold a -ym why",
        "kctl auth token revoke a --yes",
    ] {
        parse_exactly(&split(line)).expect(line);
    }
}

fn guess_for(typed: &str) -> Option<Guess> {
    let args = split(&format!("kctl {typed}"));
    let root = build_tree();
    let error = parse_exactly(&args).expect_err(typed);
    guess::guess(&root, &TypedLine::split(&root, &args), &error)
}

#[test]
fn a_clear_guess_that_only_reads_runs() {
    for (typed, meant) in [
        ("get plugins", "plugin list"),
        ("plugins", "plugin list"),
        ("-o json plugins ls", "plugin list -o json"),
        ("describe node a", "node get a"),
        ("get values a", "config get a"),
        ("rollout status a", "operation status a"),
        ("config get-contexts", "context list"),
        ("whoami", "auth whoami"),
        ("ping", "status"),
    ] {
        match guess_for(typed) {
            Some(Guess::Run(line)) => assert_eq!(line.to_string(), format!("kctl {meant}")),
            other => panic!("{typed}: {other:?}"),
        }
    }
}

#[test]
fn any_other_guess_names_the_command_first() {
    for (typed, meant) in [
        ("install ./a --local", "plugin install ./a --local"),
        ("install ./a --nonsense", "plugin install -h"),
        ("plugin uninstall a --all", "plugin remove a --all-nodes"),
        ("delete plugin a", "plugin remove a"),
        ("rollback", "undo"),
        ("rollback a", "undo --plugin a"),
        ("undo a", "undo --plugin a"),
        ("plugin undo a", "undo --plugin a"),
        ("config apply -f a", "apply -f a"),
        ("history a", "history --plugin a"),
        ("rollout undo --to-revision 2", "undo --to 2"),
        ("sync -s kong.yaml", "apply --file kong.yaml"),
        ("gateway sync kong.yaml", "apply --file kong.yaml"),
        ("diff kong.yaml", "diff --file kong.yaml"),
        ("cordon a", "node hold a"),
        ("status a", "plugin get a"),
        ("config list --plugin=a", "config list a"),
        ("plugin install a --version 1.2", "plugin install a@1.2"),
        (
            "plugin install ./a --version=1.2",
            "plugin install ./a --as-version 1.2",
        ),
        ("config list a --route r", "config get a --route r"),
        ("plugins instal a", "plugin -h"),
        ("help install", "plugin install --help"),
        ("login --token secret", "auth login --token …"),
        ("set a password=secret", "config set a password=…"),
    ] {
        let Some(Guess::Advise(text)) = guess_for(typed) else {
            panic!("no advice for {typed}");
        };
        assert_eq!(text.lines().nth(1).unwrap(), format!("  kctl {meant}"));
    }
}

#[test]
fn every_phrase_leads_to_its_command() {
    for (typed, meant) in vocabulary::PHRASES {
        let text = match guess_for(typed).expect(typed) {
            Guess::Run(line) => line.to_string(),
            Guess::Advise(text) => text,
        };
        assert!(text.contains(&format!("kctl {meant}")), "{typed}: {text}");
        assert!(!text.contains(" -h\n"), "{typed}: {text}");
    }
}

#[test]
fn misspellings_and_the_version_are_left_to_the_parser() {
    for typed in [
        "plugin instal",
        "status --wach",
        "undo 0",
        "--version",
        "plugin install --version",
    ] {
        assert!(guess_for(typed).is_none(), "{typed}");
    }
}

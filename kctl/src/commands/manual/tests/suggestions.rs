//! Parses every command that kctl or its documentation suggests with the real command line.
//!
//! If a sentence is mistaken for a part of its command, reword it to follow the notation of
//! [`kctl_protocol::suggestion`].

mod sources;

use clap::error::ErrorKind;
use clap::{CommandFactory as _, FromArgMatches as _};
use kctl_client::output::adapt_for_local;
use kctl_protocol::suggestion::find_commands;

use crate::cli::Cli;
use crate::local_options::read_request;
use sources::{Kind, PLACEHOLDER, Text};

/// A valid value for a placeholder that follows `previous_word`.
fn sample_value(previous_word: &str) -> &'static str {
    match previous_word {
        "--role" => "viewer",
        "--kong" | "--kong-version" => "3.9.0",
        "--ttl" | "--timeout" | "--bake" | "--since" => "1h",
        // A well-formed public key of minisign.
        "--signed-by" => "RWQBAgMEBQYHCAkKCwwNDg8QERITFBUWFxgZGhscHR4fICEiIyQlJico",
        "completion" => "bash",
        _ => "1",
    }
}

/// Splits a command as a shell does, and fills in its placeholders, which are in capitals.
fn split_and_fill(command: &str) -> Result<Vec<String>, String> {
    let mut words = shlex::split(command).ok_or("unbalanced quotes")?;
    for index in 1..words.len() {
        // The parser would read a key file.
        let is_key_file = words[index].ends_with(".pub");
        if is_key_file || words[index].chars().all(|c| c.is_ascii_uppercase()) {
            words[index] = sample_value(&words[index - 1]).to_owned();
        }
    }
    Ok(words)
}

/// Whether the words only name a command, and at most one option besides `--local`.
fn is_bare_mention(cli: &clap::Command, words: &[String]) -> bool {
    let mut command = cli;
    let mut arguments = Vec::new();
    for word in words.iter().skip(1).filter(|word| *word != "--local") {
        match command.find_subcommand(word) {
            Some(subcommand) => command = subcommand,
            None => arguments.push(word),
        }
    }
    match arguments.as_slice() {
        [] => true,
        [option] | [option, _] => option.starts_with('-'),
        _ => false,
    }
}

fn is_incomplete(error: &clap::Error) -> bool {
    match error.kind() {
        ErrorKind::MissingRequiredArgument
        | ErrorKind::MissingSubcommand
        | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => true,
        ErrorKind::InvalidValue => error.to_string().contains("a value is required"),
        _ => false,
    }
}

fn check_command(cli: &mut clap::Command, command: &str, kind: Kind) -> Result<(), String> {
    let words = split_and_fill(command)?;
    let may_be_incomplete = kind != Kind::Script && is_bare_mention(cli, &words);
    let matches = match cli.try_get_matches_from_mut(words) {
        Ok(matches) => matches,
        Err(error) if error.kind() == ErrorKind::DisplayHelp => return Ok(()),
        Err(error) if may_be_incomplete && is_incomplete(&error) => return Ok(()),
        Err(error) => return Err(error.to_string().lines().take(2).collect()),
    };
    let mut parsed = Cli::from_arg_matches(&matches).map_err(|error| error.to_string())?;
    read_request(&mut parsed, &matches).map_err(|error| format!("{error:?}"))?;
    Ok(())
}

/// The kctl commands in `text`, except those whose verb is only known at run time.
fn list_commands(text: &str) -> Vec<&str> {
    find_commands(text)
        .filter(|mention| {
            mention
                .parse()
                .is_some_and(|command| command.noun_and_verb().1 != PLACEHOLDER)
        })
        .map(|mention| mention.text)
        .collect()
}

/// `minimum` guards against a source in which nothing is found any more.
fn assert_commands_are_valid(texts: &[Text], minimum: usize) {
    let mut cli = Cli::command();
    let mut count = 0;
    let mut failures = Vec::new();
    for text in texts {
        let mut commands = list_commands(&text.content);
        count += commands.len();
        let local_text = adapt_for_local(&text.content);
        if text.kind == Kind::Message {
            commands.extend(list_commands(&local_text));
        }

        for command in commands {
            if let Err(error) = check_command(&mut cli, command, text.kind) {
                failures.push(format!("{}: `{command}`: {error}", text.origin));
            }
        }
    }
    assert!(
        failures.is_empty(),
        "of {count} commands:\n{}",
        failures.join("\n")
    );
    assert!(count >= minimum, "found only {count} commands");
}

#[test]
fn commands_in_string_literals_are_valid() {
    assert_commands_are_valid(&sources::read_string_literals(), 250);
}

#[test]
fn built_commands_are_valid() {
    assert_commands_are_valid(&sources::read_built_commands(), 15);
}

#[test]
fn commands_in_the_catalogue_of_codes_are_valid() {
    assert_commands_are_valid(&sources::read_catalogue(), 100);
}

#[test]
fn commands_in_help_texts_are_valid() {
    assert_commands_are_valid(&sources::read_help(&Cli::command()), 5);
}

#[test]
fn commands_in_dashboard_templates_are_valid() {
    assert_commands_are_valid(&sources::read_templates(), 4);
}

#[test]
fn commands_in_deployment_files_are_valid() {
    assert_commands_are_valid(&sources::read_deployment_files(), 10);
}

#[test]
fn commands_in_the_readme_are_valid() {
    assert_commands_are_valid(&sources::read_markdown("", "README.md"), 5);
}

#[test]
fn commands_in_the_manual_are_valid() {
    assert_commands_are_valid(&sources::read_markdown("docs", ".md"), 200);
}

#[test]
fn invalid_commands_fail_the_check() {
    for (command, kind) in [
        ("kctl operation excuse ID --local -m REASON", Kind::Message),
        ("kctl cluster status --local", Kind::Message),
        ("kctl plugin instal", Kind::Prose),
        ("kctl plugin install --everywhere", Kind::Prose),
        ("kctl operation abort", Kind::Script),
    ] {
        let result = check_command(&mut Cli::command(), command, kind);
        assert!(result.is_err(), "{command}");
    }
}

#[test]
fn the_parser_of_suggestions_knows_which_commands_need_a_verb() {
    for subcommand in Cli::command().get_subcommands() {
        let text = format!("kctl {}", subcommand.get_name());
        let command = find_commands(&text).find_map(|mention| mention.parse());
        assert_eq!(
            command.map(|command| command.lacks_verb()),
            Some(subcommand.is_subcommand_required_set()),
            "{text}"
        );
    }
}

//! Reads the commands of a page, and the output that it shows for them.
//!
//! An `sh` block holds commands, and a `text` block after it holds their output. In a `console`
//! block, commands start with `$ `. A comment on the line before a block holds its [`Directions`].

use super::output::Figures;

#[derive(Debug, Default, PartialEq)]
pub struct Step {
    pub commands: String,
    pub output: String,
    pub exit_code: u8,
    pub figures: Figures,
}

/// Such as `<!-- exit code: 1; figures vary -->`.
#[derive(Default)]
struct Directions<'a> {
    purpose: Purpose<'a>,
    /// The exit code of the block's last command.
    exit_code: u8,
    figures: Figures,
}

#[derive(Default)]
enum Purpose<'a> {
    #[default]
    Run,
    NotRun,
    File(&'a str),
}

impl<'a> Directions<'a> {
    fn parse(line: &'a str) -> Self {
        let mut directions = Self::default();
        let Some(comment) = line.strip_prefix("<!-- ") else {
            return directions;
        };
        for direction in comment.trim_end_matches(" -->").split("; ") {
            match direction.split_once(": ").unwrap_or((direction, "")) {
                ("not run", _) => directions.purpose = Purpose::NotRun,
                ("file", path) => directions.purpose = Purpose::File(path),
                ("exit code", code) => directions.exit_code = code.parse().unwrap(),
                ("figures vary", _) => directions.figures = Figures::Vary,
                _ => panic!("unknown direction {direction:?}"),
            }
        }
        directions
    }
}

pub fn parse_steps(markdown: &str) -> Vec<Step> {
    let parts: Vec<_> = markdown.split("\n```").collect();
    let mut steps = Vec::<Step>::new();
    let mut awaits_output = false;

    for (prose, block) in parts.iter().zip(&parts[1..]).step_by(2) {
        let directions = Directions::parse(prose.trim_end().lines().last().unwrap_or_default());
        let (language, body) = block.split_once('\n').unwrap_or((block, ""));
        let mut new_steps = match (&directions.purpose, language) {
            (Purpose::File(path), _) => vec![write_file(path, body)],
            (Purpose::Run, "sh") => vec![run_commands(body)],
            (Purpose::Run, "console") => parse_transcript(body),
            (Purpose::Run, "text") if awaits_output => {
                body.clone_into(&mut steps.last_mut().unwrap().output);
                Vec::new()
            }
            _ => Vec::new(),
        };
        awaits_output = matches!((&directions.purpose, language), (Purpose::Run, "sh"));

        for step in &mut new_steps {
            step.figures = directions.figures;
        }
        if let Some(last) = new_steps.last_mut() {
            last.exit_code = directions.exit_code;
        }
        steps.append(&mut new_steps);
    }
    steps
}

fn run_commands(commands: &str) -> Step {
    Step {
        commands: commands.to_owned(),
        ..Step::default()
    }
}

fn write_file(path: &str, content: &str) -> Step {
    run_commands(&format!(
        "mkdir -p \"$(dirname {path})\"\ncat > {path} <<'END_OF_FILE'\n{content}\nEND_OF_FILE"
    ))
}

fn parse_transcript(transcript: &str) -> Vec<Step> {
    let mut steps = Vec::new();
    for line in transcript.lines() {
        if let Some(command) = line.strip_prefix("$ ") {
            steps.push(run_commands(command));
            continue;
        }
        let step = steps.last_mut().expect("a transcript begins with `$ `");
        if step.commands.ends_with('\\') {
            step.commands += &format!("\n{line}");
        } else {
            step.output += &format!("{line}\n");
        }
    }
    steps
}

#[test]
fn the_output_of_a_skipped_block_is_skipped_too() {
    let page = "\n```sh\ntrue\n```\n<!-- not run -->\n```sh\ndate\n```\n\n```text\ntoday\n```";

    assert_eq!(parse_steps(page), [run_commands("true")]);
}

#[test]
fn an_exit_code_applies_to_the_last_command_of_a_transcript() {
    let page = "<!-- exit code: 2 -->\n```console\n$ true\n$ ls \\\n  x\nno x\n```";
    let failing = Step {
        output: "no x\n".to_owned(),
        exit_code: 2,
        ..run_commands("ls \\\n  x")
    };

    assert_eq!(parse_steps(page), [run_commands("true"), failing]);
}

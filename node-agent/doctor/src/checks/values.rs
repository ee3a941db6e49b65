//! Finds values in kong.conf that Kong cuts off at a `#`.

use kctl_conf_editor::dialect::Grammar;
use kctl_conf_editor::kong_conf::Comments;
use kctl_node_agent::gateway::conf::effective::variable;
use kctl_shared::codes::Code;

use crate::lines::{Line, is_secret};
use crate::{Facts, Finding, Repair};

pub fn check(facts: &Facts) -> Vec<Finding> {
    let Some(conf) = facts.conf() else {
        return Vec::new();
    };
    let counts = |line: &&Line| {
        conf.line(&line.key) == Some(*line) && !facts.environment.contains_key(&variable(&line.key))
    };
    // What looks like a comment may be the rest of a password. Only a failed login suggests that.
    let is_suspect =
        |line: &Line| line.has_comment && line.key == "pg_password" && is_login_rejected(facts);

    let cut = conf
        .lines
        .iter()
        .filter(|line| line.uncut.is_some() || is_suspect(line))
        .filter(counts);
    cut.filter_map(|line| {
        let read = conf.values.get(&line.key).unwrap_or(&line.value);
        // Before 3.2, Kong keeps a `#` at the start of a value.
        let is_whole = line.meant().is_some_and(|meant| meant == *read);
        (!is_whole).then(|| of(facts, line, read))
    })
    .collect()
}

/// Whether the database may have rejected Kong's settings. A server that is down proves nothing about them.
fn is_login_rejected(facts: &Facts) -> bool {
    let trouble = facts
        .database
        .trouble
        .as_ref()
        .filter(|f| f.code == Code::DATABASE_UNREACHABLE);
    trouble.is_some_and(|f| !f.message.contains("connection refused"))
}

fn of(facts: &Facts, line: &Line, read: &str) -> Finding {
    let key = &line.key;
    let number = line.number;
    let path = facts.conf_path.display();
    let read = match (read.chars().count(), is_secret(key)) {
        (0, _) => "nothing".to_owned(),
        (1, true) => "only the first character".to_owned(),
        (count, true) => format!("only the first {count} characters"),
        (_, false) => format!("only `{read}`"),
    };
    let message =
        format!("Kong reads {read} of `{key}` in line {number} of {path}: `#` starts a comment");
    let finding = Finding::warning(Code::CONF_VALUE_CUT, message).about(key);
    let escapes = match facts.dialect.grammar {
        Grammar::Conf(style) => matches!(
            style.comments,
            Comments::Unescaped | Comments::WithCharacterBefore
        ),
        Grammar::Yml(_) => false,
    };
    if !escapes {
        return finding.fix(format!(
            "this Kong version accepts no `#` in values: set KONG_{} where Kong is started",
            key.to_uppercase()
        ));
    }
    let finding =
        finding.fix(facts.then_load(&format!("write `\\#` for `#` in line {number} of {path}")));
    // Repair only if the database rejects the value that Kong reads. A working value may have been adapted to the cut.
    if let Some(uncut) = &line.uncut
        && key.starts_with("pg_")
        && is_login_rejected(facts)
    {
        return finding.repair(Repair::Lines(vec![(
            number,
            Some(format!("{key} = {uncut}")),
        )]));
    }
    finding
}

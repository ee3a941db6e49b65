//! Finds values in kong.conf that Kong cuts off at a `#`, which it takes for the start of a
//! comment. A typical case is a password.
//!
//! In a finding, `fix` is the advice for the user, and `repair` is what `kctl doctor --fix` does.

use kctl_conf_editor::dialect::Grammar;
use kctl_conf_editor::kong_conf::Comments;
use kctl_kong::environment::variable;
use kctl_kong::phrases;
use kctl_protocol::codes::Code;

use crate::lines::{SettingLine, is_secret};
use crate::{DoctorFacts, DoctorFinding, Repair};

pub fn check(facts: &DoctorFacts) -> Vec<DoctorFinding> {
    let Some(conf) = facts.conf() else {
        return Vec::new();
    };

    let mut findings = Vec::new();
    for line in &conf.lines {
        let is_set_in_other_line = conf.line(&line.key) != Some(line);
        let is_overridden =
            is_set_in_other_line || facts.environment.contains_key(&variable(&line.key));
        if is_overridden || !may_be_cut(facts, line) {
            continue;
        }
        let kongs_value = conf.values.get(&line.key).unwrap_or(&line.value);
        // Kong may read the whole value after all: before 3.2, it keeps a `#` at its start.
        if line.intended_value().as_ref() != Some(kongs_value) {
            findings.push(report_cut_value(facts, line, kongs_value));
        }
    }
    findings
}

fn may_be_cut(facts: &DoctorFacts, line: &SettingLine) -> bool {
    // `escaped_value` is set for a `#` that does not look like a comment, as in `summer#26`.
    let has_hash_inside_value = line.escaped_value.is_some();
    if has_hash_inside_value {
        return true;
    }
    // What looks like a comment may be the rest of a password. Only a failed login suggests that.
    let is_password_with_comment = line.has_comment && line.key == "pg_password";
    is_password_with_comment && is_login_rejected(facts)
}

/// Whether the database has rejected Kong's settings. A server that does not answer proves nothing
/// about them.
fn is_login_rejected(facts: &DoctorFacts) -> bool {
    facts.database.failure.as_ref().is_some_and(|failure| {
        failure.code == Code::DATABASE_UNREACHABLE && is_login_error(&failure.message)
    })
}

fn is_login_error(message: &str) -> bool {
    phrases::LOGIN_ERRORS
        .iter()
        .any(|words| message.contains(words))
}

fn report_cut_value(facts: &DoctorFacts, line: &SettingLine, kongs_value: &str) -> DoctorFinding {
    let key = &line.key;
    let number = line.number;
    let path = facts.conf_path.display();
    let portion = match kongs_value.chars().count() {
        0 => "nothing".to_owned(),
        1 if is_secret(key) => "only the first character".to_owned(),
        count if is_secret(key) => format!("only the first {count} characters"),
        _ => format!("only `{kongs_value}`"),
    };
    let message =
        format!("Kong reads {portion} of `{key}` in line {number} of {path}: `#` starts a comment");
    let finding = DoctorFinding::warning(Code::CONF_VALUE_CUT, message).about(key);

    if !can_escape_hash(facts) {
        return finding.fix(format!(
            "this Kong version accepts no `#` in values: set KONG_{} where Kong is started",
            key.to_uppercase()
        ));
    }
    let finding =
        finding.fix(facts.then_load(&format!("write `\\#` for `#` in line {number} of {path}")));
    // Repair only if the database rejects the value that Kong reads. If that value works, the
    // database may have been set up with it.
    if let Some(escaped_value) = &line.escaped_value
        && key.starts_with("pg_")
        && is_login_rejected(facts)
    {
        return finding.repair(Repair::replace_line(
            number,
            format!("{key} = {escaped_value}"),
        ));
    }
    finding
}

/// Whether this version of Kong reads `\#` as a `#` that belongs to the value.
fn can_escape_hash(facts: &DoctorFacts) -> bool {
    match facts.dialect.grammar {
        Grammar::Conf(style) => matches!(
            style.comments,
            Comments::Unescaped | Comments::WithCharacterBefore
        ),
        Grammar::Yml(_) => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rejected_login_is_told_from_an_outage() {
        // A wrong password gives the first with SCRAM, and the second with MD5.
        assert!(is_login_error("authentication exchange unsuccessful"));
        assert!(is_login_error("FATAL: password authentication failed"));
        assert!(is_login_error("FATAL: database \"kong\" does not exist"));

        assert!(!is_login_error("connection refused"));
        assert!(!is_login_error("timeout"));
        assert!(!is_login_error("Kong cannot reach its database"));
    }
}

//! The rules of the linter: stable codes with their severities. Their texts are with those of
//! `kctl explain`.

use Severity::{Error, Note, Warning};
use kctl_protocol::codes::Code;
use kctl_protocol::spelling::did_you_mean;
use kctl_protocol::word_enum;
use serde::Serialize;

word_enum! {
    #[derive(PartialOrd, Ord, Serialize)]
    #[serde(rename_all = "snake_case")]
    pub enum Severity {
        Note = "note",
        Warning = "warning",
        /// Kong certainly refuses the plugin, or would not survive it.
        Error = "error",
    }
}

#[derive(Debug)]
pub struct LintRule {
    pub code: Code,
    pub severity: Severity,
}

impl LintRule {
    /// What to do, formatted as the end of a line: no capital, no full stop.
    pub fn help(&self) -> String {
        let todo = self.code.todo();
        let mut rest = todo.trim_end_matches('.').chars();
        rest.next().map_or(String::new(), |first| {
            first.to_lowercase().chain(rest).collect()
        })
    }
}

const fn rule(code: Code, severity: Severity) -> LintRule {
    LintRule { code, severity }
}

pub const RULES: &[LintRule] = &[
    rule(Code::SYNTAX_ERROR, Error),
    rule(Code::SYNTAX_ERROR_UNUSED, Warning),
    rule(Code::HANDLER_MISSING, Error),
    rule(Code::SCHEMA_MISSING, Error),
    rule(Code::HANDLER_INVALID, Error),
    rule(Code::PRIORITY_INVALID, Error),
    rule(Code::HANDLER_VERSION_INVALID, Error),
    rule(Code::PHASES_CONFLICT, Error),
    rule(Code::SCHEMA_INVALID, Error),
    rule(Code::SCHEMA_OLD, Error),
    rule(Code::DAOS_INVALID, Error),
    rule(Code::API_ERROR, Error),
    rule(Code::BASE_PLUGIN_GONE, Error),
    rule(Code::MODULE_NOT_FOUND, Error),
    rule(Code::LOAD_ERROR, Error),
    rule(Code::LOAD_ENDLESS, Error),
    rule(Code::LOAD_CRASHED, Error),
    rule(Code::OS_EXIT, Error),
    rule(Code::LOAD_UNCERTAIN, Warning),
    rule(Code::LOAD_NEEDS_NODE, Warning),
    rule(Code::OS_EXIT_CALL, Warning),
    rule(Code::RUNS_COMMANDS, Warning),
    rule(Code::OS_EXECUTE_LOADING, Warning),
    rule(Code::NATIVE_CODE, Warning),
    rule(Code::LOADS_CODE, Note),
    rule(Code::TOUCHES_FILES, Note),
    rule(Code::FFI, Note),
    rule(Code::MODULE_NOT_PACKAGED, Warning),
    rule(Code::MODULE_GONE, Warning),
    rule(Code::MODULE_LEFT_OUT, Warning),
    rule(Code::MODULE_CLASH, Warning),
    rule(Code::SHARED_DICT_UNDECLARED, Warning),
    rule(Code::MODULE_KONGS_OWN, Note),
    rule(Code::MODULE_TAKEN, Note),
    rule(Code::DEPENDENCY, Warning),
    rule(Code::DEPENDENCY_OPTIONAL, Note),
    rule(Code::OTHER_PLUGIN, Warning),
    rule(Code::BUNDLED_MODULE, Note),
    rule(Code::DYNAMIC_REQUIRE, Note),
    rule(Code::PRIORITY_TAKEN, Warning),
    rule(Code::PRIORITY_MISSING, Note),
    rule(Code::VERSION_MISSING, Note),
    rule(Code::SCHEMA_OLD_FORM, Warning),
    rule(Code::SCHEMA_DOUBTFUL, Warning),
    rule(Code::SCHEMA_CHECK_FIELD, Warning),
    rule(Code::SCHEMA_NAME, Note),
    rule(Code::DAOS_OLD_FORM, Warning),
    rule(Code::MIGRATIONS_INVALID, Warning),
    rule(Code::MIGRATIONS_OLD_FORM, Warning),
    rule(Code::GLOBAL_WRITTEN, Warning),
    rule(Code::GLOBAL_UNDEFINED, Warning),
    rule(Code::PHASE_MISSPELT, Warning),
    rule(Code::PHASE_PARAMETERS, Warning),
    rule(Code::PDK_MISSPELT, Warning),
    rule(Code::FIELD_MISSPELT, Warning),
    rule(Code::ROCKSPEC_VERSION_MISMATCH, Warning),
    rule(Code::ROCKSPEC_MISPLACED, Warning),
    rule(Code::ROCKSPEC_MODULES, Warning),
    rule(Code::KONNECT_SCHEMA_UNUSABLE, Error),
    rule(Code::KONNECT_UNSUPPORTED, Error),
    rule(Code::KONNECT_DOUBTFUL, Warning),
    rule(Code::KONNECT_TYPEDEFS, Note),
];

/// The rule with this code; `None` if the code is not one of the linter's.
pub fn find(code: &Code) -> Option<&'static LintRule> {
    RULES.iter().find(|r| r.code == *code)
}

/// A rule's severity without any `--policy`: `error`, `warning` or `note`. `None` if the code is
/// not one of the linter's.
pub fn default_level(code: &Code) -> Option<&'static str> {
    find(code).map(|rule| rule.severity.as_str())
}

/// `RULE=error|warning|note|off`, as `--policy` takes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RuleOverride {
    pub rule: Code,
    /// `None` for off.
    pub severity: Option<Severity>,
}

/// Parses the value of `--policy`.
///
/// # Errors
/// A message for the command line. Rules about what Kong refuses always stay errors.
pub fn parse_policy(text: &str) -> Result<RuleOverride, String> {
    let Some((code, level)) = text.split_once('=') else {
        return Err(format!("{text:?} is not RULE=error|warning|note|off"));
    };
    let rule = find(&Code::parse(code)).ok_or_else(|| {
        let rules = RULES.iter().map(|rule| rule.code.as_str());
        format!("there is no rule {code}{}", did_you_mean(code, rules))
    })?;
    let severity = match Severity::parse(level) {
        Some(severity) => Some(severity),
        None if level == "off" => None,
        None => return Err(format!("{level:?} is not error, warning, note or off")),
    };
    if rule.severity == Error && severity != Some(Error) {
        return Err(format!(
            "{code} must stay an error because Kong itself refuses such a plugin; \
             --no-lint skips the linter"
        ));
    }
    Ok(RuleOverride {
        rule: rule.code.clone(),
        severity,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_rule_is_unique_and_explained() {
        let mut codes: Vec<_> = RULES.iter().map(|r| &r.code).collect();
        codes.sort_unstable();
        codes.dedup();
        assert_eq!(codes.len(), RULES.len());
        for rule in RULES {
            assert_eq!(
                rule.code.entry().map(|e| e.family),
                Some("lint"),
                "{}",
                rule.code
            );
        }
        let explained = kctl_protocol::codes::all().filter(|e| e.family == "lint");
        assert_eq!(
            explained.count(),
            RULES.len(),
            "a line in lint.txt that is no rule"
        );
        let help = find(&Code::SYNTAX_ERROR).map(LintRule::help);
        assert_eq!(help.as_deref(), Some("correct the line that is named"));
    }

    #[test]
    fn a_policy_sets_a_level_but_cannot_lower_an_error() {
        assert_eq!(
            parse_policy("RUNS_COMMANDS=error"),
            Ok(RuleOverride {
                rule: Code::RUNS_COMMANDS,
                severity: Some(Error)
            })
        );
        assert_eq!(
            parse_policy("FFI=off"),
            Ok(RuleOverride {
                rule: Code::FFI,
                severity: None
            })
        );
        for invalid in [
            "FFI",
            "FFI=maybe",
            "NO_SUCH=error",
            "SYNTAX_ERROR=off",
            "LOAD_ERROR=warning",
        ] {
            assert!(parse_policy(invalid).is_err(), "{invalid}");
        }
    }
}

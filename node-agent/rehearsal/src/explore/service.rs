//! Invents the answers of an external service that a plugin calls, such as an authorization server.
//! kctl cannot know the real service's JSON, so an answer has the fields that the former or the new
//! release has tried to read so far.
//!
//! A [`Variant`] is a planned request with edits. One edit chooses the service's [`AnswerKind`],
//! and others may change single fields of an approval.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::Variant;
use super::edit::JSON;
use super::fields::set_field;
use super::text::{FAR_FUTURE, INVENTED};
use super::upstream::{ERROR, HTML, edit_reply, reply_with_status};
use crate::run::PluginInput;
use crate::stubs::{ServiceAnswer, Stage, StubReply};

/// The usual names of a verdict: a field that is true if the service approves. Every invented JSON
/// body of a 200 has them all. So it can deny before kctl has seen which fields the plugin reads.
const VERDICTS: [&str; 10] = [
    "active",
    "allow",
    "allowed",
    "authenticated",
    "authorized",
    "granted",
    "ok",
    "permitted",
    "success",
    "valid",
];
/// A service denies by setting such a field to true.
const VETOES: [&str; 6] = ["banned", "blocked", "denied", "deny", "expired", "revoked"];
/// A service leaves these fields out if it agrees.
const ERROR_FIELDS: [&str; 3] = ["err", "error", "errors"];
/// Limits the learned fields, because a plugin may compute ever new names.
const MAX_FIELDS: usize = 32;
/// Outlasts a rehearsal, so that no cache expires at a random request.
const LIFETIME_SECONDS: u32 = 3600;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AnswerKind {
    Unauthorized,
    Forbidden,
    /// A 500.
    Failure,
    /// A 200 in which every field is false.
    AllFalse,
    /// The verdicts are false, and the other fields have plausible values.
    FalseVerdict,
    /// The verdicts are true, and the other fields have plausible values.
    Plausible,
    /// A 200 with HTML.
    NoJson,
    /// A number from the plugin's code or configuration that may be a status. Its meaning is
    /// unknown, so it counts as an approval.
    Status(u16),
}

impl AnswerKind {
    /// The kinds that reveal most about a plugin come first.
    pub const ALL: [Self; 7] = [
        Self::AllFalse,
        Self::Plausible,
        Self::Unauthorized,
        Self::Failure,
        Self::FalseVerdict,
        Self::NoJson,
        Self::Forbidden,
    ];

    /// [`Self::ALL`], and then the `statuses` that those lack.
    pub fn list(statuses: impl Iterator<Item = u16>) -> impl Iterator<Item = Self> {
        let further = statuses.filter(|status| !matches!(status, 401 | 403 | 500));
        Self::ALL.into_iter().chain(further.map(Self::Status))
    }

    /// The stage of the rehearsal that sends this answer. Approvals come last, because plugins
    /// cache them.
    pub fn stage(self) -> Stage {
        match self {
            Self::Unauthorized | Self::Forbidden | Self::Failure => Stage::Refusal,
            Self::AllFalse | Self::FalseVerdict => Stage::FalseFields,
            Self::Plausible | Self::NoJson | Self::Status(_) => Stage::Approval,
        }
    }

    /// `None` for a veto or an error field, which the answer leaves out.
    fn invent_value(self, path: &str) -> Option<Value> {
        let name = path.rsplit('.').next().unwrap_or(path);
        let mut parts = path.split('.');
        if parts.any(|part| is_veto(part) || ERROR_FIELDS.contains(&part)) {
            return None;
        }
        Some(match self {
            Self::AllFalse => json!(false),
            _ if is_verdict(path) => json!(self != Self::FalseVerdict),
            _ => match name {
                "exp" | "expires" | "expires_at" => json!(FAR_FUTURE),
                // As the time from which a token is valid (`iat`, `nbf`), this is long past.
                "expires_in" | "ttl" | "iat" | "nbf" => json!(LIFETIME_SECONDS),
                "roles" | "groups" | "scopes" | "permissions" => json!([INVENTED]),
                _ => json!(INVENTED),
            },
        })
    }
}

/// The paths of the fields that a plugin reads from its services.
#[derive(Debug, Default)]
pub struct ServiceFields {
    paths: BTreeSet<String>,
}

impl ServiceFields {
    /// Adds the fields that the plugin has read, and returns whether any is new. `code` is the
    /// source of both releases.
    pub fn learn(&mut self, inputs: &[PluginInput], code: &str) -> bool {
        let known = self.paths.len();
        for input in inputs {
            if let PluginInput::ServiceField(path) = input
                && self.paths.len() < MAX_FIELDS
                && self.paths.insert(path.clone())
            {
                self.paths.extend(guess_inner_verdicts(path, code));
            }
        }
        self.paths.len() > known
    }

    /// How the service answers for `variant`. Without an [`AnswerKind`], it refuses to connect.
    pub fn build_answer(&self, variant: &Variant) -> ServiceAnswer {
        let Some(answer_kind) = variant.answer_kind() else {
            return ServiceAnswer::Refuses;
        };
        let mut reply = self.build_reply(answer_kind);
        if answer_kind == AnswerKind::Failure {
            return ServiceAnswer::Fails(reply);
        }
        if answer_kind.stage() != Stage::Approval {
            return ServiceAnswer::Denies(reply);
        }
        for (input, edit) in &variant.edits {
            if matches!(input, PluginInput::ServiceField(_)) {
                edit_reply(&mut reply, input, edit);
            }
        }
        ServiceAnswer::Agrees(reply)
    }

    fn build_reply(&self, answer_kind: AnswerKind) -> StubReply {
        let reads_verdict = self.paths.iter().any(|path| is_verdict(path));
        let reads_veto = self.paths.iter().any(|path| is_veto(path));
        match answer_kind {
            AnswerKind::Unauthorized => StubReply::new(401, JSON, ERROR, "with an error"),
            AnswerKind::Forbidden => StubReply::without_body(403),
            AnswerKind::Failure => StubReply::new(500, "text/html", HTML, "with HTML"),
            AnswerKind::FalseVerdict if reads_verdict => {
                self.reply_with_fields(answer_kind, "with a negative decision")
            }
            AnswerKind::FalseVerdict if reads_veto => self.reply_with_vetoes(),
            // If the plugin reads neither a verdict nor a veto, only false values can deny.
            AnswerKind::AllFalse | AnswerKind::FalseVerdict => {
                self.reply_with_fields(AnswerKind::AllFalse, "with false fields")
            }
            AnswerKind::Plausible => self.reply_with_fields(answer_kind, "with invented fields"),
            AnswerKind::NoJson => StubReply::new(200, "text/html", HTML, "with HTML"),
            AnswerKind::Status(status) => reply_with_status(status),
        }
    }

    fn reply_with_fields(&self, answer_kind: AnswerKind, description: &str) -> StubReply {
        let body = self.invent_body(answer_kind);
        StubReply::new(200, JSON, &body.to_string(), description)
    }

    fn reply_with_vetoes(&self) -> StubReply {
        let mut body = self.invent_body(AnswerKind::FalseVerdict);
        for path in self.paths.iter().filter(|path| is_veto(path)) {
            set_field(&mut body, path, Some(json!(true)));
        }
        StubReply::new(200, JSON, &body.to_string(), "with a negative decision")
    }

    fn invent_body(&self, answer_kind: AnswerKind) -> Value {
        let mut body = json!({});
        for name in VERDICTS {
            set_field(&mut body, name, answer_kind.invent_value(name));
        }
        // The paths are sorted, so `a.b` follows `a`, and turns it into an object.
        for path in &self.paths {
            if let Some(value) = answer_kind.invent_value(path) {
                set_field(&mut body, path, Some(value));
            }
        }
        body
    }
}

fn is_verdict(path: &str) -> bool {
    ends_with_flag(path, &VERDICTS)
}

fn is_veto(path: &str) -> bool {
    ends_with_flag(path, &VETOES)
}

/// `user.is_valid` and `isValid` both end with the flag `valid`.
fn ends_with_flag(path: &str, flags: &[&str]) -> bool {
    let name = path.rsplit('.').next().unwrap_or(path).to_lowercase();
    flags.contains(&name.trim_start_matches("is").trim_start_matches('_'))
}

/// For the field `result`, finds verdicts such as `result.allow` in the source code. To learn them
/// from the plugin's reads, kctl would have to send `result` as an object. But any object is true
/// in Lua, so the plugin might take an answer that is meant to deny for an approval.
fn guess_inner_verdicts(path: &str, code: &str) -> Vec<String> {
    let name = path.rsplit('.').next().unwrap_or(path);
    let used = VERDICTS
        .iter()
        .filter(|verdict| code.contains(&format!("{name}.{verdict}")));
    used.map(|verdict| format!("{path}.{verdict}")).collect()
}

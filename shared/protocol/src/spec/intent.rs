//! The rule for every change: kctl refuses or takes back what harms clients, unless the command has
//! asked for that effect.
//!
//! The rehearsal and the watch find out which [`Effect`]s a change has. Its command gives the
//! [`IntendedEffects`]. [`IntendedEffects::stops`] decides.

use std::ops::{BitOr, Not};

use serde::{Deserialize, Serialize};

use crate::word_enum;

word_enum! {
    /// What a change may do to clients.
    #[derive(PartialOrd, Ord, Serialize, Deserialize)]
    pub enum Effect {
        /// An uncaught error or a crash.
        Fault = "fault",
        /// 5xx that a plugin or an upstream has chosen.
        ServerErrors = "server-errors",
        /// A route loses its successes, or a valid credential is denied.
        LockOut = "lock-out",
        /// Some requests are denied beside others that succeed, as by a limit.
        Limit = "limit",
        /// Requests pass that were denied.
        Opening = "opening",
        /// Much slower answers, or none.
        Slowness = "slowness",
    }
}

impl Effect {
    /// The value of `--accept` that allows it.
    pub fn accepting_word(self) -> Option<&'static str> {
        match self {
            Self::Fault => None,
            Self::ServerErrors => Some("5xx"),
            Self::LockOut | Self::Limit => Some("4xx"),
            Self::Opening => Some("open"),
            Self::Slowness => Some("slower"),
        }
    }
}

/// The effects that a command asks for, or that a person has accepted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct IntendedEffects {
    pub open: bool,
    /// Both lock-outs and limits.
    pub rejections: bool,
    pub slower: bool,
    /// No finding of the rehearsal stops the change. The watch ignores this.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub findings: bool,
    #[serde(default, skip_serializing_if = "Not::not")]
    pub server_errors: bool,
    #[serde(default, skip_serializing_if = "Not::not")]
    pub limits: bool,
}

impl IntendedEffects {
    /// What an undo asks for: the former behaviour, whatever it was, but no errors.
    pub fn of_undo() -> Self {
        [Effect::LockOut, Effect::Opening, Effect::Slowness]
            .into_iter()
            .fold(Self::default(), Self::with)
    }

    /// Whether a change that has `effect` is refused, or taken back.
    pub fn stops(self, effect: Effect) -> bool {
        let is_intended = match effect {
            Effect::Fault => false,
            Effect::ServerErrors => self.server_errors,
            Effect::LockOut => self.rejections,
            Effect::Limit => self.rejections || self.limits,
            Effect::Opening => self.open,
            Effect::Slowness => self.slower,
        };
        !is_intended
    }

    #[must_use]
    pub fn with(mut self, effect: Effect) -> Self {
        match effect {
            Effect::Fault => {}
            Effect::ServerErrors => self.server_errors = true,
            Effect::LockOut => self.rejections = true,
            Effect::Limit => self.limits = true,
            Effect::Opening => self.open = true,
            Effect::Slowness => self.slower = true,
        }
        self
    }

    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

impl BitOr for IntendedEffects {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        Self {
            open: self.open || other.open,
            rejections: self.rejections || other.rejections,
            slower: self.slower || other.slower,
            findings: self.findings || other.findings,
            server_errors: self.server_errors || other.server_errors,
            limits: self.limits || other.limits,
        }
    }
}

/// Whether a response sends the client of a request for `path` to a login. That is a denial.
pub fn is_login_redirect(status: u16, location: &str, path: &str) -> bool {
    const LOGIN_WORDS: [&str; 6] = [
        "login",
        "signin",
        "sign-in",
        "authorize",
        "client_id=",
        "samlrequest=",
    ];
    let (location, path) = (location.to_lowercase(), path.to_lowercase());
    // A redirect to HTTPS repeats the request's own path.
    let is_new_word = |word| location.contains(word) && !path.contains(word);
    matches!(status, 302 | 303 | 307) && LOGIN_WORDS.into_iter().any(is_new_word)
}

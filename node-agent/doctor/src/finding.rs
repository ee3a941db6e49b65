//! What the doctor reports: a [`DoctorFinding`], with advice for the user and perhaps a [`Repair`]
//! that `kctl doctor --fix` can carry out.

use std::path::PathBuf;

use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;
use serde::Serialize;

/// How bad a finding is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// Something does not work, or will not after the next restart.
    Error,
    /// Something works differently than configured, or is a leftover.
    Warning,
}

/// One thing that is wrong.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct DoctorFinding {
    /// Stable; `kctl explain CODE` has the long form.
    pub code: Code,
    pub severity: Severity,
    /// The node of a cluster that has the problem; `None` for the local node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// The plugin, key or file it is about.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub subject: Option<String>,
    /// One sentence that begins in lower case.
    pub message: String,
    /// More facts, one sentence each.
    pub details: Vec<String>,
    /// Kong's own error message.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kong_says: Option<String>,
    /// The advice for the user: the exact command or edit.
    pub fix: String,
    /// Whether there is a `repair`. The JSON output has this flag in its place.
    pub can_fix: bool,
    /// `--fix` asks first, or needs `--yes`: the repair removes something, or may not be what the
    /// user meant.
    pub asks: bool,
    /// The code of the finding that is this one's cause.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub follows: Option<Code>,
    #[serde(skip)]
    pub repair: Option<Repair>,
}

/// Replaces or deletes one line of kong.conf.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LineEdit {
    /// The line's number, from 1.
    pub number: usize,
    /// `None` deletes the line.
    pub new_text: Option<String>,
}

impl LineEdit {
    pub(crate) fn replace(number: usize, text: String) -> Self {
        Self {
            number,
            new_text: Some(text),
        }
    }

    pub(crate) fn delete(number: usize) -> Self {
        Self {
            number,
            new_text: None,
        }
    }
}

/// What `--fix` does.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Repair {
    /// Add names to the `plugins` setting, and remove others.
    EditPlugins {
        add: Vec<String>,
        remove: Vec<String>,
    },
    /// Replace or delete lines of kong.conf.
    EditLines(Vec<LineEdit>),
    /// Load kong.conf without editing it: `kong prepare`, reload, and verify the new workers.
    LoadConf,
    /// Make files readable, and directories readable and traversable, for all users.
    MakeReadable(Vec<PathBuf>),
    /// Make this user the owner of Kong's prefix, and of the files that Kong has written there.
    ChangeOwner {
        path: PathBuf,
        user: u32,
    },
    RemoveFile(PathBuf),
    /// Send SIGCONT to a suspended process.
    Resume(i32),
    /// Send SIGTERM to these processes.
    Terminate(Vec<i32>),
    /// Run `kong migrations up`; only with `--migrations`.
    Migrate,
}

impl Repair {
    pub(crate) fn replace_line(number: usize, text: String) -> Self {
        Self::EditLines(vec![LineEdit::replace(number, text)])
    }

    /// Whether the repair needs a kong.conf: to load it, or to run `kong migrations` with it.
    pub(crate) fn needs_file(&self) -> bool {
        self.loads() || *self == Self::Migrate
    }

    /// Whether the repair ends by loading kong.conf. A change of permissions does too, so that the
    /// workers read the files again.
    pub fn loads(&self) -> bool {
        !matches!(
            self,
            Self::RemoveFile(_) | Self::Resume(_) | Self::Terminate(_) | Self::Migrate
        )
    }
}

impl DoctorFinding {
    pub fn error(code: Code, message: impl Into<String>) -> Self {
        Self {
            code,
            severity: Severity::Error,
            node: None,
            subject: None,
            message: message.into(),
            details: Vec::new(),
            kong_says: None,
            fix: String::new(),
            can_fix: false,
            asks: false,
            follows: None,
            repair: None,
        }
    }

    pub fn warning(code: Code, message: impl Into<String>) -> Self {
        Self {
            severity: Severity::Warning,
            ..Self::error(code, message)
        }
    }

    /// An error with the code and message of `failure`.
    pub fn of(failure: &Failure) -> Self {
        Self::error(failure.code.clone(), &failure.message)
    }

    /// Names the plugin, key or file that the finding is about.
    #[must_use]
    pub fn about(mut self, subject: impl Into<String>) -> Self {
        self.subject = Some(subject.into());
        self
    }

    #[must_use]
    pub fn detail(mut self, sentence: impl Into<String>) -> Self {
        self.details.push(sentence.into());
        self
    }

    /// Quotes Kong's own error message.
    #[must_use]
    pub fn says(mut self, words: impl Into<String>) -> Self {
        self.kong_says = Some(words.into()).filter(|words: &String| !words.is_empty());
        self
    }

    /// Shows Kong's words in the message of `failure` as a quotation, and a message without any as
    /// a detail.
    #[must_use]
    pub fn because(self, failure: &Failure) -> Self {
        match kctl_kong::logs::kong_messages::find_quotation(&failure.message) {
            Some(words) => self.says(words),
            None => self.detail(&failure.message),
        }
    }

    /// Sets the advice for the user. What `--fix` does is set by [`Self::repair`].
    #[must_use]
    pub fn fix(mut self, command: impl Into<String>) -> Self {
        self.fix = command.into();
        self
    }

    /// Adds a repair that `--fix` does without asking.
    #[must_use]
    pub fn repair(mut self, repair: Repair) -> Self {
        self.repair = Some(repair);
        self.can_fix = true;
        self.asks = false;
        self
    }

    /// Adds a repair that `--fix` does after asking, or with `--yes`.
    #[must_use]
    pub fn repair_with_consent(self, repair: Repair) -> Self {
        Self {
            asks: true,
            ..self.repair(repair)
        }
    }

    pub(crate) fn drop_repair(&mut self) {
        self.repair = None;
        self.can_fix = false;
        self.asks = false;
    }
}

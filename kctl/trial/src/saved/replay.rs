//! `kctl plugin try --against FILE`: repeats the requests that `--save` has recorded in that file,
//! and compares the results.

use std::path::{Path, PathBuf};

use kctl_client::CommandOutcome;
use kctl_client::output::replace_controls;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::intent::IntendedEffects;
use kctl_protocol::rehearsal::Severity;
use kctl_rehearsal::behaviour::format::Behaviour;
use kctl_rehearsal::behaviour::{self, Missing, Recording};
use kctl_rehearsal::plan::{PlannedRequest, RehearsalPlan};
use kctl_rehearsal::run::Run;

use super::comparison::SavedComparison;
use super::{TrialSession, arguments, storage};
use crate::args::TryArgs;

pub struct SavedFile {
    path: PathBuf,
    /// The file's content: the arguments, the requests and their results.
    behaviour: Behaviour,
}

pub struct SavedReplay {
    /// With the saved requests and variants.
    pub plan: RehearsalPlan,
    pub run: Run,
    pub comparison: SavedComparison,
}

impl SavedFile {
    /// Returns `None` if `against` names a release.
    pub fn find(against: &Path) -> CommandOutcome<Option<Self>> {
        if !storage::names_saved_file(against) {
            return Ok(None);
        }
        Ok(Some(Self {
            path: against.to_owned(),
            behaviour: storage::read(against)?,
        }))
    }

    /// Adds the saved fields, decK files and probes to `args`, and clears `against`.
    pub fn complete(&self, args: &TryArgs) -> CommandOutcome<TryArgs> {
        let mut args = args.clone();
        args.against = None;
        let missing = arguments::restore(&self.behaviour.arguments, &self.path, &mut args);
        if missing.is_empty() {
            return Ok(args);
        }
        let hint = format!(
            "add them, with their real values: kctl plugin try … {}",
            missing.join(" ")
        );
        Err(self
            .explain("was saved with arguments that kctl cannot restore", &hint)
            .into())
    }

    /// Sends the saved requests through the gateway of `current_plan`, which kctl has made for this
    /// trial. A difference fails the trial only if a second run confirms a failure.
    pub async fn compare(
        &self,
        session: &TrialSession<'_>,
        current_plan: &RehearsalPlan,
        intended: IntendedEffects,
    ) -> CommandOutcome<SavedReplay> {
        self.check_session(session)?;
        let kong = session.describe_kong();
        let plugins = session.list_plugins();
        let secrets = session.staged.collect_secrets(current_plan);
        let restored = behaviour::restore_plan(&self.behaviour, current_plan, &secrets)
            .map_err(|missing| self.explain_missing(&missing))?;
        let plan = &restored.plan;
        let run = session.replay(session.setup, plan).await?;
        // The same requests without the tried plugins show what Kong itself does.
        let control = session.run_control(plan).await?;
        let recording = Recording {
            kong: &kong,
            plugins: &plugins,
            plan,
            secrets: &secrets,
            run: &run,
            control: &control,
        };

        let mut result = behaviour::compare(&restored, &recording, intended);
        let mut warnings = self.list_warnings(session, current_plan, plan);
        if result.find_failure().is_some() {
            let rerun = session.replay(session.setup, plan).await?;
            let second_recording = Recording {
                run: &rerun,
                ..recording
            };
            let second = behaviour::compare(&restored, &second_recording, intended);
            if second.find_failure().is_none() && second.unsent == 0 {
                warnings.push("the differences showed in only one of two runs".into());
                for difference in &mut result.differences {
                    difference.severity = Severity::Warning;
                }
            }
        }
        let comparison = SavedComparison {
            file: self.path.display().to_string(),
            saved_on: self.behaviour.kong.clone(),
            result,
            warnings,
            intended,
        };
        Ok(SavedReplay {
            plan: restored.plan,
            run,
            comparison,
        })
    }

    fn check_session(&self, session: &TrialSession<'_>) -> Result<(), Fault> {
        let saved_kong = &self.behaviour.kong;
        // A pass on the stand-in says nothing about a real Kong, but would look as if it did.
        if session.kong.is_stand_in && !saved_kong.stand_in {
            return Err(self.explain(
                &format!("was saved on {saved_kong}, and this machine has only the stand-in"),
                "put a real `kong` into PATH, or write a file for the stand-in with --save",
            ));
        }
        let tried = session.list_plugins();
        let mut saved_plugins = self.behaviour.plugins.keys();
        match saved_plugins.find(|plugin| !tried.contains(*plugin)) {
            Some(plugin) => Err(self.explain(
                &format!("was saved with the plugin {plugin}"),
                "name its source: kctl plugin try SOURCE… --against FILE",
            )),
            None => Ok(()),
        }
    }

    fn list_warnings(
        &self,
        session: &TrialSession<'_>,
        current_plan: &RehearsalPlan,
        saved: &RehearsalPlan,
    ) -> Vec<String> {
        let mut warnings = Vec::new();
        if self.behaviour.kong.stand_in && !session.kong.is_stand_in {
            warnings.push(
                "the stand-in has only a part of Kong's API, which may cause differences; \
                           write the file on a real Kong with --save"
                    .into(),
            );
        }
        let is_saved = |request: &PlannedRequest| {
            saved
                .requests
                .iter()
                .any(|other| has_same_target(request, other))
        };
        if let Some(new) = current_plan
            .requests
            .iter()
            .find(|request| !is_saved(request))
        {
            warnings.push(format!(
                "new requests such as {} for {} were not sent; add them with --save",
                new.head, new.plugin
            ));
        }
        warnings
    }

    fn explain_missing(&self, missing: &Missing) -> Fault {
        let problem = match missing {
            Missing::Route(label) => format!("needs the route {label}, which this trial lacks"),
            Missing::Value(name) => format!("needs the secret value of {name}"),
        };
        self.explain(
            &problem,
            "pass the fields, files, probes and variables of the save, or renew it with --save",
        )
    }

    /// Both texts may quote the untrusted file, so their control characters are replaced.
    fn explain(&self, problem: &str, hint: &str) -> Fault {
        let message = replace_controls(&format!("{} {problem}", self.path.display()));
        Fault::new(Code::BEHAVIOUR_INPUT_MISSING, message).hint(replace_controls(hint))
    }
}

fn has_same_target(one: &PlannedRequest, other: &PlannedRequest) -> bool {
    one.plugin == other.plugin
        && one.origin == other.origin
        && one.head.method == other.head.method
        && one.head.path == other.head.path
}

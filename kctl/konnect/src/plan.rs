//! Reads Konnect and the group, and plans for each plugin when its schema in Konnect changes:
//! before the nodes do, or after them. It changes nothing. [`order`] has the rules.

use std::collections::BTreeMap;

use kctl_client::CommandOutcome;
use kctl_client::options::LintPolicyArgs;
use kctl_client::output::{attach, print_folded};
use kctl_package::Package;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use serde_json::json;

use crate::order::{self, ConfigFit, KonnectStep, SchemaFieldChanges, SchemaState};
use crate::release::{Misfit, compare_fields, find_misfits, schema_text};
use crate::session::KonnectSession;

/// What a command wants for a plugin.
#[derive(Debug)]
pub enum KonnectGoal {
    Release(Box<Package>),
    /// Konnect gets the schema of the release that the group runs once the command has ended. The
    /// plan has no steps for this, except for a preview in a dry run.
    Installed,
    Absent,
}

pub type KonnectGoals = BTreeMap<String, KonnectGoal>;

/// The options of a command that decide which releases pass.
#[derive(Clone, Copy, Debug, Default)]
pub struct ReleaseChecks<'a> {
    pub force_config: bool,
    pub lint: Option<&'a LintPolicyArgs>,
}

#[derive(Debug)]
pub(crate) struct PluginSteps {
    pub plugin: String,
    pub goal: KonnectGoal,
    pub steps: Vec<KonnectStep>,
}

impl PluginSteps {
    fn uploads_schema(&self) -> bool {
        self.steps.contains(&KonnectStep::PutSchema)
    }

    /// Whether Konnect changes before the nodes.
    pub fn begins_in_konnect(&self) -> bool {
        !matches!(self.goal, KonnectGoal::Installed)
            && self.steps.first() != Some(&KonnectStep::ChangeNodes)
    }
}

/// The default is the plan for a group without Konnect.
#[derive(Debug, Default)]
pub struct KonnectPlan<'a> {
    pub(crate) session: Option<KonnectSession<'a>>,
    pub(crate) plugins: Vec<PluginSteps>,
}

impl<'a> KonnectPlan<'a> {
    /// In a dry run, this also shows the plan.
    pub async fn make(
        mut session: KonnectSession<'a>,
        goals: KonnectGoals,
        checks: ReleaseChecks<'_>,
    ) -> CommandOutcome<Self> {
        // List the first installs before planning. `plan_removal` may wait for the data planes,
        // and warns that they cannot catch up if Konnect already configures one of these plugins.
        for (plugin, goal) in &goals {
            if matches!(goal, KonnectGoal::Release(_))
                && session.find_plugin(plugin).await?.is_none()
            {
                session.new_plugins.push(plugin.clone());
            }
        }
        let mut plugins = Vec::new();
        for (plugin, goal) in goals {
            let steps = match &goal {
                KonnectGoal::Release(package) => plan_release(&session, package, checks).await?,
                KonnectGoal::Installed if session.flow.dry_run => {
                    preview_upload(&session, &plugin).await?
                }
                KonnectGoal::Installed => Vec::new(),
                KonnectGoal::Absent => plan_removal(&session, &plugin).await?,
            };
            plugins.push(PluginSteps {
                plugin,
                goal,
                steps,
            });
        }
        if plugins.iter().any(PluginSteps::uploads_schema) {
            session.warn_of_other_data_planes().await?;
        }
        if session.flow.dry_run {
            show(&session, &plugins)?;
        }
        Ok(Self {
            session: Some(session),
            plugins,
        })
    }

    /// Whether a planned step uploads a schema. `KonnectGoal::Installed` counts only in a dry run.
    pub fn uploads_schema(&self) -> bool {
        self.plugins.iter().any(PluginSteps::uploads_schema)
    }

    /// Whether Konnect changes before the nodes. The leader should then accept a dry run first.
    pub fn begins_in_konnect(&self) -> bool {
        self.plugins.iter().any(PluginSteps::begins_in_konnect)
    }
}

async fn plan_release(
    session: &KonnectSession<'_>,
    wanted: &Package,
    checks: ReleaseChecks<'_>,
) -> CommandOutcome<Vec<KonnectStep>> {
    session.lint(wanted, checks.lint)?;
    // The user uploads the schema of a plugin in Go.
    if !wanted.runtime().is_lua() {
        return Ok(vec![KonnectStep::ChangeNodes]);
    }
    let plugin = wanted.plugin.as_str();
    let schema = session.compare_schema(wanted).await?;
    let running = download_running(session, plugin).await?;

    // Find the misfits, the configurations in Konnect that the wanted release rejects. There are
    // none if Konnect has no schema, or if the release keeps the running one's schema.
    let mut fields = SchemaFieldChanges::None;
    let mut misfits = Vec::new();
    let keeps_schema = running.as_ref().map(schema_text) == Some(schema_text(wanted));
    if schema != SchemaState::Missing && !keeps_schema {
        let configurations = session.konnect().await?.list_configurations(plugin).await?;
        misfits = find_misfits(&configurations, running.as_ref(), wanted)?;
        if let Some(running) = &running {
            fields = compare_fields(running, wanted)?;
        }
    }

    let worst = misfits.iter().map(|misfit| misfit.fit).max();
    let objection = describe_misfits(session, wanted, misfits);
    match order::plan_release(schema, fields, worst.unwrap_or(ConfigFit::Fits)) {
        Some(steps) => {
            // These steps upload the schema first, and then stop until the misfits are corrected.
            if worst.is_some() && session.flow.dry_run {
                session.warn(format!(
                    "the command will stop after the upload while {objection}"
                ));
            }
            Ok(steps)
        }
        None if checks.force_config => {
            session.warn(format!(
                "the data planes will take no new configuration while {objection}"
            ));
            Ok(order::plan_forced_release(schema))
        }
        None => {
            let hint = "give them values that both releases accept, or change the schema over two \
                releases; or add --force-config, and write them again right afterwards";
            Err(Fault::new(Code::CONFIG_BREAKS, objection).hint(hint).into())
        }
    }
}

/// The release that the group runs. `None` if it has none, or if the members have lost its files.
pub async fn download_running(
    session: &KonnectSession<'_>,
    plugin: &str,
) -> CommandOutcome<Option<Package>> {
    let Some(view) = session.find_plugin(plugin).await? else {
        return Ok(None);
    };
    match session.download(&view).await {
        // A release that the members have lost must not prevent its upgrade.
        Err(fault) if fault.code == Code::ARTIFACT_NOT_FOUND => Ok(None),
        package => Ok(Some(package?)),
    }
}

pub(crate) fn describe_misfits(
    session: &KonnectSession<'_>,
    release: &Package,
    misfits: Vec<Misfit>,
) -> String {
    let lines = misfits.into_iter().map(|misfit| misfit.line).collect();
    let list = session.format_configurations(lines);
    format!(
        "{} {} rejects Konnect's values in {list}",
        release.plugin, release.version
    )
}

async fn plan_removal(
    session: &KonnectSession<'_>,
    plugin: &str,
) -> CommandOutcome<Vec<KonnectStep>> {
    // The schema of a plugin that kctl does not manage is not ours to delete.
    if session.find_plugin(plugin).await?.is_none() {
        return Ok(vec![KonnectStep::ChangeNodes]);
    }
    session.wait_until_removable(plugin).await?;
    let schema = match session.konnect().await?.find_schema(plugin).await? {
        // A removal wants no schema, so any schema differs.
        Some(_) => SchemaState::Different,
        None => SchemaState::Missing,
    };
    Ok(order::plan_removal(schema))
}

/// The steps that a dry run shows for [`KonnectGoal::Installed`], judged by today's release.
async fn preview_upload(
    session: &KonnectSession<'_>,
    plugin: &str,
) -> CommandOutcome<Vec<KonnectStep>> {
    if let Some(running) = download_running(session, plugin).await?
        && session.compare_schema(&running).await? != SchemaState::Same
    {
        return Ok(vec![KonnectStep::PutSchema]);
    }
    Ok(Vec::new())
}

fn show(session: &KonnectSession<'_>, plugins: &[PluginSteps]) -> CommandOutcome {
    let mut text = String::new();
    let mut entries = Vec::new();
    for PluginSteps { plugin, steps, .. } in plugins {
        entries.push(json!({"plugin": plugin, "steps": steps}));
        if matches!(steps[..], [] | [KonnectStep::ChangeNodes]) {
            text += &format!("kctl changes nothing in Konnect for {plugin}.\n");
            continue;
        }
        text += &format!("With Konnect, the steps for {plugin} are:\n");
        for (index, step) in steps.iter().enumerate() {
            text += &format!("  {} {}", index + 1, step.describe());
            let is_last = index + 1 == steps.len();
            if is_last && *step == KonnectStep::PutSchema {
                text += ", if all nodes of the group run the release";
            }
            text += "\n";
        }
    }
    let printer = &session.ctx.printer;
    if printer.is_table() {
        return print_folded(&text);
    }
    // This adds a field to the JSON or YAML that the command prints later.
    attach("konnect", entries.into());
    Ok(())
}

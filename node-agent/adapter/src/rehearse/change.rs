//! Rehearses a change before it is made: edited configurations, removed plugins and new releases,
//! in any mix. It sends the same requests through two temporary Kongs, the former and the new side.
//! It changes nothing on the node, and so runs beside the agent's loop.

use kctl_conf_editor::dialect::Dialect;
use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::logs::kong_messages::find_quotation;
use kctl_kong::logs::subject::find_plugin_name;
use kctl_kong::scratch::rehearsal::{Rehearser, ScratchSide, StartError};
use kctl_kong::secrets;
use kctl_kong_config::exchange::RehearsalRequest;
use kctl_protocol::codes::Code;
use kctl_protocol::intent::IntendedEffects;
use kctl_protocol::rehearsal::{Difference, DifferenceKind, RehearsalReport, Severity};
use kctl_protocol::spec::Failure;
use kctl_reconcile::gateway::ChangeRehearsal;
use kctl_reconcile::wanted::{PreviewedPlugins, ProvenPlugins};
use kctl_rehearsal::compare::{compare_change, report_unrun_change};
use kctl_rehearsal::plan::RehearsalPlan;
use serde_json::json;

use super::obstacle::{Obstacle, check_can_rehearse, explain_failed_start};
use super::setup::add_node_settings;
use super::sides::{Sides, build_sides};
use crate::entities::plan_change_rehearsal;
use crate::preflight::ScratchTester;

/// Learns which values are secret before and after the change, because the plan has no schemas.
fn learn_secrets(change: &ChangeRehearsal) {
    for (plugin, schema) in change.kong.schemas.iter().chain(&change.coming_schemas) {
        let marked = secrets::learn_schema(schema);
        let rows = change.kong.rows.iter().filter(|row| row.plugin == *plugin);
        let changes = change.configs.iter().filter(|it| it.plugin == *plugin);
        let bodies = changes.filter_map(|change| change.body.as_ref());
        for entity in rows.map(|row| &row.fields).chain(bodies) {
            secrets::learn(|masker| masker.add_entity(&entity.to_value(), &marked));
        }
    }
}

impl ScratchTester {
    /// `proven` has the plugins that Kong runs. `previewed` has those after the change, and is
    /// `None` if only configurations change.
    pub async fn rehearse_change(
        &self,
        change: &ChangeRehearsal,
        proven: &ProvenPlugins,
        previewed: Option<&PreviewedPlugins>,
    ) -> Result<RehearsalReport, Obstacle> {
        let prepared = self.node.read_prepared_cached()?;
        let plan = Box::pin(plan_change_rehearsal(&self.node, change)).await?;
        learn_secrets(change);
        let plan = add_node_settings(&self.node, plan, &prepared);
        if plan.requests.is_empty()
            && !may_break_other_plugins(&self.node.dialect(), &change.request, &prepared)
        {
            return Ok(report_unrun_change(&plan));
        }

        check_can_rehearse(&self.node)?;
        let sides = build_sides(&self.node, &plan, change, proven, previewed, &prepared)?;
        // Both sides need the running Kong's environment variables, which `scratch_kong` infers
        // from a kong.conf. Pass the unedited one, because the result for it is cached.
        let conf = self.node.read_conf()?.text;
        let scratch = self.scratch_kong(&conf, &proven.plugins).await?;
        let rehearser = scratch.rehearser();
        let intended = change.request.intended;
        let result = if plan.requests.is_empty() {
            Box::pin(test_loading(&rehearser, sides, &plan)).await
        } else {
            Box::pin(rehearser.compare_configs(&sides.former, &sides.new, &plan, intended)).await
        };

        match result {
            Ok(report) => Ok(report),
            // A missing Lua module is the fault of the changed plugins. Any other failed start may
            // only come from the temporary Kong's lack of a network or a database.
            Err((ScratchSide::New, StartError::Failed(failure)))
                if previewed.is_some() && failure.code == Code::MISSING_DEPENDENCY =>
            {
                Ok(RehearsalReport {
                    differences: vec![describe_missing_module(&failure, intended)],
                    ..change.report_obstacle("the changed gateway does not start")
                })
            }
            Err((side, error)) => Err(explain_failed_start(side, error, &plan)),
        }
    }
}

/// Whether the change removes a plugin whose Lua modules another custom plugin could `require`.
fn may_break_other_plugins(
    dialect: &Dialect,
    request: &RehearsalRequest,
    prepared: &KongEnv,
) -> bool {
    let mut staying = dialect.expand_bundled(&prepared.plugins().unwrap_or_default());
    for plugin in &request.removed {
        staying.remove(plugin.as_str());
    }
    let keeps_custom_plugin = staying.iter().any(|name| !dialect.bundles(name));
    !request.removed.is_empty() && (keeps_custom_plugin || !request.releases.is_empty())
}

/// For a plan without requests: tests only that the new side's plugins load and start.
async fn test_loading(
    rehearser: &Rehearser<'_>,
    mut sides: Sides,
    plan: &RehearsalPlan,
) -> Result<RehearsalReport, (ScratchSide, StartError)> {
    for setup in [&mut sides.former, &mut sides.new] {
        // An empty declarative configuration: no routes, and no configurations of plugins.
        setup.document = json!({"_format_version": "3.0"});
    }
    // The former side has to run only if the new one fails, or has errors outside of requests.
    let new = rehearser.replay(&sides.new, plan).await;
    if let Ok(run) = &new
        && run.background.iter().all(|call| call.error.is_none())
    {
        return Ok(report_unrun_change(plan));
    }
    let former = rehearser.replay(&sides.former, plan).await;
    let former = former.map_err(|error| (ScratchSide::Former, error))?;
    let new = new.map_err(|error| (ScratchSide::New, error))?;
    // A single run without configurations is too little evidence to stop a change.
    let only_warn = IntendedEffects {
        findings: true,
        ..IntendedEffects::default()
    };
    Ok(compare_change(plan, only_warn, &[former], &[new]).report)
}

fn describe_missing_module(failure: &Failure, intended: IntendedEffects) -> Difference {
    let kongs_words = find_quotation(&failure.message).unwrap_or(&failure.message);
    Difference {
        // The user may have accepted all findings in advance.
        severity: if intended.findings {
            Severity::Warning
        } else {
            Severity::Failure
        },
        kind: DifferenceKind::Error,
        place: match find_plugin_name(kongs_words) {
            Some(plugin) => format!("plugin {plugin}"),
            None => "a plugin".to_owned(),
        },
        request: String::new(),
        change: format!("does not load: {kongs_words}"),
        repeats: 0,
        assumptions: Vec::new(),
        command: String::new(),
    }
}

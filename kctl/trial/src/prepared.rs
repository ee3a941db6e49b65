//! Prepares everything that one Kong of `kctl plugin try` needs.

use std::collections::BTreeSet;

use kctl_client::CommandOutcome;
use kctl_kong::scratch::rehearsal::Setup;
use kctl_kong_config::declarative::DeclaredEntities;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_rehearsal::plan::RehearsalPlan;
use kctl_router::entities::EntityKind;

use crate::files::DeckFiles;
use crate::input::TrialInput;
use crate::kong::TrialKong;
use crate::staged::Staged;
use crate::text::escape;
use crate::{fields, gateway, plan};

/// kctl's fake upstream replaces these kinds of entities, so leaving them out needs no warning.
const STUBBED_KINDS: [&str; 2] = ["upstreams", "targets"];

pub struct Prepared<'a> {
    /// The plugins, in a temporary Lua tree.
    pub staged: Staged<'a>,
    /// What Kong starts with: its kong.conf, and a copy of the plan's declarative `document`.
    pub setup: Setup,
    /// The first requests to send. The run derives further ones from them.
    pub plan: RehearsalPlan,
    /// How the temporary Kong differs from the user's files.
    pub warnings: BTreeSet<String>,
}

impl<'a> Prepared<'a> {
    pub async fn new(
        mut staged: Staged<'a>,
        input: &TrialInput,
        files: Option<&DeckFiles>,
        kong: &TrialKong,
    ) -> CommandOutcome<Self> {
        let document = gateway::build(
            files.map(|files| &files.gateway),
            &staged.plugins,
            &input.config,
        );
        let mut plugins = Vec::from_iter(staged.plugins.iter().map(|plugin| plugin.name().clone()));
        plugins.retain(|plugin| gateway::configures(&document, plugin.as_str()));

        let mut plan = match files {
            None => plan::for_own_route(document, &plugins, &input.probes),
            Some(files) => RehearsalPlan {
                secrets: files.env_values.iter().cloned().collect(),
                ..plan::for_files(&document, &plugins, &input.probes)
                    .await
                    .map_err(|failure| Fault::new(failure.code, failure.message))?
            },
        };
        gateway::fill_in_protocols(&mut plan.document);
        gateway::drop_undeclared_configs(&mut plan.document, &staged.plugins);
        plan::leave_out_missing_plugins(&mut plan, |name| {
            staged.find(name).is_some() || kong.dialect.bundles(name)
        });

        if !input.shows_secrets {
            staged.secrets = staged.collect_secrets(&plan);
        }

        let mut prepared = Self {
            setup: staged.setup(&plan.document, kong.variables())?,
            staged,
            plan,
            warnings: BTreeSet::new(),
        };
        if let Some(files) = files {
            prepared.check_protocols(files)?;
            prepared.warn_of_tried_plugins(files);
            prepared.warn_of_left_out_plugins(kong);
            prepared.warn_of_left_out_entities(files);
        }
        Ok(prepared)
    }

    /// An unknown protocol only warns, unless a plugin is left without a route.
    fn check_protocols(&mut self, files: &DeckFiles) -> Result<(), Fault> {
        let mistakes = gateway::list_unknown_protocols(&files.gateway);
        let Some(first) = mistakes.first() else {
            return Ok(());
        };
        let mut message = escape(first);
        if mistakes.len() > 1 {
            message += &format!(" (and {} more)", mistakes.len() - 1);
        }
        if plan::has_plugin_without_route(&self.plan) {
            return Err(Fault::new(Code::CONFIG_REJECTED, message).hint(
                "correct the files of -f; fill in placeholders first, for example with envsubst",
            ));
        }
        self.warnings.insert(message);
        Ok(())
    }

    fn warn_of_tried_plugins(&mut self, files: &DeckFiles) {
        for (plugin, coverage) in &self.plan.coverage {
            if !gateway::configures(&files.gateway, plugin.as_str()) {
                self.warnings.insert(format!(
                    "the files do not configure {plugin}, so kctl adds a configuration"
                ));
            }
            self.warnings
                .extend(coverage.gaps.iter().map(|gap| format!("{plugin}, {gap}")));
        }
    }

    fn warn_of_left_out_plugins(&mut self, kong: &TrialKong) {
        for plugin in self.plan.routes.values().flat_map(|route| &route.plugins) {
            if gateway::configures(&self.plan.document, plugin) {
                continue;
            }
            // The planner leaves out some of Kong's own plugins. Any other is missing for lack of
            // its source.
            self.warnings.insert(if kong.dialect.bundles(plugin) {
                format!("Kong runs without {plugin}, as in a rehearsal")
            } else {
                format!("Kong runs without {plugin}; to include it, name its source too")
            });
        }
    }

    fn warn_of_left_out_entities(&mut self, files: &DeckFiles) {
        let loaded_kinds = EntityKind::ALL.map(EntityKind::table);
        let entities = DeclaredEntities::new(&files.gateway);
        for kind in entities.iter().map(|entity| entity.kind) {
            if !loaded_kinds.contains(&kind) && !STUBBED_KINDS.contains(&kind) {
                self.warnings
                    .insert(format!("Kong runs without the files' {kind}"));
            }
        }
    }

    /// For `--against`: removes the configured values for which only the `other` release of the
    /// first plugin has fields. Returns their paths.
    pub fn remove_foreign_fields(&mut self, other: &Staged<'_>) -> BTreeSet<String> {
        let plugin = self.staged.first();
        let mut removed = BTreeSet::new();
        if let (Some(schema), Some(other_schema)) = (&plugin.schema, &other.first().schema) {
            for config in gateway::list_configs_mut(&mut self.plan.document, plugin.name().as_str())
            {
                removed.extend(fields::remove_foreign_fields(config, schema, other_schema));
            }
        }
        gateway::drop_undeclared_configs(&mut self.plan.document, &self.staged.plugins);
        self.setup.document.clone_from(&self.plan.document);
        removed
    }
}

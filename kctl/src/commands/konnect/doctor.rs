//! Compares Konnect's schemas with the releases, for `kctl doctor`.

use std::collections::BTreeMap;

use kctl_client::Client;
use kctl_client::options::ProgressStyle;
use kctl_client::release::download;
use kctl_doctor::{DoctorFacts, DoctorFinding};
use kctl_konnect::release::schema_text;
use kctl_konnect::settings;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::plural;
use kctl_protocol::proto::v1::StatusView;
use kctl_protocol::suggestion::SuggestedCommand;

/// The text of `schema.lua`, by plugin; `None` for a plugin in Go, whose schema the user uploads.
type Schemas = BTreeMap<String, Option<String>>;

#[derive(Default)]
pub struct KonnectChecks {
    pub findings: Vec<DoctorFinding>,
    /// The sentence to print if there are no findings.
    pub passed: Option<String>,
}

impl From<Fault> for KonnectChecks {
    fn from(fault: Fault) -> Self {
        Self {
            findings: vec![DoctorFinding::error(fault.code, fault.message).fix(fault.hint)],
            passed: None,
        }
    }
}

pub(crate) async fn compare_cluster(client: &Client, status: &StatusView) -> KonnectChecks {
    let Some(group) = settings::find_group() else {
        return KonnectChecks::default();
    };
    if status.groups.iter().all(|view| view.name != group) {
        let message = format!("there is no group {group} for the data planes of Konnect");
        return Fault::new(Code::GROUP_NOT_FOUND, message)
            .hint("set KCTL_KONNECT_GROUP")
            .into();
    }
    let mut schemas = Schemas::new();
    for view in &status.plugins {
        // During an operation, either schema may be right.
        if view.group == group && view.operation.is_empty() {
            let package = match download(client, &view.digest, &view.version).await {
                Ok(package) => package,
                Err(fault) => return fault.into(),
            };
            let is_lua = package.runtime().is_lua();
            schemas.insert(
                view.name.clone(),
                is_lua.then(|| schema_text(&package).to_owned()),
            );
        }
    }
    let add_target = |command: SuggestedCommand| command.all_nodes().group(&group);
    compare(&schemas, add_target)
        .await
        .unwrap_or_else(KonnectChecks::from)
}

/// Compares the files that this machine's Kong loads. Other checks report unreadable ones.
pub(crate) async fn compare_local(facts: &DoctorFacts) -> KonnectChecks {
    if settings::find_group().is_none() {
        return KonnectChecks::default();
    }
    let mut schemas = Schemas::new();
    for (plugin, files) in &facts.plugins {
        // Of several copies on the Lua path, Kong loads the first.
        if let Some(path) = files.schemas.first()
            && path.is_file()
            && let Ok(text) = kctl_net::file::read_settings(path)
        {
            schemas.insert(plugin.clone(), Some(text));
        }
    }
    compare(&schemas, SuggestedCommand::local)
        .await
        .unwrap_or_else(KonnectChecks::from)
}

/// `add_target` completes the command of a fix, with `--all-nodes` or with `--local`.
async fn compare(
    schemas: &Schemas,
    add_target: impl Fn(SuggestedCommand) -> SuggestedCommand,
) -> Result<KonnectChecks, Fault> {
    let konnect = settings::connect(ProgressStyle::Plain).await?;
    let mut findings = Vec::new();
    for (plugin, text) in schemas {
        let finding = match konnect.find_schema(plugin).await? {
            // For a plugin in Go, any schema will do.
            Some(stored) if text.as_ref().is_none_or(|text| stored.equals(text)) => continue,
            Some(_) => DoctorFinding::error(
                Code::KONNECT_SCHEMA_DIFFERS,
                format!("Konnect's schema of {plugin} differs from that of the release"),
            ),
            None => DoctorFinding::warning(
                Code::KONNECT_SCHEMA_DIFFERS,
                format!("Konnect has no schema of {plugin}, so it cannot be configured"),
            ),
        };
        let fix = match text {
            // `plugin enable` uploads the schema, even if the plugin is enabled already.
            Some(_) => add_target(SuggestedCommand::new("plugin enable").arg(plugin)).to_string(),
            None => "write a schema.lua with the plugin's fields, and upload it".to_owned(),
        };
        findings.push(DoctorFinding {
            subject: Some(plugin.clone()),
            ..finding.fix(fix)
        });
    }
    let plugins = plural::count(schemas.values().flatten().count(), "plugin");
    let passed = findings
        .is_empty()
        .then(|| format!("Konnect has the release's schema for {plugins}"));
    Ok(KonnectChecks { findings, passed })
}

//! Compares decK files with Kong as it will be after the installs. A plugin whose new schema is
//! unknown is left out, and compared only after its install.
//!
//! kctl creates no routes, services or consumers. A plan for [`Timing::Later`] assumes that decK
//! will have created those that the files define.

use kctl_client::client::ConfigApi;
use kctl_client::{CommandContext, CommandOutcome};
use kctl_kong_config::scope::DeclaredObject;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1::{ComingObject, ConfigForecast, ConfigsRequest, ForecastRequest};

use super::releases::Timing;
use super::schemas::Schemas;
use crate::change::compare;
use crate::files::MergedDeckFiles;
use crate::report::DiffOutput;

pub(super) fn select_comparable(files: &MergedDeckFiles, schemas: &Schemas) -> MergedDeckFiles {
    files.filter_by_plugin(|plugin| !schemas.is_unknown(plugin))
}

/// Asks the leader for a forecast: a comparison as if Kong had the new `schemas`.
pub(super) async fn compare_with_new_schemas(
    ctx: &CommandContext,
    files: &MergedDeckFiles,
    schemas: &Schemas,
    timing: Timing,
) -> Result<ConfigForecast, Fault> {
    let request = build_request(&select_comparable(files, schemas), schemas, timing);
    match ctx.client.unary(ConfigApi::forecast, request).await {
        // A group of data planes cannot compare configurations. That does not matter if the files
        // only list plugins to install.
        Err(fault) if fault.code == Code::CONFIG_UNSUPPORTED && files.has_only_plugins() => {
            Ok(ConfigForecast::default())
        }
        outcome => outcome,
    }
}

pub(super) fn build_request(
    files: &MergedDeckFiles,
    schemas: &Schemas,
    timing: Timing,
) -> ForecastRequest {
    ForecastRequest {
        configs: Some(files.request.clone()),
        schemas: schemas.to_messages(),
        objects: match timing {
            Timing::Later => files.objects.iter().cloned().map(to_message).collect(),
            Timing::Now => Vec::new(),
        },
    }
}

fn to_message(object: DeclaredObject) -> ComingObject {
    ComingObject {
        kind: object.kind.as_str().to_owned(),
        name: object.name.unwrap_or_default(),
        id: object.id.unwrap_or_default(),
        custom_id: object.custom_id.unwrap_or_default(),
    }
}

/// Checks configurations of plugins that are not installed yet, as far as that is possible without
/// their schemas.
pub(crate) async fn check_without_schemas(
    ctx: &CommandContext,
    files: &MergedDeckFiles,
    timing: Timing,
) -> CommandOutcome {
    const CHECKABLE_WITHOUT_SCHEMA: [Code; 5] = [
        Code::CONFIG_REFERENCE_UNKNOWN,
        Code::CONFIG_REFERENCE_AMBIGUOUS,
        Code::CONFIG_ID_INVALID,
        Code::CONFIG_INSTANCE_NAME_INVALID,
        Code::CONFIG_TAG_INVALID,
    ];
    if files.request.configs.is_empty() {
        return Ok(());
    }
    // These files may be only a part of the request, so what they lack is not to be deleted.
    let request = ConfigsRequest {
        prune: false,
        ..files.request.clone()
    };
    let mut report = DiffOutput::new(compare(ctx, &request).await?, Some(files));
    report
        .problems
        .retain(|problem| CHECKABLE_WITHOUT_SCHEMA.contains(&problem.code));
    if timing == Timing::Later {
        report.problems.retain(|problem| !problem.awaits_deck);
    }
    if report.problems.is_empty() {
        Ok(())
    } else {
        // This returns an error, because the report has problems.
        report.print(ctx)
    }
}

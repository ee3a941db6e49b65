//! Packs a plugin's archive into a release, for API clients that cannot pack it as `kctl` does.

use bytes::Bytes;
use kctl_admission::release::validate;
use kctl_admission::request;
use kctl_kong_config::message::non_empty;
use kctl_package::{ImportedPackage, LoadOptions};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1::{ImportRequest, UploadHeader};
use kctl_protocol::runtime::spawn_blocking;
use kctl_protocol::time::Timestamp;
use kctl_state::state::model::Release;
use tokio::sync::Semaphore;

/// Limits how many archives are unpacked at the same time. Each takes a core and up to 64 MiB.
static UNPACK_PERMITS: Semaphore = Semaphore::const_new(2);

const NOT_LINTED: &str =
    "not linted, because members run no Lua; `kctl plugin lint` checks the archive";

pub(super) struct PackedRelease {
    pub release: Release,
    pub artifact: Bytes,
    pub warnings: Vec<String>,
}

pub(super) async fn pack(request: ImportRequest) -> Result<PackedRelease, Fault> {
    // The thread keeps the permit, because it goes on when the client disconnects.
    let permit = UNPACK_PERMITS.acquire().await;
    let packed = spawn_blocking(move || {
        let _permit = permit;
        pack_blocking(request)
    });
    packed
        .await
        .map_err(|e| Fault::new(Code::INTERNAL, format!("packing the archive failed: {e}")))?
}

fn pack_blocking(request: ImportRequest) -> Result<PackedRelease, Fault> {
    let options = LoadOptions {
        name: non_empty(&request.plugin)
            .as_deref()
            .map(request::parse_plugin)
            .transpose()?,
        version: non_empty(&request.version),
        ..LoadOptions::default()
    };
    let file_name = request.filename.rsplit('/').next().unwrap_or_default();
    let ImportedPackage {
        package,
        mut warnings,
    } = kctl_package::import(&request.archive, file_name, &options).map_err(with_api_hint)?;
    warnings.push(NOT_LINTED.into());

    let artifact = Bytes::from(package.to_artifact());
    let header = UploadHeader {
        plugin: package.plugin.to_string(),
        version: package.version.clone(),
        digest: package.digest().to_string(),
        size: artifact.len() as u64,
        signature: request.signature,
        ..Default::default()
    };
    Ok(PackedRelease {
        release: validate(&package, &header, Timestamp::now())?,
        artifact,
        warnings,
    })
}

/// The hints of packing name flags of the command line, which a client of the API does not have.
fn with_api_hint(error: Fault) -> Fault {
    let names_flag = error.hint.contains(" --");
    let hint = match error.code {
        Code::NAME_UNKNOWN | Code::MULTIPLE_PLUGINS => {
            "name the plugin in the field `plugin`".into()
        }
        _ if names_flag => {
            format!(
                "{}; the flags are those of `kctl plugin pack`, whose rock you can import",
                error.hint
            )
        }
        _ => error.hint.clone(),
    };
    error.hint(hint)
}

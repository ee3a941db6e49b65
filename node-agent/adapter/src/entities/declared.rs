//! Finds and reads the declarative configuration of a Kong without a database. It is in a file, in
//! a setting, or only in Kong's memory after `POST /config`.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use kctl_host::guarded::GuardedPath;
use kctl_kong::admin_api::AdminApi;
use kctl_kong::admin_api::listen::{KongListener, Server};
use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::entities::declarative_plugins::{DeclarativePlugins, read_text};
use kctl_protocol::codes::Code;
use kctl_protocol::spec::{ConfigHome, Failure};
use md5::{Digest as _, Md5};

use crate::node::KongNode;

const INLINE_SETTING: &str = "declarative_config_string";
/// The slowest that Kong loads a declarative file, on a busy machine.
const LOADED_BYTES_PER_SECOND: u64 = 10_000;

pub(super) struct DeclaredText {
    pub text: String,
    /// The name of the file or setting, for messages.
    pub place: String,
}

/// The declarative file that the agent's next reload loads; `None` if the node has a database
/// or no such file.
pub(crate) fn declarative_file_path(node: &KongNode, prepared: &KongEnv) -> Option<PathBuf> {
    if !prepared.home().is_declarative() {
        return None;
    }
    let in_conf = node
        .read_conf()
        .ok()
        .and_then(|file| file.conf.get("declarative_config"));
    let file = in_conf.or_else(|| prepared.get("declarative_config").map(str::to_owned))?;
    // `join` would keep an absolute path too, but `working_dir` has to scan Kong's processes.
    if file.starts_with('/') {
        return Some(file.into());
    }
    Some(node.working_dir().join(file))
}

/// The file that Kong loads at its next start.
pub(super) fn require_declarative_file(node: &KongNode) -> Result<PathBuf, Failure> {
    declarative_file_path(node, &*node.read_prepared_cached()?).ok_or_else(|| {
        let message = "this node has no declarative_config file, so Kong would lose the \
            configurations at its next start";
        Failure::new(Code::CONFIG_UNSUPPORTED, message)
    })
}

/// The text that the agent's next reload loads; `None` if it is in neither a file nor a setting.
pub(super) fn read_declared_text(
    node: &KongNode,
    prepared: &KongEnv,
) -> Result<Option<DeclaredText>, Failure> {
    if let Some(file) = declarative_file_path(node, prepared) {
        if let Ok(target) = GuardedPath::resolve(&file) {
            // Remember where the path's symbolic links lead, so that a later edit notices if they
            // were redirected. A redirection is harmless here: the file is only read, with the
            // rights of Kong's user.
            let _recorded = node.targets.check_and_record(&file, &target);
        }
        let text = read_text(&file, &node.identity().rights)?;
        let place = file.display().to_string();
        return Ok(Some(DeclaredText { text, place }));
    }
    if !prepared.home().is_declarative() {
        return Ok(None);
    }
    let place = INLINE_SETTING.to_owned();
    Ok(read_inline_text(node, prepared)?.map(|text| DeclaredText { text, place }))
}

/// The plugins in [`read_declared_text`].
pub(crate) fn read_declared_plugins(
    node: &KongNode,
    prepared: &KongEnv,
) -> Result<Option<DeclarativePlugins>, Failure> {
    read_declared_text(node, prepared)?
        .map(|declared| DeclarativePlugins::parse(declared.text, declared.place))
        .transpose()
}

/// The value in kong.conf comes before that of the last `kong prepare`.
fn read_inline_text(node: &KongNode, prepared: &KongEnv) -> Result<Option<String>, Failure> {
    let text = node.read_conf()?.conf.get(INLINE_SETTING);
    Ok(text.or_else(|| prepared.get(INLINE_SETTING).map(str::to_owned)))
}

/// Whether this Kong gets its configuration only through `POST /config`.
pub(crate) fn is_posted(node: &KongNode, prepared: &KongEnv) -> bool {
    prepared.home() == ConfigHome::Posted
        && prepared.listener(Server::Admin) != KongListener::Off
        && declarative_file_path(node, prepared).is_none()
        && matches!(read_inline_text(node, prepared), Ok(None))
}

/// A client that has time for Kong to load the declarative file. Any request may reach the worker
/// that is busy with that.
pub(super) fn api_with_load_timeout(node: &KongNode) -> Result<AdminApi, Failure> {
    let file = declarative_file_path(node, &*node.read_prepared_cached()?);
    let metadata = file.and_then(|path| fs::metadata(path).ok());
    let bytes = metadata.map_or(0, |metadata| metadata.len());
    Ok(node.entities_api()?.with_extra_time(time_to_load(bytes)))
}

pub(super) fn time_to_load(bytes: u64) -> Duration {
    Duration::from_secs(bytes / LOADED_BYTES_PER_SECOND)
}

/// Whether Kong has loaded exactly this text.
pub(super) async fn has_loaded(api: &AdminApi, text: &str) -> Result<bool, Failure> {
    Ok(api.configuration_hash().await? == Some(hash_like_kong(text)))
}

pub(super) fn hash_like_kong(text: &str) -> String {
    hex::encode(Md5::digest(text))
}

//! Moves an agent that runs as root out of a Lua directory that other users can change. Root must
//! not write where they could redirect it with a link (invariant I26 in invariants.md).
//!
//! The agent copies the releases once into a directory of its own, and never writes to the former
//! one. Kong goes on loading from there until the next change.
//!
//! `lua_dir` has the plugin files, in one *slot* for each release: `METHOD/PLUGIN/SLOT`.

use std::path::{Path, PathBuf};
use std::{fs, io};

use kctl_conf_editor::kong_conf::is_usable_lua_dir;
use kctl_host::durable::{make_directories, rename, sync_directory};
use kctl_host::guarded::{self, GuardedPath, find_exposure};
use kctl_net::tls::write_private;
use kctl_protocol::method::Method;

use crate::config::{NodeAgentConfig, default_lua_dir, default_state_dir};

/// A file in the new directory with the path of the former one. It is written last.
const COPIED_FROM: &str = "copied-from";

/// Chooses a directory to use in place of `lua_dir`. Returns `None` if `lua_dir` is safe, or if
/// there is no safe replacement.
pub fn choose_safe_lua_dir(lua_dir: &Path, state_dir: &Path) -> Option<PathBuf> {
    let mut candidates = Vec::new();
    // Only the machine's default agent may take the default directory. Any agent may take one
    // beside its own `state_dir`.
    if state_dir == default_state_dir() {
        candidates.push(default_lua_dir());
    }
    let sibling_name = format!("{}-lua", state_dir.file_name()?.display());
    candidates.push(state_dir.with_file_name(sibling_name));
    // Keep those that fit into a Lua path, and that are not exposed: no other user can change them.
    candidates
        .retain(|directory| is_usable_lua_dir(directory) && find_exposure(directory).is_none());

    // kong.conf may name the copy by now, so it stays in use even if `lua_dir` has become safe.
    if let Some(copy) = candidates
        .iter()
        .find(|directory| is_copy_of(directory, lua_dir))
    {
        return Some(copy.clone());
    }
    let is_exposed = find_exposure(lua_dir).is_some();
    if is_exposed {
        candidates.first().cloned()
    } else {
        None
    }
}

fn is_copy_of(directory: &Path, former: &Path) -> bool {
    fs::read(directory.join(COPIED_FROM))
        .is_ok_and(|path| path == former.as_os_str().as_encoded_bytes())
}

/// Copies the releases of the former Lua directory, unless that is done. The agent checks their
/// digests as usual.
///
/// # Errors
/// Those of the file system.
pub fn copy_releases(config: &NodeAgentConfig, staging: &Path) -> io::Result<()> {
    warn_if_exposed(config);

    let lua_dir = &config.lua_dir;
    let Some(former) = &config.former_lua_dir else {
        return Ok(());
    };
    if is_copy_of(lua_dir, former) {
        return Ok(());
    }

    for method in Method::NAMES {
        let plugins =
            GuardedPath::to_change(&former.join(method)).and_then(|place| place.entries());
        // Skip what cannot be listed, such as the directory of a method that was never used.
        for plugin in plugins.unwrap_or_default() {
            let plugin_dir = lua_dir.join(method).join(plugin.name());
            for slot in plugin.entries().unwrap_or_default() {
                copy_slot(&slot, &plugin_dir, staging)?;
            }
        }
        sync_directory(&lua_dir.join(method))?;
    }
    tracing::warn!(
        "other users can change {}, so the agent has copied its releases to {}, and works there",
        former.display(),
        lua_dir.display()
    );
    write_private(
        &lua_dir.join(COPIED_FROM),
        former.as_os_str().as_encoded_bytes(),
    )
}

/// Warns if the agent still works below a directory that others can change. Ephemeral nodes, such
/// as containers, get no warning.
fn warn_if_exposed(config: &NodeAgentConfig) {
    let exposure = find_exposure(&config.state_dir).or_else(|| find_exposure(&config.lua_dir));
    if let Some(exposure) = exposure
        && !config.ephemeral
    {
        tracing::warn!(
            "{exposure}, so others can replace the agent's files; choose a state_dir that \
             only root can change"
        );
    }
}

/// Copies the directory of one release. It gets its final name only when it is complete.
fn copy_slot(slot: &GuardedPath, plugin_dir: &Path, staging: &Path) -> io::Result<()> {
    let target = plugin_dir.join(slot.name());
    if target.exists() || !slot.metadata()?.is_dir() {
        return Ok(());
    }
    let staging = tempfile::tempdir_in(staging)?;
    let copy = staging.path().join("slot");
    guarded::tree::copy(slot, &copy)?;
    make_directories(plugin_dir)?;
    rename("store.release", &copy, &target)
}

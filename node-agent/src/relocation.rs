//! Keeps an agent that runs as root out of a Lua directory that other users can change (I26).
//!
//! The agent copies the releases once into a directory of its own, and never writes to the former one. Kong goes on loading
//! from there until the next change.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use kctl_conf_editor::kong_conf::is_usable_lua_dir;
use kctl_net::tls::write_private;
use kctl_shared::method::Method;

use crate::config::{Config, default_lua_dir, default_state_dir};
use crate::durable::{make_directories, rename, sync_directory};
use crate::guarded::{self, Place, find_exposure};

/// A file in the new directory with the path of the former one. It is written last.
const COPIED_FROM: &str = "copied-from";

/// The directory to use in place of `lua_dir`; `None` if that is safe, or if no other is.
pub fn choose(lua_dir: &Path, state_dir: &Path) -> Option<PathBuf> {
    let usual = (state_dir == default_state_dir()).then(default_lua_dir);
    let beside_state =
        state_dir.with_file_name(format!("{}-lua", state_dir.file_name()?.display()));
    let mut safe: Vec<PathBuf> = usual.into_iter().chain([beside_state]).collect();
    safe.retain(|directory| is_usable_lua_dir(directory) && find_exposure(directory).is_none());

    // kong.conf may name the copy by now, so it stays in use even if `lua_dir` has become safe.
    let copy = safe.iter().find(|directory| is_copy(directory, lua_dir));
    copy.or_else(|| find_exposure(lua_dir).and(safe.first()))
        .cloned()
}

fn is_copy(directory: &Path, former: &Path) -> bool {
    fs::read(directory.join(COPIED_FROM))
        .is_ok_and(|path| path == former.as_os_str().as_encoded_bytes())
}

/// Copies the releases of the former Lua directory, unless that is done. The agent checks their digests as usual.
///
/// # Errors
/// Those of the file system.
pub fn bring_releases(config: &Config, staging: &Path) -> io::Result<()> {
    let Config {
        lua_dir,
        former_lua_dir,
        state_dir,
        ..
    } = config;
    let exposure = find_exposure(state_dir).or_else(|| find_exposure(lua_dir));
    if let Some(exposure) = exposure.filter(|_| !config.ephemeral) {
        tracing::warn!(
            "{exposure}, so others can replace the agent's files; choose a state_dir that only root can change"
        );
    }
    let Some(former) = former_lua_dir
        .as_ref()
        .filter(|former| !is_copy(lua_dir, former))
    else {
        return Ok(());
    };

    for method in Method::NAMES {
        let plugins = Place::to_change(&former.join(method)).and_then(|place| place.entries());
        for plugin in plugins.unwrap_or_default() {
            let slots = lua_dir.join(method).join(plugin.name());
            for slot in plugin.entries().unwrap_or_default() {
                copy_slot(&slot, &slots, staging)?;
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

fn copy_slot(slot: &Place, slots: &Path, staging: &Path) -> io::Result<()> {
    let target = slots.join(slot.name());
    if target.exists() || !slot.metadata()?.is_dir() {
        return Ok(());
    }
    let staging = tempfile::tempdir_in(staging)?;
    let copy = staging.path().join("slot");
    guarded::tree::copy(slot, &copy)?;
    make_directories(slots)?;
    rename("store.release", &copy, &target)
}

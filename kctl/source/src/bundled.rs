//! Explains that a name which kctl took for a rock is that of a plugin that comes with Kong.

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::is_bundled;
use kctl_rocks::Requirement;

use crate::FetchError;

/// Whether `wanted` is just the name of one of Kong's plugins. With `@VERSION` or `USER/`, it
/// clearly means a rock.
fn names_bundled_plugin(wanted: &Requirement) -> bool {
    wanted.is_any() && wanted.namespace.is_none() && is_bundled(&wanted.name)
}

/// Rejects the name of one of Kong's plugins. Call this before a search of the public server, where
/// rocks such as `jwt` have nothing to do with them.
pub fn ensure_rock_is_meant(wanted: &Requirement) -> Result<(), Fault> {
    if !names_bundled_plugin(wanted) {
        return Ok(());
    }
    let name = &wanted.name;
    let message = format!("{name} comes with Kong, so it needs no install");
    let hint = format!(
        "to use it: kctl config set {name} FIELD=VALUE; for a rock of that name, write \
         {name}@VERSION"
    );
    Err(Fault::new(Code::PLUGIN_BUNDLED, message).hint(hint))
}

/// Adds a hint if a rock was not found and Kong has a plugin of its name. kctl does search the
/// user's own servers for such a name, because they may have a patched copy.
pub fn explain_missing_rock(wanted: &Requirement, error: FetchError) -> FetchError {
    match error {
        FetchError::Fault(fault)
            if fault.code == Code::ROCK_NOT_FOUND && names_bundled_plugin(wanted) =>
        {
            let name = &wanted.name;
            let hint =
                format!("{name} comes with Kong; to use it: kctl config set {name} FIELD=VALUE");
            fault.hint(hint).into()
        }
        other => other,
    }
}

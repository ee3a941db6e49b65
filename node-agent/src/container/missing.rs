//! Explains the failure of a Kong that started without some of its group's plugins.

use std::collections::BTreeSet;
use std::path::Path;

use kctl_shared::codes::Code;

use crate::doctor::gather::subject;

/// Kong's words for a missing plugin that its database uses, and for one in a declarative file.
const MISSING: [&str; 2] = ["plugin is in use but not enabled", "not enabled; add it to the 'plugins'"];
const HINT: &str = "start a member, and then this container again; \
                    or add the plugin to the image and to KONG_PLUGINS, or take it out of Kong's configuration";

/// The missing plugins that the copy of Kong's standard error names, once for each message.
pub fn mentions(stderr_copy: &Path) -> Vec<String> {
    let bytes = std::fs::read(stderr_copy).unwrap_or_default();
    let text = String::from_utf8_lossy(&bytes);
    text.lines().filter(|line| MISSING.iter().any(|words| line.contains(words))).filter_map(subject).collect()
}

/// Logs why the command failed, as the last line of the container's log.
pub fn explain(stderr_copy: &Path) {
    let names = Vec::from_iter(BTreeSet::from_iter(mentions(stderr_copy))).join(", ");
    if names.is_empty() {
        tracing::warn!(
            "the command failed, and it may have lacked some of the group's plugins; its own error is above"
        );
    } else {
        tracing::error!(
            hint = HINT,
            "{}: Kong cannot start, because its configuration uses {names}, which this container did not get from a member",
            Code::IN_USE_NOT_ENABLED
        );
    }
}

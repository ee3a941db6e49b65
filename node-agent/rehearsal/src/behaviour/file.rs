//! Writes and reads the YAML of a behaviour file, in which `plugin try --save` keeps requests and
//! their results.

use std::sync::LazyLock;

use regex::Regex;
use serde_saphyr::{SerializeError, budget, ser_options, serde_yaml};

use super::compile;
use super::format::{Behaviour, SavedRequest, SavedRequestGroup, VERSION};
use super::migration;
use super::placeholders::count_padding_bytes;
use crate::plan::InventedCredential;

const HEADING: &str =
    "# Written by `kctl plugin try --save`. To compare: kctl plugin try SOURCE --against FILE\n";
/// Placeholders such as `${3000 times 0}` let a small file expand. This limits the growth of all
/// its requests together, which a comparison holds in memory.
const MAX_ADDED_BYTES: usize = 512 << 20;
/// Also limits the growth in proportion to the file's size. A saved request takes over 100 bytes,
/// so each may still grow by 1.5 MB, for a large `--probe-body`. Bodies that kctl generates are far
/// smaller.
const MAX_ADDED_BYTES_PER_BYTE: usize = 16 << 10;
/// Keys and values of a file, including the copies that aliases make. As many as for decK files.
const MAX_VALUES: usize = 5_000_000;

/// Finds the file's version without parsing the YAML, which may be damaged or of a later format.
static VERSION_LINE: LazyLock<Regex> = LazyLock::new(|| compile(r"(?m)^kctl_behaviour: *([0-9]+)"));

#[derive(Debug, PartialEq, Eq)]
pub enum FileError {
    OtherKind,
    NewerVersion(u32),
    /// With the reason.
    Damaged(String),
}

/// Also true for a damaged file, and for the first lines of a file.
pub fn is_behaviour_file(text: &str) -> bool {
    VERSION_LINE.is_match(text)
}

impl Behaviour {
    pub fn to_yaml(&self) -> Result<String, SerializeError> {
        let options = ser_options! { folded_wrap_chars: usize::MAX };
        let yaml = serde_saphyr::to_string_with_options(self, options)?;
        Ok(format!("{HEADING}{yaml}"))
    }

    pub fn parse(text: &str) -> Result<Self, FileError> {
        let line = VERSION_LINE.captures(text).ok_or(FileError::OtherKind)?;
        if let Ok(version) = line[1].parse::<u32>()
            && version > VERSION
        {
            return Err(FileError::NewerVersion(version));
        }
        let options = serde_yaml! {
            budget: budget! { max_nodes: MAX_VALUES, max_events: 2 * MAX_VALUES },
            with_snippet: false,
        };
        let yaml = migration::convert_syntax(text);
        let mut behaviour: Self = serde_saphyr::from_str_with_options(&yaml, options)
            .map_err(|error| FileError::Damaged(error.to_string()))?;
        if let Some(reason) = behaviour.find_damage(text.len()) {
            return Err(FileError::Damaged(reason.to_owned()));
        }
        migration::convert(&mut behaviour);
        Ok(behaviour)
    }

    pub fn requests(&self) -> impl Iterator<Item = &SavedRequest> {
        self.groups.iter().flat_map(|group| &group.requests)
    }

    /// Whether the restored requests would take too much memory for a file of this size.
    pub fn grows_too_much(&self, file_bytes: usize) -> bool {
        let limit = file_bytes.saturating_mul(MAX_ADDED_BYTES_PER_BYTE);
        self.count_added_bytes() > limit.min(MAX_ADDED_BYTES)
    }

    fn find_damage(&self, file_bytes: usize) -> Option<&'static str> {
        let mut plugins = self.groups.iter().map(|group| &group.plugin);
        if !self.complete {
            Some("its end is missing")
        } else if self.requests().all(|request| request.results.is_empty()) {
            Some("it has no results")
        } else if self.groups.iter().any(|group| group.requests.is_empty()) {
            Some("a group has no requests")
        } else if plugins.any(|plugin| !self.plugins.contains_key(plugin)) {
            Some("a group has an unknown plugin")
        } else if self.grows_too_much(file_bytes) {
            Some("its requests are too large")
        } else {
            None
        }
    }

    /// How much the requests grow when they are restored.
    fn count_added_bytes(&self) -> usize {
        // Count the placeholders in the parsed data. In the YAML text, aliases, escapes and folded
        // lines could hide them.
        let plain_text = serde_json::to_string(&self.groups).unwrap_or_default();
        let copied_bytes = self.groups.iter().map(count_copied_bytes).sum();
        count_padding_bytes(&plain_text).saturating_add(copied_bytes)
    }
}

/// Each request gets a copy of the consumer and the credentials of its group.
fn count_copied_bytes(group: &SavedRequestGroup) -> usize {
    let names = group.consumer.iter().chain(&group.credentials);
    let bytes: usize = names
        .map(|name| size_of::<InventedCredential>() + name.len())
        .sum();
    bytes * group.requests.len()
}

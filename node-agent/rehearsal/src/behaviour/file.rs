//! Writes and reads the text of a behaviour file.

use std::sync::LazyLock;

use regex::Regex;

use super::compile;
use super::format::{Behaviour, SavedRequest, VERSION};
use super::placeholders::count_padding_bytes;

const HEADING: &str =
    "# Written by `kctl plugin try --save`. To compare: kctl plugin try SOURCE --against FILE\n";
/// For all requests together, which a comparison holds in memory.
const MAX_PADDING_BYTES: usize = 512 << 20;
const BYTE_ORDER_MARK: char = '\u{feff}';

/// It is read apart from the rest, which may be damaged or have a later format.
static VERSION_LINE: LazyLock<Regex> =
    LazyLock::new(|| compile(r"(?m)^\x{feff}?kctl_behaviour: *([0-9]+)"));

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
    pub fn to_yaml(&self) -> Result<String, serde_norway::Error> {
        Ok(format!("{HEADING}{}", serde_norway::to_string(self)?))
    }

    pub fn parse(text: &str) -> Result<Self, FileError> {
        let line = VERSION_LINE.captures(text).ok_or(FileError::OtherKind)?;
        if let Ok(version) = line[1].parse::<u32>()
            && version > VERSION
        {
            return Err(FileError::NewerVersion(version));
        }
        if count_padding_bytes(text) > MAX_PADDING_BYTES {
            return Err(FileError::Damaged("its requests are too large".into()));
        }
        let behaviour: Self = serde_norway::from_str(text.trim_start_matches(BYTE_ORDER_MARK))
            .map_err(|error| FileError::Damaged(error.to_string()))?;
        match behaviour.find_damage() {
            Some(reason) => Err(FileError::Damaged(reason.to_owned())),
            None => Ok(behaviour),
        }
    }

    pub fn requests(&self) -> impl Iterator<Item = &SavedRequest> {
        self.groups.iter().flat_map(|group| &group.requests)
    }

    fn find_damage(&self) -> Option<&'static str> {
        let mut plugins = self.groups.iter().map(|group| &group.plugin);
        if !self.complete {
            Some("its end is missing")
        } else if self.requests().all(|request| request.results.is_empty()) {
            Some("it has no results")
        } else if self.groups.iter().any(|group| group.requests.is_empty()) {
            Some("a group has no requests")
        } else if plugins.any(|plugin| !self.plugins.contains_key(plugin)) {
            Some("a group has an unknown plugin")
        } else {
            None
        }
    }
}

//! The releases of the cluster whose modules bind the solver.

use std::collections::BTreeSet;

use kctl_package::{OtherRelease, RockContents};
use kctl_shared::attention::group_flag;
use kctl_shared::codes::Code;
use kctl_shared::digest::Digest;
use kctl_shared::fault::Fault;
use kctl_shared::proto::v1::PluginView;

#[derive(Debug)]
pub(super) struct Releases {
    /// Those with the versions that the command asks for.
    earlier: Vec<OtherRelease>,
    /// Those of the plugins that the command leaves alone.
    staying: Vec<OtherRelease>,
    group: String,
    /// The staying plugins that have ruled out a version of a rock.
    in_the_way: BTreeSet<String>,
}

impl Releases {
    pub fn new(earlier: Vec<OtherRelease>, staying: &[PluginView]) -> Self {
        Self {
            earlier,
            staying: staying.iter().map(OtherRelease::from).collect(),
            group: staying
                .first()
                .map(|plugin| plugin.group.clone())
                .unwrap_or_default(),
            in_the_way: BTreeSet::new(),
        }
    }

    /// Why a rock does not fit these releases.
    pub fn clash(&mut self, contents: &RockContents) -> Option<String> {
        let differs = |(path, sha256): &&(String, String)| {
            contents
                .modules
                .iter()
                .any(|(own, bytes)| own == path && Digest::of(bytes).to_string() != *sha256)
        };
        let why = |other: &OtherRelease| {
            let (path, _) = other.modules.iter().find(differs)?;
            Some(format!(
                "{path} differs from that of {} {} in the cluster",
                other.plugin, other.version
            ))
        };
        self.in_the_way.extend(
            self.staying
                .iter()
                .filter(|other| why(other).is_some())
                .map(|other| other.plugin.clone()),
        );
        self.earlier.iter().chain(&self.staying).find_map(why)
    }

    /// Names the plugins that have to change together with the `replaced` ones.
    pub fn advise(&self, fault: Fault, replaced: &[PluginView]) -> Fault {
        if fault.code != Code::DEPENDENCY_CONFLICT || self.in_the_way.is_empty() {
            return fault;
        }
        let all = replaced
            .iter()
            .map(|plugin| &plugin.name)
            .chain(&self.in_the_way);
        let names = all.map(String::as_str).collect::<Vec<_>>().join(" ");
        fault.hint(format!(
            "plugins that share a library change it together: name all their sources in one install, or run kctl plugin upgrade {names}{}",
            group_flag(&self.group)
        ))
    }
}

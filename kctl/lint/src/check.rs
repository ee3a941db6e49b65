//! Lints one package: builds the job for the isolated child process that runs the plugin's Lua, and
//! makes a report of that child's messages.

use kctl_package::native::is_loader;
use kctl_package::{KnownKong, LoadedPackage};
use kctl_protocol::codes::Code;

use super::child::{self, ChildOutput, Death};
use super::go_plugin;
use super::job::{ChildMessage, FileHeader, Job, PluginJob, RawFinding};
use super::report::{LintReport, apply_policies};
use super::rules::RuleOverride;

/// The most module names that are guessed for one file; see [`list_possible_modules`].
const MAX_GUESSED_NAMES: usize = 5;

/// The `file` of a finding that is about the whole plugin.
const NO_FILE: &str = "";

/// The rules for findings that arise while a module loads.
const LOAD_RULES: [Code; 5] = [
    Code::LOAD_CRASHED,
    Code::LOAD_ENDLESS,
    Code::LOAD_ERROR,
    Code::LOAD_NEEDS_NODE,
    Code::LOAD_UNCERTAIN,
];

/// Checks a package in the isolated child. `policies` are the user's changes of severities.
///
/// # Errors
/// Those of starting a process.
pub fn check_package(
    loaded: &LoadedPackage,
    kong: &KnownKong,
    policies: &[RuleOverride],
) -> std::io::Result<LintReport> {
    // A Go plugin is checked as a Lua plugin with the same priority, phases and schema.
    if let Some(lua) = go_plugin::as_lua(loaded) {
        return Ok(LintReport {
            digest: loaded.package.digest().to_string(),
            ..check_package(&lua, kong, policies)?
        });
    }

    let package = &loaded.package;
    let (job, bytes) = build_job(loaded, kong);
    let output = child::run(&Job::Plugin(job.clone()), &bytes)?;

    // Packing has findings of its own, such as those about the rockspec.
    let mut raw_findings: Vec<_> = loaded
        .warnings
        .iter()
        .cloned()
        .map(|(rule, message)| RawFinding::new(rule, NO_FILE, message))
        .collect();
    let mut results = ChildResults::read(output);
    raw_findings.append(&mut results.findings);

    // An error of loading without a file belongs to the module that was being loaded.
    let last_file = user_path_of_module(loaded, results.last_module.as_deref());
    for raw in &mut raw_findings {
        if raw.file.is_empty() && LOAD_RULES.contains(&raw.rule) {
            raw.file.clone_from(&last_file);
        }
    }
    if let Some(death) = &results.death {
        raw_findings.push(describe_death(death, &last_file));
    }

    let findings = apply_policies(raw_findings, &job.files, policies);
    let digest = package.digest().to_string();
    let report = LintReport::new(package.plugin.as_str(), &package.version, job.kong);
    Ok(LintReport {
        digest,
        priority: results.priority,
        needs: results.needs,
        ..report
    }
    .with_findings(findings))
}

/// What the child's messages say about the plugin.
#[derive(Default)]
struct ChildResults {
    findings: Vec<RawFinding>,
    priority: Option<f64>,
    /// The modules that the plugin needs, and that neither it nor Kong has.
    needs: Vec<String>,
    /// The module that the child was loading last.
    last_module: Option<String>,
    /// How the child died, if the plugin is the cause.
    death: Option<Death>,
}

impl ChildResults {
    fn read(output: ChildOutput) -> Self {
        let mut results = Self {
            death: output.death,
            ..Self::default()
        };
        for message in output.messages {
            match message {
                ChildMessage::Found(finding) => results.findings.push(finding),
                ChildMessage::Needs(module) if !results.needs.contains(&module) => {
                    results.needs.push(module);
                }
                ChildMessage::Priority(priority) => results.priority = priority,
                // An empty name means that no module is being loaded.
                ChildMessage::Loading(module) if module.is_empty() => results.last_module = None,
                ChildMessage::Loading(module) => results.last_module = Some(module),
                // The child runs no code of the plugin after this message, so the plugin is not the
                // cause of a later death.
                ChildMessage::Judged => results.death = None,
                _ => {}
            }
        }
        results
    }
}

fn describe_death(death: &Death, file: &str) -> RawFinding {
    let rule = match death {
        Death::OutOfTime => Code::LOAD_ENDLESS,
        _ => Code::LOAD_CRASHED,
    };
    RawFinding::new(rule, file, format!("loading was stopped: {death}"))
}

/// The job for a package, and the contents of its files. These include the packed modules from
/// outside the plugin's directory, under the paths at which Lua would find them.
pub(super) fn build_job<'a>(
    loaded: &'a LoadedPackage,
    kong: &KnownKong,
) -> (PluginJob, Vec<&'a [u8]>) {
    let package = &loaded.package;
    let mut files = Vec::new();
    let mut contents = Vec::new();
    // A loader is the Lua file that kctl writes for a C module. The linter only imitates such
    // modules, so it must not run the loader.
    for (path_in_release, bytes) in package
        .installed_files()
        .filter(|(_, bytes)| !is_loader(bytes))
    {
        files.push(FileHeader {
            users_path: user_path(loaded, &path_in_release),
            path: path_in_release,
            size: bytes.len(),
        });
        contents.push(bytes);
    }

    let job = PluginJob {
        configs: Vec::new(),
        plugin: package.plugin.to_string(),
        kong: kong.into(),
        kong_contents: kong.clone(),
        files,
        // Files of the sources that were not packed, in case the plugin requires one.
        unpacked_modules: package
            .left_out
            .iter()
            .flat_map(|f| list_possible_modules(f))
            .collect(),
        dicts: package
            .nginx_settings()
            .unwrap_or_default()
            .iter()
            .filter_map(|s| s.shared_dict().map(str::to_owned))
            .collect(),
    };
    (job, contents)
}

/// Translates a file's path in the release to its path in the user's sources.
fn user_path(loaded: &LoadedPackage, path: &str) -> String {
    for (path_in_release, path_in_sources) in &loaded.origins {
        if path_in_release == path {
            return path_in_sources.clone();
        }
    }
    path.to_owned()
}

fn user_path_of_module(loaded: &LoadedPackage, module: Option<&str>) -> String {
    let Some(module) = module else {
        return NO_FILE.to_owned();
    };
    let stem = module.replace('.', "/");
    let file = format!("{stem}.lua");
    let init_file = format!("{stem}/init.lua");
    let is_packed = |key: &str| {
        loaded
            .package
            .installed_files()
            .any(|(path, _)| path == key)
    };
    if !is_packed(&file) && is_packed(&init_file) {
        user_path(loaded, &init_file)
    } else {
        user_path(loaded, &file)
    }
}

/// The module names that a file outside the plugin may have, if one of its parent directories is on
/// the Lua path. `lib/resty/x.lua` gives `lib.resty.x`, `resty.x` and `x`, each with the file.
fn list_possible_modules(file: &str) -> Vec<(String, String)> {
    let Some(stem) = file.strip_suffix(".lua") else {
        return Vec::new();
    };
    let stem = stem.trim_suffix("/init");
    let segment_starts = std::iter::once(0).chain(stem.match_indices('/').map(|(at, _)| at + 1));
    segment_starts
        .take(MAX_GUESSED_NAMES)
        .map(|at| (stem[at..].replace('/', "."), file.to_owned()))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_module_in_a_directory_is_its_init_file() {
        let files = Vec::from(
            ["handler.lua", "schema.lua", "util/init.lua"]
                .map(|path| (path.to_owned(), b"return {}".to_vec())),
        );
        let name = kctl_protocol::name::PluginName::parse("x").unwrap();
        let loaded = LoadedPackage::from(kctl_package::Package::new(name, files).unwrap());
        assert_eq!(
            user_path_of_module(&loaded, Some("kong.plugins.x.util")),
            "kong/plugins/x/util/init.lua"
        );
    }
}

//! Checks that a plugin's files exist, are complete and unchanged, have no second copy, and are
//! readable for Kong.
//!
//! A plugin's `handlers` and `schemas` are all copies of these files on the Lua path. Lua uses the
//! first. In a finding, `fix` is advice for the user, and `repair` is what `kctl doctor --fix`
//! does.

use std::path::{Path, PathBuf};

use kctl_protocol::codes::Code;

use crate::facts::PluginFiles;
use crate::{DoctorFacts, DoctorFinding, Repair};

pub fn check(facts: &DoctorFacts) -> Vec<DoctorFinding> {
    let mut findings: Vec<DoctorFinding> = facts
        .plugins
        .iter()
        .flat_map(|(name, files)| check_plugin(facts, name, files))
        .collect();
    for (name, copy) in &facts.shadowed_bundled_plugins {
        findings.push(
            DoctorFinding::warning(
                Code::FILES_SHADOWED,
                format!(
                    "{} comes before Kong's own {name} on the Lua path and replaces it",
                    copy.display()
                ),
            )
            .about(name)
            .fix(format!(
                "if that is not intended, move {} away, then reload",
                parent(copy).display()
            )),
        );
    }
    findings
}

fn check_plugin(facts: &DoctorFacts, name: &str, files: &PluginFiles) -> Vec<DoctorFinding> {
    let mut findings = Vec::new();
    if let Some(link) = files.dangling_links.first() {
        findings.push(
            DoctorFinding::error(
                Code::LINK_DANGLING,
                format!("{} is a dangling symbolic link", link.display()),
            )
            .about(name)
            .detail(format!(
                "Kong cannot load {name} through it after the next reload"
            ))
            .fix(facts.or_drop_plugin("restore the target", Some(name))),
        );
    }

    if !files.unreadable.is_empty() {
        findings.push(report_unreadable(facts, name, files));
    }
    // Only files that kctl has installed have a digest to compare with.
    if let Some(why) = &files.digest_mismatch {
        findings.push(
            DoctorFinding::error(
                Code::FILES_CHANGED,
                format!("the files of {name} differ from its release"),
            )
            .about(name)
            .detail(why)
            .fix(
                "to restore them, stop the agent, then run: kctl-node-agent sync --once \
                 --config FILE",
            ),
        );
    }

    findings.extend(check_copies(name, files));
    if let Some(sign) = &files.old_style_sign {
        findings.push(
            DoctorFinding::error(
                Code::OLD_STYLE_PLUGIN,
                format!("{name} is written for Kong before 3.0: {sign}"),
            )
            .about(name)
            .fix(facts.or_drop_plugin(
                "port it to Kong 3 (kctl plugin lint DIRECTORY lists what to change)",
                Some(name),
            )),
        );
    }
    findings
}

/// Reports files that Kong's workers cannot read. Offers to change their modes where that is safe.
fn report_unreadable(facts: &DoctorFacts, name: &str, files: &PluginFiles) -> DoctorFinding {
    let paths = files
        .unreadable
        .iter()
        .map(|path| path.display().to_string())
        .collect::<Vec<_>>();
    let message = format!(
        "Kong's workers (user {}) cannot read the files of {name}",
        files.worker_uid
    );
    let finding = DoctorFinding::error(Code::FILES_UNREADABLE, message)
        .about(name)
        .detail(format!("not readable for that user: {}", paths.join(", ")))
        .detail(
            "the master reads them as root, so a reload seems to work, but workers fail when \
             they load a file later",
        )
        .fix(format!(
            "chmod a+rX {} && kong reload -p {}",
            paths.join(" "),
            facts.prefix.display()
        ));

    add_repair_if_safe(finding, name, files)
}

/// Adds the repair that makes the unreadable files readable, unless it could expose other files.
fn add_repair_if_safe(finding: DoctorFinding, name: &str, files: &PluginFiles) -> DoctorFinding {
    // Offer no repair unless each handler and schema is really in a `kong/plugins/NAME`. Kong's
    // user controls the Lua path, and could otherwise trick root into exposing any file.
    let mut kong_dirs = Vec::new();
    for file in files.handlers.iter().chain(&files.schemas) {
        if file.iter().any(|part| part == "..") {
            return finding;
        }
        let Some(kong_dir) = find_kong_dir(file, name) else {
            return finding;
        };
        kong_dirs.push(kong_dir);
    }

    // `unreadable` also has the folders on the way to the files. Paths inside the `kong` directory
    // are safe to open up. Those above it may be closed on purpose, and so need consent.
    let is_inside_tree = files
        .unreadable
        .iter()
        .all(|path| kong_dirs.iter().any(|root| path.starts_with(root)));
    let is_in_home = files
        .unreadable
        .iter()
        .any(|path| path.starts_with("/root") || path.starts_with("/home"));
    let repair = Repair::MakeReadable(files.unreadable.clone());
    if is_inside_tree {
        finding.repair(repair)
    } else if is_in_home {
        finding.detail(
            "do not keep plugins in a home directory: move them, and correct lua_package_path",
        )
    } else {
        finding.repair_with_consent(repair)
    }
}

/// The `kong` directory above `kong/plugins/NAME`.
fn find_kong_dir(file: &Path, name: &str) -> Option<PathBuf> {
    let plugin = file
        .ancestors()
        .find(|ancestor| ancestor.ends_with(format!("kong/plugins/{name}")))?;
    plugin.parent()?.parent().map(Path::to_path_buf)
}

/// Finds a plugin that is on the Lua path more than once, or in parts.
fn check_copies(name: &str, files: &PluginFiles) -> Option<DoctorFinding> {
    let folders: Vec<PathBuf> = files.handlers.iter().map(|file| parent(file)).collect();
    let (first, others) = folders.split_first()?;
    if let Some(schema) = files.schemas.first().map(|file| parent(file))
        && *first != schema
    {
        let message = format!(
            "Lua finds the handler and the schema of {name} in different folders: {} and {}",
            first.display(),
            schema.display()
        );
        return Some(
            DoctorFinding::error(Code::FILES_SHADOWED, message)
                .about(name)
                .fix(format!(
                    "keep one complete copy of {name} on lua_package_path, then reload"
                )),
        );
    }

    if others.is_empty() {
        return None;
    }
    let list = others
        .iter()
        .map(|folder| folder.display().to_string())
        .collect::<Vec<_>>()
        .join(", ");
    Some(
        DoctorFinding::warning(
            Code::FILES_SHADOWED,
            format!(
                "there are {} copies of {name}, and Lua uses the one in {}",
                folders.len(),
                first.display()
            ),
        )
        .about(name)
        .detail(format!("shadowed: {list}"))
        .fix("remove the copies that you do not need, then reload"),
    )
}

fn parent(path: &Path) -> PathBuf {
    path.parent().unwrap_or(path).to_path_buf()
}

//! Checks kong.conf itself: lines that Kong reads differently than the user meant.

mod ignored_lines;

use kctl_conf_editor::kong_conf::KongConf;
use kctl_shared::codes::Code;
use strsim::damerau_levenshtein as distance;

use crate::facts::Conf;
use crate::lines::Line;
use crate::{Facts, Finding, Repair};

pub fn check(facts: &Facts) -> Vec<Finding> {
    let path = facts.conf_path.display();
    let conf = match &facts.conf {
        None => return Vec::new(),
        Some(Ok(conf)) => conf,
        Some(Err(failure)) => {
            let fix = match failure.code {
                Code::CONF_MISSING | Code::CONF_NOT_A_FILE | Code::CONF_IS_NGINX => {
                    "pass the file that Kong is started with: --conf FILE".into()
                }
                Code::CONF_EMPTY => {
                    format!(
                        "restore {path}; the agent keeps copies under backup/ in its state directory"
                    )
                }
                Code::CONF_UNREADABLE => "run this as root".into(),
                Code::CONF_UTF16 => format!("save {path} as UTF-8, then run the doctor again"),
                _ => format!("correct {path} as the message says"),
            };
            return vec![Finding::of(failure).fix(fix)];
        }
    };

    let mut found = Vec::new();
    if let Some(failure) = &conf.unmanaged {
        found.push(
            Finding::warning(failure.code.clone(), &failure.message)
                .detail("the doctor did not resolve or check its value")
                .fix("change the value where it is defined"),
        );
    }

    found.extend(section(facts, conf));
    found.extend(ignored_lines::ignored(facts, conf));
    found.extend(unknown(facts, conf));
    found.extend(ignored_lines::repeated(facts, conf));
    found.extend(value(facts, conf));
    found
}

/// Keys below a `[section]`, which Kong does not see.
fn section(facts: &Facts, conf: &Conf) -> Option<Finding> {
    let headers: Vec<&Line> = conf
        .lines
        .iter()
        .filter(|l| l.key.is_empty() && l.section.is_some())
        .collect();
    let first = headers.first()?;
    let lost: Vec<&Line> = conf
        .lines
        .iter()
        .filter(|l| !l.key.is_empty() && l.section.is_some())
        .collect();
    if lost.is_empty() {
        return None;
    }
    let path = facts.conf_path.display();
    let keys = lost
        .iter()
        .map(|l| format!("{} (line {})", l.key, l.number))
        .collect::<Vec<_>>()
        .join(", ");
    let message = format!(
        "line {} of {path} starts a section, [{}], and Kong ignores all keys below it: {keys}",
        first.number,
        first.section.as_deref().unwrap_or_default()
    );
    let mut finding = Finding::warning(Code::CONF_SECTION, message)
        .fix(facts.then_load(&format!("delete line {} of {path}", first.number)))
        .repair_if_allowed(Repair::Lines(
            headers.iter().map(|l| (l.number, None)).collect(),
        ));
    for line in lost.iter().filter(|l| l.key == facts.key()) {
        finding = finding.detail(format!("this includes `{} = {}`", facts.key(), line.value));
    }
    Some(finding)
}

/// Keys that Kong does not know.
fn unknown(facts: &Facts, conf: &Conf) -> Vec<Finding> {
    // These have a finding already.
    let told: Vec<usize> = conf
        .text
        .iter()
        .flat_map(KongConf::ignored)
        .flat_map(|ignored| ignored.lines)
        .collect();
    let lines = conf
        .lines
        .iter()
        .filter(|l| l.section.is_none() && !told.contains(&l.number));

    let Some(known) = facts.rendered().map(|r| &r.known) else {
        // Without a rendered configuration, report only keys that almost equal the key of the plugin list.
        let near = lines.filter(|l| distance(&l.key, facts.key()) == 1);
        return near
            .map(|l| misspelt(facts, conf, l, Some(facts.key().into())))
            .collect();
    };

    lines
        .filter(|l| {
            !l.key.is_empty()
                && !l.value.is_empty()
                && !known.contains(&l.key)
                && !is_family(&l.key)
        })
        .map(|line| {
            let ours = [facts.key().to_owned(), "lua_package_path".into()];
            let candidates = known.iter().chain(&ours);
            let near = candidates
                .map(|k| (distance(&line.key, k), k))
                .filter(|(d, k)| *d <= 2 && *d * 3 <= k.len())
                .min();
            let near = near
                .map(|(_, key)| key.clone())
                .or_else(|| (line.key == "custom_plugins").then(|| facts.key().into()));
            misspelt(facts, conf, line, near)
        })
        .collect()
}

/// Whether Kong accepts any key with this prefix.
fn is_family(key: &str) -> bool {
    ["nginx_", "pluginserver_", "vault_"]
        .iter()
        .any(|family| key.starts_with(family))
}

fn misspelt(facts: &Facts, conf: &Conf, line: &Line, near: Option<String>) -> Finding {
    let path = facts.conf_path.display();
    let message = format!(
        "Kong does not know the key `{}` (line {} of {path}) and ignores it",
        line.key, line.number
    );
    // A value may be a secret, unless it is the list of plugins.
    let shown = if near.as_deref() == Some(facts.key()) {
        &line.value
    } else {
        "…"
    };
    let finding = Finding::warning(Code::CONF_KEY_UNKNOWN, message)
        .about(&line.key)
        .detail(format!("`{} = {shown}` has no effect", line.key));
    let Some(near) = near else {
        return finding.fix(format!("delete line {}, or correct its key", line.number));
    };
    if near == facts.key() {
        return super::listed::with_correction(facts, conf, line, finding);
    }
    let repair = Repair::Lines(vec![(
        line.number,
        Some(format!("{near} = {}", line.value)),
    )]);
    let finding =
        finding.fix(facts.then_load(&format!("write `{near}` in line {} of {path}", line.number)));
    // If the right key is set too, the user has to say which of the two counts.
    if conf.values.contains_key(&near) {
        finding.repair_if_allowed(repair)
    } else {
        finding.repair(repair)
    }
}

/// Checks the effective value of the plugin list.
fn value(facts: &Facts, conf: &Conf) -> Option<Finding> {
    let line = conf
        .line(facts.key())
        .filter(|_| conf.unmanaged.is_none())?;
    if let Some(list) = conf.text.as_ref().and_then(KongConf::misread_list) {
        return Some(ignored_lines::list(facts, conf, &list));
    }

    // An empty list is fine where Kong adds it to its bundled plugins.
    if facts.key() != "plugins" {
        return None;
    }

    let place = format!("line {} of {}", line.number, facts.conf_path.display());
    if line.value.is_empty() {
        let mut names: Vec<String> = vec!["bundled".into()];
        names.extend(
            facts
                .in_use()
                .into_iter()
                .flatten()
                .filter(|name| !facts.dialect.has(name))
                .cloned(),
        );
        let text = format!("plugins = {}", names.join(","));
        let message = format!("`plugins =` in {place} disables all plugins, even the bundled ones");
        return Some(
            Finding::error(Code::PLUGINS_EMPTY, message)
                .fix(facts.then_load(&format!("change it to `{text}`")))
                .repair_if_allowed(Repair::Lines(vec![(line.number, Some(text))])),
        );
    }

    (line.names().first()? == "off").then(|| {
        let message = format!("`plugins` in {place} begins with `off`, so Kong loads no plugins");
        Finding::warning(Code::PLUGINS_OFF, message)
            .fix(facts.then_load("remove `off` to load plugins"))
    })
}

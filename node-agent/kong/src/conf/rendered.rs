//! Compares the nginx configuration that Kong runs with the one that kctl's commands would render.
//! Kong keeps no record of a custom template, and every `prepare` and `reload` overwrites these
//! files.
//!
//! So before a change, the agent renders the files into a temporary prefix. It refuses the change
//! if a reload would lose or add a directive that has nothing to do with plugins.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use kctl_host::guarded;
use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;

use super::nginx_conf::{self, Directive};

/// The file that a template is rendered to.
pub const MAIN: &str = "nginx.conf";
/// Differences that an error names, for each direction.
const MAX_NAMED: usize = 6;
/// An argument of at most this length is a number, a size or a switch, so an error may show it.
const MAX_HARMLESS_BYTES: usize = 6;
/// Directives whose arguments an error shows. Those of others may be secrets.
const DIRECTIVES_WITHOUT_SECRETS: [&str; 8] = [
    "listen",
    "server_name",
    "location",
    "upstream",
    "include",
    "lua_shared_dict",
    "lua_package_cpath",
    "user",
];

/// The nginx files of a scratch prefix, as they would read in the real one.
#[derive(Clone, Debug, Default)]
pub struct NginxFiles {
    files: BTreeMap<String, String>,
    /// Directives that may differ, because kctl's change adds or removes them.
    permitted: Vec<Directive>,
}

impl NginxFiles {
    /// Reads the files in `scratch`. `prefix` is the real prefix, spelled as in Kong's own files.
    pub fn read(scratch: &Path, prefix: &Path) -> Self {
        let entries = fs::read_dir(scratch).into_iter().flatten().flatten();
        let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
        let scratch_prefix = scratch.to_string_lossy();
        let real_prefix = prefix.to_string_lossy();

        let mut files = BTreeMap::new();
        for name in names.filter(|name| is_rendered_by_kong(name)) {
            if let Some(text) = read(&scratch.join(&name)) {
                files.insert(name, text.replace(&*scratch_prefix, &real_prefix));
            }
        }
        Self {
            files,
            permitted: Vec::new(),
        }
    }

    /// Permits a difference in the directives of the setting `nginx_<block>_<directive> = value`.
    pub fn permit(&mut self, key: &str, value: &str) {
        let directive = key.splitn(3, '_').nth(2).unwrap_or_default();
        self.permitted
            .extend(nginx_conf::parse(&format!("{directive} {value};")));
    }

    /// Keeps only the file that comes from the template.
    #[must_use]
    pub fn main_only(mut self) -> Self {
        self.files.retain(|name, _| name == MAIN);
        self
    }

    /// Checks that the files in `prefix` have the same directives. `template` is the one that was
    /// rendered, and `template_advice` says how to name another.
    ///
    /// # Errors
    /// `NGINX_CONF_DIFFERS`.
    pub fn check(
        &self,
        prefix: &Path,
        template: Option<&Path>,
        template_advice: &str,
    ) -> Result<(), Failure> {
        // Only the first difference is reported. Go in reverse to begin with the main file:
        // nginx.conf sorts after the files that it includes, such as nginx-kong.conf.
        for (name, rendered) in self.files.iter().rev() {
            let path = prefix.join(name);
            let Some(running) = read(&path) else {
                continue;
            };
            let Some(difference) = self.describe_difference(&running, rendered) else {
                continue;
            };
            let remedy = advise(name, template, template_advice);
            let message = format!(
                "kctl cannot reproduce {}: a reload would {difference}; {remedy}",
                path.display()
            );
            return Err(Failure::new(Code::NGINX_CONF_DIFFERS, message));
        }
        Ok(())
    }

    /// Describes the directives that a reload would lose and add. Their order does not count,
    /// because some versions of Kong inject directives in random order.
    fn describe_difference(&self, running: &str, rendered: &str) -> Option<String> {
        // Cross off each running directive in the rendered ones. What is left over would be added.
        let mut lost = Vec::new();
        let mut added = self.directives_to_compare(rendered);
        for old in self.directives_to_compare(running) {
            let counterpart = added
                .iter()
                .position(|new| is_same(&old, new) && old.context == new.context);
            if let Some(index) = counterpart {
                added.remove(index);
            } else {
                lost.push(old);
            }
        }

        let lost = lost.iter().map(|old| describe_with_line(old, running));
        let added = added
            .iter()
            .map(|new| format!("`{}`", describe_directive(new)));
        let mut parts = Vec::new();
        parts.extend(format_list("lose", lost.collect()));
        parts.extend(format_list("add", added.collect()));
        (!parts.is_empty()).then(|| parts.join(", and "))
    }

    /// The directives of `text` that a change of plugins must leave alone.
    fn directives_to_compare(&self, text: &str) -> Vec<Directive> {
        let mut directives = nginx_conf::parse(text);
        directives.retain(|directive| !self.may_differ(directive));
        directives
    }

    fn may_differ(&self, directive: &Directive) -> bool {
        depends_on_plugins(directive)
            || self.permitted.iter().any(|other| is_same(other, directive))
    }
}

/// What the user can do about a difference in the file `name`.
fn advise(name: &str, template: Option<&Path>, template_advice: &str) -> String {
    match (name, template) {
        (MAIN, Some(template)) => format!(
            "kctl rendered the template {}: if it was edited, reload Kong with it by \
             hand; if Kong runs another one, {template_advice}",
            template.display()
        ),
        (MAIN, None) => format!(
            "if Kong is started with --nginx-conf, {template_advice}; \
             otherwise move the difference into kong.conf and reload Kong by hand"
        ),
        _ => "move the difference into kong.conf and reload Kong by hand".to_owned(),
    }
}

/// Whether Kong renders this directive from its list of plugins or their path.
fn depends_on_plugins(directive: &Directive) -> bool {
    directive.name == "lua_package_path"
        || (directive.name == "lua_shared_dict"
            && directive.first().ends_with("prometheus_metrics"))
}

/// Whether Kong renders a file of this name into its prefix.
pub fn is_rendered_by_kong(name: &str) -> bool {
    let stem = name.strip_suffix(".conf").unwrap_or_default();
    matches!(stem, "nginx" | "nginx-inject") || stem.starts_with("nginx-kong")
}

/// The text of a file, even if a comment in it is not UTF-8.
pub fn read(path: &Path) -> Option<String> {
    guarded::read(path).ok().map(String::from_utf8_lossy_owned)
}

/// Whether two directives have the same effect, wherever they stand.
fn is_same(a: &Directive, b: &Directive) -> bool {
    if a.name != b.name {
        return false;
    }
    // A script around Kong may repeat entries of this path that its caller has set already.
    a.args == b.args || (a.name == "lua_package_cpath" && path_entries(a) == path_entries(b))
}

fn path_entries(directive: &Directive) -> BTreeSet<&str> {
    directive.first().split(';').collect()
}

/// Formats a directive for an error, without arguments that may be secret.
fn describe_directive(directive: &Directive) -> String {
    let Directive { name, args, .. } = directive;
    let is_short = matches!(&args[..], [only] if only.len() <= MAX_HARMLESS_BYTES);
    if args.is_empty() {
        name.clone()
    } else if is_short || DIRECTIVES_WITHOUT_SECRETS.contains(&name.as_str()) {
        format!("{name} {}", args.join(" "))
    } else {
        format!("{name} …")
    }
}

/// Formats a directive with the number of its line in `text`.
fn describe_with_line(directive: &Directive, text: &str) -> String {
    let line = text[..directive.span.start].matches('\n').count() + 1;
    format!("`{}` (line {line})", describe_directive(directive))
}

fn format_list(verb: &str, mut items: Vec<String>) -> Option<String> {
    let more = items.len().saturating_sub(MAX_NAMED);
    items.truncate(MAX_NAMED);
    if more > 0 {
        items.push(format!("{more} more"));
    }
    (!items.is_empty()).then(|| format!("{verb} {}", items.join(", ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unplanned_directives_differ_and_values_stay_secret() {
        let mut rendered = NginxFiles::default();
        rendered.permit("nginx_http_lua_shared_dict", "a 1m; lua_shared_dict b 1m");
        let new = "http { gzip on; lua_shared_dict b 1m; lua_package_path '/gen/2'; etag off; }";
        assert_eq!(
            rendered.describe_difference("# mine\nhttp {\n etag  'off';\n gzip on;\n}", new),
            None
        );

        let running = "env TOKEN=hunter2;\nhttp { gzip on;\n lua_shared_dict c 1m; }";
        assert_eq!(
            rendered.describe_difference(running, new).unwrap(),
            "lose `env …` (line 1), `lua_shared_dict c 1m` (line 3), and add `etag off`"
        );
    }
}

//! Which of its own modules each version of Kong has.

use std::collections::HashMap;
use std::sync::OnceLock;

use super::target::KongTarget;

/// Lines `NAME FROM-[TO] …`, with the first and the last version. A name also stands for `NAME.init`.
const TABLE: &str = include_str!("kong_modules.txt");

fn table() -> &'static HashMap<&'static str, Vec<(u32, u32)>> {
    static TABLE_READ: OnceLock<HashMap<&'static str, Vec<(u32, u32)>>> = OnceLock::new();
    TABLE_READ.get_or_init(|| {
        let range = |text: &str| {
            let (from, to) = text.split_once('-')?;
            let number = |text| KongTarget::parse(text).ok().map(|t| t.number());
            Some((number(from)?, number(to).unwrap_or(u32::MAX)))
        };
        let row = |line: &'static str| {
            let (name, ranges) = line.split_once(' ')?;
            Some((name, ranges.split(' ').filter_map(range).collect()))
        };
        TABLE.lines().filter_map(row).collect()
    })
}

/// Whether that version has the module `kong` or `kong.…`. Versions older than the table count as its first one.
pub fn provides(name: &str, target: KongTarget) -> bool {
    let number = target.number().max(FIRST);
    let found = table().get(name).or_else(|| table().get(name.strip_suffix(".init")?));
    found.is_some_and(|ranges| ranges.iter().any(|(from, to)| (*from..=*to).contains(&number)))
}

/// Whether `name` came to Kong only after `gone` had left it, so that it may be its replacement.
pub fn succeeds(name: &str, gone: &str) -> bool {
    let first = table().get(name).and_then(|ranges| ranges.first());
    let last = table().get(gone).and_then(|ranges| ranges.last());
    first.zip(last).is_some_and(|((came, _), (_, left))| came > left)
}

/// 0.14, the first version of the table.
const FIRST: u32 = 14;

/// Whether that version includes a plugin of that name.
pub fn bundles(plugin: &str, target: KongTarget) -> bool {
    provides(&format!("kong.plugins.{plugin}.handler"), target)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modules_depend_on_the_version() {
        let has = |name, version| provides(name, KongTarget::parse(version).unwrap());
        for (name, version, there) in [
            ("kong.plugins.base_plugin", "2.8", true),
            ("kong.plugins.base_plugin", "3.0", false),
            ("kong.tools.utils", "2.8", true),
            ("kong.db.schema.typedefs", "3.9", true),
            ("kong.api.crud_helpers", "0.14", true),
            ("kong.api.crud_helpers", "1.0", false),
            ("kong.tools.uuid", "3.9", true),
            ("kong.tools.uuid", "2.8", false),
            ("kong.runloop.events", "99.0", true),
            ("kong.db.schema.init", "3.9", true),
            ("kong.enterprise_edition.redis", "3.9", false),
        ] {
            assert_eq!(has(name, version), there, "{name} {version}");
        }
        assert!(bundles("key-auth", KongTarget::default()) && !bundles("mine", KongTarget::default()));
    }
}

//! Remembers the line of each field of a plugin in a decK file, so that later checks can point at a
//! value.

use super::problem::FileLine;

/// A field with everything below it. Hundreds of thousands can be in memory, so there are no paths
/// in here.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct LineTree {
    /// The key in a map; `None` in a list.
    pub key: Option<String>,
    pub at: FileLine,
    pub children: Vec<LineTree>,
}

impl LineTree {
    /// The line of a path such as `config.paths[0].name` or `config.paths.0.name`, or of the
    /// nearest field around it.
    pub fn find(&self, path: &str) -> FileLine {
        let path = path.trim_prefix('.');
        self.find_child(path)
            .map_or(self.at, |(field, rest)| field.find(rest))
    }

    /// The child that the path begins with, and the rest of the path.
    fn find_child<'a>(&self, path: &'a str) -> Option<(&LineTree, &'a str)> {
        let is_list = self.children.first()?.key.is_none();
        if is_list {
            self.find_element(path)
        } else {
            self.find_field(path)
        }
    }

    fn find_element<'a>(&self, path: &'a str) -> Option<(&LineTree, &'a str)> {
        let path = path.trim_prefix('[');
        let digits = path.bytes().take_while(u8::is_ascii_digit).count();
        let (index, rest) = path.split_at(digits);
        let element = self.children.get(index.parse::<usize>().ok()?)?;
        Some((element, rest.trim_prefix(']')))
    }

    /// A key may contain dots, so the longest matching key wins.
    fn find_field<'a>(&self, path: &'a str) -> Option<(&LineTree, &'a str)> {
        let matching = self.children.iter().filter_map(|field| {
            let rest = path.strip_prefix(field.key.as_deref()?)?;
            (rest.is_empty() || rest.starts_with(['.', '['])).then_some((field, rest))
        });
        matching.min_by_key(|(_, rest)| rest.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn field(key: Option<&str>, line: u32, children: Vec<LineTree>) -> LineTree {
        LineTree {
            key: key.map(str::to_owned),
            at: FileLine { file: 0, line },
            children,
        }
    }

    #[test]
    fn paths_lead_to_the_nearest_field() {
        let elements = vec![
            field(None, 4, vec![]),
            field(None, 5, vec![field(Some("x"), 6, vec![])]),
        ];
        let keys = vec![
            field(Some("list"), 3, elements),
            field(Some("a"), 7, vec![]),
            field(Some("a.b"), 8, vec![]),
        ];
        let root = field(None, 1, vec![field(Some("config"), 2, keys)]);
        for (path, line) in [
            ("", 1),
            ("other", 1),
            ("config", 2),
            ("config.li", 2),
            ("config.list", 3),
            ("config.list[0]", 4),
            ("config.list[1].x", 6),
            ("config.list.1.x.y", 6),
            ("config.list[9]", 3),
            ("config.list[x]", 3),
            ("config.a.c", 7),
            ("config.a.b", 8),
        ] {
            assert_eq!(root.find(path).line, line, "{path}");
        }
    }
}

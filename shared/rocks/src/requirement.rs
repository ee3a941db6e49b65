//! A dependency as a rockspec writes it: a name, and constraints that must all hold.

use std::fmt;

use crate::RockVersion;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Requirement {
    /// In lower case, without a `user/` before it.
    pub name: String,
    /// The user of `user/name`, in lower case. Without one, any user's rock of the name satisfies
    /// the requirement.
    pub namespace: Option<String>,
    constraints: Vec<Constraint>,
}

/// Such as `>= 0.11`.
type Constraint = (Operator, RockVersion);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Operator {
    Equal,
    NotEqual,
    Greater,
    Less,
    AtLeast,
    AtMost,
    /// `~> 1.2` admits `1.2` and `1.2.5`.
    StartsWith,
}

/// The first sign of each operator is the one that is printed.
const OPERATORS: [(&str, Operator); 10] = [
    ("==", Operator::Equal),
    ("=", Operator::Equal),
    ("", Operator::Equal),
    ("~=", Operator::NotEqual),
    ("!=", Operator::NotEqual),
    (">", Operator::Greater),
    ("<", Operator::Less),
    (">=", Operator::AtLeast),
    ("<=", Operator::AtMost),
    ("~>", Operator::StartsWith),
];

const MAX_NAME_LEN: usize = 128;

/// Whether a rock can have this name. Such a name is safe in a path and in a URL.
pub fn is_name(text: &str) -> bool {
    text.len() <= MAX_NAME_LEN
        && text.starts_with(|c: char| c.is_ascii_alphanumeric())
        && text.chars().all(is_name_char)
}

/// Whether the text is `NAME` or `USER/NAME`.
pub fn is_full_name(text: &str) -> bool {
    // `split_name` checks the user. It leaves an invalid one in the name, where its `/` fails.
    let (_user, name) = split_name(text);
    is_name(name)
}

/// Splits `USER/NAME` into namespace and name.
pub fn split_name(text: &str) -> (Option<&str>, &str) {
    match text.split_once('/') {
        Some((user, name)) if is_name(user) => (Some(user), name),
        _ => (None, text),
    }
}

/// `USER/NAME`, or `NAME` without a namespace.
pub fn full_name(namespace: Option<&str>, name: &str) -> String {
    namespace.map_or_else(|| name.to_owned(), |user| format!("{user}/{name}"))
}

fn is_name_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_')
}

/// Splits the text after its leading characters of one class.
fn split_while(text: &str, class: impl Fn(char) -> bool) -> (&str, &str) {
    text.split_at(text.find(|c| !class(c)).unwrap_or(text.len()))
}

/// Parses the constraint at the start of `text`, and returns it with the text after it.
fn split_constraint(text: &str) -> Option<(Constraint, &str)> {
    // A leading `@` forbids the upgrade of an installed rock. kctl upgrades none, so it ignores
    // that.
    let text = text.trim_prefix('@');
    let (sign, after_sign) = split_while(text, |c| "<>=~!".contains(c));
    let (version, remainder) = split_while(after_sign.trim_start(), is_name_char);
    let (_, operator) = OPERATORS.iter().find(|(spelling, _)| *spelling == sign)?;
    Some(((*operator, RockVersion::parse(version)?), remainder))
}

impl Requirement {
    /// Every version of the rock `NAME` or `USER/NAME`.
    pub fn any(name: &str) -> Self {
        let (user, name) = split_name(name);
        Self {
            name: name.to_lowercase(),
            namespace: user.map(str::to_lowercase),
            constraints: Vec::new(),
        }
    }

    /// One version of a rock; without a revision, every revision of it.
    pub fn exactly(name: &str, version: RockVersion) -> Self {
        Self {
            constraints: vec![(Operator::Equal, version)],
            ..Self::any(name)
        }
    }

    /// Parses `lua-resty-http >= 0.11, < 1`. `None` if LuaRocks rejects the text.
    pub fn parse(text: &str) -> Option<Self> {
        let (name, rest) = split_while(text.trim(), |c| is_name_char(c) || c == '/');
        if !is_full_name(name) {
            return None;
        }
        let mut requirement = Self::any(name);

        let mut rest = rest.trim_start();
        while !rest.is_empty() {
            let (constraint, remainder) = split_constraint(rest)?;
            requirement.constraints.push(constraint);
            rest = remainder.trim_start_matches(|c: char| c == ',' || c.is_whitespace());
        }
        Some(requirement)
    }

    pub fn full_name(&self) -> String {
        full_name(self.namespace.as_deref(), &self.name)
    }

    /// Whether a version of the rock `NAME` or `USER/NAME` can satisfy the requirement.
    pub fn matches_name(&self, rock: &str) -> bool {
        let (user, name) = split_name(rock);
        name == self.name && (self.namespace.is_none() || self.namespace.as_deref() == user)
    }

    /// The version, if it asks for one only.
    pub fn version(&self) -> Option<&RockVersion> {
        match self.constraints.as_slice() {
            [(Operator::Equal, version)] => Some(version),
            _ => None,
        }
    }

    pub fn is_any(&self) -> bool {
        self.constraints.is_empty()
    }

    /// Whether the constraints hold, by the rules of LuaRocks.
    pub fn matches(&self, version: &RockVersion) -> bool {
        self.constraints
            .iter()
            .all(|(operator, bound)| match operator {
                Operator::Equal => version.equals(bound),
                Operator::NotEqual => !version.equals(bound),
                Operator::Greater => version.compare(bound).is_gt(),
                Operator::Less => version.compare(bound).is_lt(),
                Operator::AtLeast => version.compare(bound).is_ge(),
                Operator::AtMost => version.compare(bound).is_le(),
                Operator::StartsWith => version.starts_with(bound),
            })
    }

    /// Whether kctl may choose this version: it matches, and is no development version unless the
    /// constraints name one.
    pub fn can_select(&self, version: &RockVersion) -> bool {
        let asks_for_development = self
            .constraints
            .iter()
            .any(|(_, bound)| bound.is_development());
        self.matches(version) && (!version.is_development() || asks_for_development)
    }
}

impl fmt::Display for Requirement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.full_name())?;
        for (n, (operator, version)) in self.constraints.iter().enumerate() {
            let sign = OPERATORS
                .iter()
                .find(|(_, known)| known == operator)
                .map_or("", |(sign, _)| sign);
            write!(f, "{} {sign} {version}", if n > 0 { "," } else { "" })?;
        }
        Ok(())
    }
}

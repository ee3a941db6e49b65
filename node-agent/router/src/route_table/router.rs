//! The differences between Kongs that decide which route gets a request.

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Router {
    /// The traditional router before Kong 3.0, where a regular expression has no `~` in front.
    Legacy,
    #[default]
    Traditional,
    /// The flavor `traditional_compatible`.
    Compatible(Calculation),
    /// It also matches by a route's protocols.
    Expressions(Calculation),
}

/// How Kong calculates the priority of a route without an expression.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Calculation {
    /// Before Kong 3.3, all paths of a route have the priority of its best path.
    ByRoute,
    ByPath,
    /// Kong Enterprise with `route_match_calculation = strict`.
    Strict,
}

impl Router {
    /// `version` is Kong's major and minor number, and `setting` looks up a key of kong.conf.
    pub fn of<'a>(version: (u16, u16), setting: impl Fn(&str) -> Option<&'a str>) -> Self {
        if version < (3, 0) {
            return Self::Legacy;
        }
        let calculation = if setting("route_match_calculation") == Some("strict") {
            Calculation::Strict
        } else if version < (3, 3) {
            Calculation::ByRoute
        } else {
            Calculation::ByPath
        };
        match setting("router_flavor") {
            Some("traditional") => Self::Traditional,
            Some("expressions") => Self::Expressions(calculation),
            _ => Self::Compatible(calculation),
        }
    }

    pub(super) fn is_traditional(self) -> bool {
        self.calculation().is_none()
    }

    /// `None` for the traditional router, which has no priorities.
    pub(super) fn calculation(self) -> Option<Calculation> {
        match self {
            Self::Legacy | Self::Traditional => None,
            Self::Compatible(calculation) | Self::Expressions(calculation) => Some(calculation),
        }
    }
}

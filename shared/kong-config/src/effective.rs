//! Which configuration of a plugin Kong uses for a request. It uses exactly one: the most specific.
//!
//! Facts from Kong 3.9's plugin iterator and the Enterprise documentation:
//!
//! - Consumer and consumer groups are known only after a plugin has authenticated the request.
//!   Plugins that run before that see neither.
//! - Disabled configurations do not count.
//! - Of several consumer groups of a consumer, the first one by name wins.

use crate::scope::{Scope, ScopeKind};

/// Ids of what a request belongs to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RequestScope {
    pub service: Option<String>,
    pub route: Option<String>,
    pub consumer: Option<String>,
    /// Sorted by the names of the groups.
    pub consumer_groups: Vec<String>,
}

/// The configurations that match a request, as indexes into the scopes given to [`effective`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Effective {
    pub winner: usize,
    /// Configurations that also match the request, the most specific first.
    pub losers: Vec<usize>,
}

/// Kong's precedence, the strongest first.
const PRECEDENCE: [&[ScopeKind]; 12] = {
    use ScopeKind::{Consumer, ConsumerGroup, Route, Service};
    [
        &[Service, Route, Consumer],
        &[Service, Route, ConsumerGroup],
        &[Route, Consumer],
        &[Service, Consumer],
        &[Route, ConsumerGroup],
        &[Service, ConsumerGroup],
        &[Service, Route],
        &[Consumer],
        &[ConsumerGroup],
        &[Route],
        &[Service],
        &[],
    ]
};

/// The configuration that Kong uses for `request`, of the enabled configurations of one plugin with
/// these scopes (ids). `None`: the plugin does not run.
pub fn effective(scopes: &[Scope], request: &RequestScope) -> Option<Effective> {
    let ranks = scopes
        .iter()
        .enumerate()
        .filter_map(|(index, scope)| Some((rank(scope, request)?, index)));
    let mut ranks: Vec<_> = ranks.collect();
    ranks.sort();
    let mut order = ranks.into_iter().map(|(_, index)| index);
    Some(Effective {
        winner: order.next()?,
        losers: order.collect(),
    })
}

/// How specific a scope is. The lower rank wins.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    /// The index in [`PRECEDENCE`].
    precedence: usize,
    /// The index of the scope's consumer group among those of the request, if the scope has one.
    group_position: Option<usize>,
}

/// `None` if the scope does not match the request, or has a combination that Kong does not use.
fn rank(scope: &Scope, request: &RequestScope) -> Option<Rank> {
    if !applies_to(scope, request) {
        return None;
    }
    let parts: Vec<ScopeKind> = scope.parts().map(|(part, _)| part).collect();
    let precedence = PRECEDENCE
        .iter()
        .position(|combination| *combination == parts.as_slice())?;
    let group_position = request
        .consumer_groups
        .iter()
        .position(|group| Some(group) == scope.consumer_group.as_ref());
    Some(Rank {
        precedence,
        group_position,
    })
}

/// Whether the request belongs to everything that the scope names.
fn applies_to(scope: &Scope, request: &RequestScope) -> bool {
    scope.parts().all(|(part, id)| match part {
        ScopeKind::Service => request.service.as_deref() == Some(id),
        ScopeKind::Route => request.route.as_deref() == Some(id),
        ScopeKind::Consumer => request.consumer.as_deref() == Some(id),
        ScopeKind::ConsumerGroup => request.consumer_groups.iter().any(|group| group == id),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each letter limits the scope: `s`ervice, `r`oute, `c`onsumer, consumer `g`roup.
    fn scope(parts: &str) -> Scope {
        let id = |part: char| parts.contains(part).then(|| part.to_string());
        Scope {
            service: id('s'),
            route: id('r'),
            consumer: id('c'),
            consumer_group: id('g'),
        }
    }

    fn request(parts: &str) -> RequestScope {
        let scope = scope(parts);
        let groups = ["g", "h"].map(str::to_owned).into();
        RequestScope {
            service: scope.service,
            route: scope.route,
            consumer: scope.consumer,
            consumer_groups: groups,
        }
    }

    #[test]
    fn the_most_specific_configuration_wins() {
        let order = [
            "src", "srg", "rc", "sc", "rg", "sg", "sr", "c", "g", "r", "s", "",
        ];
        let scopes = order.map(scope);
        let expected = Effective {
            winner: 0,
            losers: (1..order.len()).collect(),
        };
        assert_eq!(effective(&scopes, &request("src")), Some(expected));
        let reversed: Vec<Scope> = scopes.into_iter().rev().collect();
        assert_eq!(effective(&reversed, &request("src")).unwrap().winner, 11);
    }

    #[test]
    fn configurations_for_other_requests_do_not_count() {
        let scopes = ["c", "r", ""].map(scope);
        assert_eq!(
            effective(&scopes, &request("r")),
            Some(Effective {
                winner: 1,
                losers: vec![2]
            })
        );
        assert_eq!(effective(&scopes[..1], &request("r")), None);
    }

    #[test]
    fn the_first_consumer_group_wins() {
        let group = |id: &str| Scope {
            consumer_group: Some(id.to_owned()),
            ..Scope::default()
        };
        assert_eq!(
            effective(&[group("h"), group("g")], &request(""))
                .unwrap()
                .winner,
            1
        );
    }
}

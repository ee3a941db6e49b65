//! The order of the flavors `traditional_compatible` and `expressions`: the highest priority wins.
//! The source is `get_priority` in Kong's `router/transform.lua`.
//!
//! For a route without an expression, Kong packs these into the bits of one number: how many kinds
//! of matchers it has, whether its hosts lack wildcards, its number of headers, and its path.

use super::{Matchers, PathRank, Rank};
use crate::route_table::router::Calculation;

/// Added to the priority of a route with an expression, so that it outranks all other routes.
const EXPRESSION_BITS: u64 = 0xff << 56;
const PLAIN_HOSTS_BIT: u64 = 1 << 60;
const REGEX_BIT: u64 = 1 << 51;
// The bit at which Kong means each number to start; see `shift_like_kong` for where it lands.
const KINDS_OFFSET: u32 = 61;
const HEADERS_OFFSET: u32 = 52;
const REGEX_PRIORITY_OFFSET: u32 = 19;
/// The lowest bits, which hold the length of a path that is no regular expression.
const LENGTH_MASK: u64 = (1 << REGEX_PRIORITY_OFFSET) - 1;
const MAX_HEADERS: u16 = 255;

/// Whether Kong is certain to prefer the route of `rank` if both routes match a request.
pub fn surely_exceeds(rank: &Rank, rival: &Rank, calculation: Calculation) -> bool {
    let has_higher_priority = calculate(rank)
        .zip(calculate(rival))
        .is_some_and(|(priority, other)| priority > other);
    match calculation {
        // Kong ranks a whole route (before 3.3) or each of its paths; both compare the same way.
        Calculation::ByRoute | Calculation::ByPath => has_higher_priority,
        // Kong Enterprise's source for `route_match_calculation = strict` is not public. So a route
        // must win both by the calculated priority and in the documented order.
        Calculation::Strict => has_higher_priority && exceeds_as_documented(rank, rival),
    }
}

/// `None` if the priority is unpredictable.
fn calculate(rank: &Rank) -> Option<u64> {
    let matchers = match rank {
        Rank::Expression { priority } => return Some(EXPRESSION_BITS | priority),
        Rank::Matchers(matchers) => matchers,
    };
    let kinds = shift_like_kong(matchers.count_kinds().into(), KINDS_OFFSET)?;
    let headers = shift_like_kong(
        matchers.header_count.min(MAX_HEADERS).into(),
        HEADERS_OFFSET,
    )?;
    let hosts = if matchers.counts_as_plain_host() {
        PLAIN_HOSTS_BIT
    } else {
        0
    };
    let path = match matchers.path {
        PathRank::Prefix { length } => length as u64 & LENGTH_MASK,
        PathRank::Regex { priority } => {
            REGEX_BIT | shift_like_kong(priority, REGEX_PRIORITY_OFFSET)?
        }
    };
    Some(kinds | headers | hosts | path)
}

/// Reproduces a bug in Kong: it means to shift in 64 bits, but LuaJIT does it in 32. The offset
/// wraps, so the number of kinds lands at bit 29 instead of 61. The constants `PLAIN_HOSTS_BIT` and
/// `REGEX_BIT` keep their places, and so outweigh it.
///
/// `None` for a negative result, as with four kinds or a negative `regex_priority`. Its conversion
/// to an unsigned number is undefined in LuaJIT.
fn shift_like_kong(value: i64, offset: u32) -> Option<u64> {
    u64::try_from((value as i32).wrapping_shl(offset)).ok()
}

fn exceeds_as_documented(rank: &Rank, rival: &Rank) -> bool {
    let weigh = |route: &Matchers| {
        (
            route.count_kinds(),
            route.counts_as_plain_host(),
            route.header_count,
            route.path,
        )
    };
    match (rank, rival) {
        (Rank::Expression { priority }, Rank::Expression { priority: other }) => priority > other,
        (Rank::Expression { .. }, Rank::Matchers(_)) => true,
        (Rank::Matchers(_), Rank::Expression { .. }) => false,
        (Rank::Matchers(matchers), Rank::Matchers(other)) => weigh(matchers) > weigh(other),
    }
}

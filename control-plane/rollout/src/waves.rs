//! Resolves counts and percents: how many nodes a wave reaches, and how many nodes act at once.

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;

/// Default waves: one canary, a quarter, all.
pub const DEFAULT_WAVES: [&str; 3] = ["1", "25%", "100%"];
pub const DEFAULT_MAX_PARALLEL: &str = "25%";

fn invalid_amount(what: &str) -> Fault {
    Fault::new(
        Code::INVALID_ROLLOUT,
        format!("{what:?} is neither a count nor a percent"),
    )
    .hint("give counts and percents, e.g. --waves 1,25%,100% --max-parallel 2")
}

/// A number of nodes as the user gave it: `3` or `25%`.
#[derive(Clone, Copy)]
enum Amount {
    Count(usize),
    Percent(usize),
}

impl Amount {
    fn parse(text: &str) -> Result<Self, Fault> {
        let parse_number = |digits: &str| {
            digits
                .trim()
                .parse::<usize>()
                .map_err(|_| invalid_amount(text))
        };
        match text.strip_suffix('%') {
            Some(digits) => match parse_number(digits)? {
                percent if percent <= 100 => Ok(Self::Percent(percent)),
                _ => Err(invalid_amount(text)),
            },
            None => parse_number(text).map(Self::Count),
        }
    }

    fn resolve_rounding_up(self, total: usize) -> usize {
        match self {
            Self::Count(count) => count,
            Self::Percent(percent) => percent.saturating_mul(total).div_ceil(100),
        }
    }
}

/// Rejects waves that are surely a mistake: without any node, or smaller than the one before.
/// Counts and percents are not compared with each other, so the same waves fit groups of any size.
///
/// # Errors
/// `INVALID_ROLLOUT`.
pub fn check(waves: &[String]) -> Result<(), Fault> {
    let mut last_count = 0;
    let mut last_percent = 0;
    for wave in waves {
        let (number, previous) = match Amount::parse(wave)? {
            Amount::Count(count) => (count, &mut last_count),
            Amount::Percent(percent) => (percent, &mut last_percent),
        };
        if number == 0 {
            let message = format!("a wave of {wave} has no node");
            return Err(Fault::new(Code::INVALID_ROLLOUT, message)
                .hint("begin with 1, e.g. --waves 1,25%,100%"));
        }
        if number < *previous {
            let message = format!(
                "wave {wave} is lower than the one before; waves are cumulative, \
                 so each must reach more nodes"
            );
            return Err(Fault::new(Code::INVALID_ROLLOUT, message)
                .hint("give rising numbers, e.g. --waves 20%,50%,100%"));
        }
        *previous = number;
    }
    Ok(())
}

/// Splits `nodes` into waves; each entry of `waves` is the cumulative share reached after it. The
/// last wave always reaches all nodes; waves that would add no node are left out.
///
/// # Errors
/// `INVALID_ROLLOUT`.
pub fn split<T: Clone>(nodes: &[T], waves: &[String]) -> Result<Vec<Vec<T>>, Fault> {
    let mut reached = 0;
    let mut node_waves = Vec::new();
    let cumulative_amounts = [waves, &["100%".to_owned()]].concat();
    for wave in &cumulative_amounts {
        let end = Amount::parse(wave)?
            .resolve_rounding_up(nodes.len())
            .min(nodes.len());
        if end > reached {
            node_waves.push(nodes[reached..end].to_vec());
            reached = end;
        }
    }
    Ok(node_waves)
}

/// Puts a wave of the size of `canary` before `waves`. It must reach at least one node.
///
/// # Errors
/// `INVALID_ROLLOUT`.
pub fn prepend_canary(
    canary: String,
    mut waves: Vec<String>,
    total: usize,
) -> Result<Vec<String>, Fault> {
    if Amount::parse(&canary)?.resolve_rounding_up(total) == 0 {
        return Err(invalid_amount(&canary));
    }
    waves.insert(0, canary);
    Ok(waves)
}

/// How many of `total` nodes may act at once; at least one.
///
/// # Errors
/// `INVALID_ROLLOUT`.
pub fn max_parallel(text: &str, total: usize) -> Result<usize, Fault> {
    match Amount::parse(text)? {
        Amount::Count(0) | Amount::Percent(0) => Err(invalid_amount(text)),
        Amount::Count(count) => Ok(count),
        // This is an upper limit, so it rounds down.
        Amount::Percent(percent) => Ok((percent.saturating_mul(total) / 100).max(1)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sizes(total: usize, waves: &[&str]) -> Vec<usize> {
        let nodes: Vec<_> = (0..total).collect();
        let waves: Vec<_> = waves.iter().map(ToString::to_string).collect();
        split(&nodes, &waves)
            .unwrap()
            .iter()
            .map(Vec::len)
            .collect()
    }

    #[test]
    fn waves_are_cumulative_and_reach_all_nodes() {
        assert_eq!(sizes(12, &DEFAULT_WAVES), [1, 2, 9]);
        assert_eq!(sizes(5, &DEFAULT_WAVES), [1, 1, 3]);
        assert_eq!(sizes(1, &DEFAULT_WAVES), [1]);
        assert_eq!(sizes(10, &["5", "2", "50%"]), [5, 5]);
        assert_eq!(sizes(0, &["1"]), Vec::<usize>::new());
        assert_eq!(sizes(3, &["9"]), [3]);
    }

    #[test]
    fn invalid_waves_are_rejected() {
        for bad in ["", "x", "-1", "101%", "1.5", "%"] {
            assert_eq!(
                split(&[1], &[bad.to_owned()]).unwrap_err().code,
                Code::INVALID_ROLLOUT,
                "{bad}"
            );
        }
        for bad in [
            &["0"][..],
            &["0%"],
            &["50%", "20%"],
            &["5", "50%", "2"],
            &["x"],
        ] {
            let waves: Vec<_> = bad.iter().map(ToString::to_string).collect();
            assert_eq!(
                check(&waves).unwrap_err().code,
                Code::INVALID_ROLLOUT,
                "{bad:?}"
            );
        }
        for good in [&DEFAULT_WAVES[..], &["5", "10%", "6", "10%"]] {
            let waves: Vec<_> = good.iter().map(ToString::to_string).collect();
            assert_eq!(check(&waves), Ok(()), "{good:?}");
        }
    }

    #[test]
    fn max_parallel_rejects_zero_and_is_at_least_one_node() {
        assert_eq!(
            max_parallel("0", 3).unwrap_err().code,
            Code::INVALID_ROLLOUT
        );
        assert_eq!(max_parallel("25%", 3).unwrap(), 1);
        assert_eq!(max_parallel("25%", 8).unwrap(), 2);
    }
}

//! Resolves counts and percents: how many nodes a wave reaches, and how many nodes act at once.

use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;

/// Default waves: one canary, a quarter, all.
pub const DEFAULT_WAVES: [&str; 3] = ["1", "25%", "100%"];
pub const DEFAULT_MAX_PARALLEL: &str = "25%";

fn invalid(what: &str) -> Fault {
    Fault::new(
        Code::INVALID_ROLLOUT,
        format!("{what:?} is neither a count nor a percent"),
    )
    .hint("give counts and percents, e.g. --waves 1,25%,100% --max-parallel 2")
}

/// The number of nodes that `text` means: a count is taken literally, a percent of `total` is rounded by `round`.
fn share(text: &str, total: usize, round: fn(usize) -> usize) -> Result<usize, Fault> {
    let number = |digits: &str| digits.trim().parse::<usize>().map_err(|_| invalid(text));
    match text.strip_suffix('%') {
        Some(digits) => match number(digits)? {
            percent if percent <= 100 => Ok(round(percent.saturating_mul(total))),
            _ => Err(invalid(text)),
        },
        None => number(text),
    }
}

/// Rejects waves that are surely a mistake: without any node, or smaller than the one before. Counts and percents are
/// not compared with each other, so the same waves fit groups of any size.
///
/// # Errors
/// `INVALID_ROLLOUT`.
pub fn check(waves: &[String]) -> Result<(), Fault> {
    let mut reached = [0, 0];
    for wave in waves {
        let percent = usize::from(wave.ends_with('%'));
        let number = share(wave, 100, |hundredths| hundredths / 100)?;
        if number == 0 {
            let message = format!("a wave of {wave} has no node");
            return Err(Fault::new(Code::INVALID_ROLLOUT, message)
                .hint("begin with 1, e.g. --waves 1,25%,100%"));
        }
        if number < reached[percent] {
            let message = format!(
                "wave {wave} is lower than the one before; waves are cumulative, so each must reach more nodes"
            );
            return Err(Fault::new(Code::INVALID_ROLLOUT, message)
                .hint("give rising numbers, e.g. --waves 20%,50%,100%"));
        }
        reached[percent] = number;
    }
    Ok(())
}

/// Splits `nodes` into waves; each entry of `waves` is the cumulative share reached after it. The last wave always
/// reaches all nodes; waves that would add no node are left out.
///
/// # Errors
/// `INVALID_ROLLOUT`.
pub fn split<T: Clone>(nodes: &[T], waves: &[String]) -> Result<Vec<Vec<T>>, Fault> {
    let mut reached = 0;
    let mut out = Vec::new();
    let all = [waves, &["100%".to_owned()]].concat();
    for wave in &all {
        let upto =
            share(wave, nodes.len(), |hundredths| hundredths.div_ceil(100))?.min(nodes.len());
        if upto > reached {
            out.push(nodes[reached..upto].to_vec());
            reached = upto;
        }
    }
    Ok(out)
}

/// Puts a wave of the size of `canary` before `waves`. It must reach at least one node.
///
/// # Errors
/// `INVALID_ROLLOUT`.
pub fn after_canary(
    canary: String,
    mut waves: Vec<String>,
    total: usize,
) -> Result<Vec<String>, Fault> {
    if share(&canary, total, |hundredths| hundredths.div_ceil(100))? == 0 {
        return Err(invalid(&canary));
    }
    waves.insert(0, canary);
    Ok(waves)
}

/// How many of `total` nodes may act at once; at least one.
///
/// # Errors
/// `INVALID_ROLLOUT`.
pub fn max_parallel(text: &str, total: usize) -> Result<usize, Fault> {
    if share(text, 100, |hundredths| hundredths)? == 0 {
        return Err(invalid(text));
    }
    Ok(share(text, total, |hundredths| hundredths / 100)?.max(1))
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
        assert_eq!(
            max_parallel("0", 3).unwrap_err().code,
            Code::INVALID_ROLLOUT
        );
        assert_eq!(max_parallel("25%", 3).unwrap(), 1);
        assert_eq!(max_parallel("25%", 8).unwrap(), 2);
    }
}

//! Shows which lines of a file `kctl conf` changes.

/// How many lines `diff` looks ahead for the next line that both texts have.
const DIFF_LOOKAHEAD: usize = 200;

/// Lists the lines that differ, with their numbers: `12 - old`, `12 + new`.
pub(super) fn diff(old: &str, new: &str) -> Vec<String> {
    let old: Vec<&str> = old.lines().collect();
    let new: Vec<&str> = new.lines().collect();
    let mut old_index = 0;
    let mut new_index = 0;
    let mut lines = Vec::new();
    while old_index < old.len() || new_index < new.len() {
        if old.get(old_index) == new.get(new_index) {
            old_index += 1;
            new_index += 1;
            continue;
        }

        let (removed, added) = find_next_common_line(&old[old_index..], &new[new_index..]);
        for _ in 0..removed {
            lines.push(format!("{:>5} - {}", old_index + 1, old[old_index]));
            old_index += 1;
        }
        for _ in 0..added {
            lines.push(format!("{:>5} + {}", new_index + 1, new[new_index]));
            new_index += 1;
        }
    }
    lines
}

/// Returns the indexes in `old` and `new` of the nearest line that both have, else their ends.
fn find_next_common_line(old: &[&str], new: &[&str]) -> (usize, usize) {
    // Try the smallest edits first. `distance` is the number of removed plus added lines.
    for distance in 1..DIFF_LOOKAHEAD {
        for removed in 0..=distance {
            let added = distance - removed;
            if removed < old.len() && old.get(removed) == new.get(added) {
                return (removed, added);
            }
        }
    }
    (old.len(), new.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lines_that_differ_are_shown() {
        let trimmed_diff = |old, new| {
            diff(old, new)
                .iter()
                .map(|l| l.trim().to_owned())
                .collect::<Vec<_>>()
        };
        assert_eq!(trimmed_diff("a\nb\nc\n", "a\nx\nc\n"), ["2 - b", "2 + x"]);
        assert_eq!(trimmed_diff("a\nc\n", "a\nb\nc\n"), ["2 + b"]);
        assert_eq!(trimmed_diff("a\nb\n", "a\n"), ["2 - b"]);
        assert_eq!(
            trimmed_diff("a\n\nb\n\n", "a\n\nb,x\n\n"),
            ["3 - b", "3 + b,x"]
        );
        assert!(trimmed_diff("a\n", "a\n").is_empty());
    }
}

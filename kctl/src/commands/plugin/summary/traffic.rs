//! Words what the operations of one command have checked on traffic.

use kctl_shared::proto::v1::OperationView;

use crate::output::merge_facts;

/// The first line has the clauses that hold for all plugins. Each plugin's other clauses follow on
/// one indented line.
pub fn list_traffic_lines<'a>(views: impl IntoIterator<Item = &'a OperationView>) -> Vec<String> {
    let views = Vec::from_iter(views);
    let Some(first) = views.iter().find(|view| !view.checked.is_empty()) else {
        return Vec::new();
    };
    let mut shared: Vec<&str> = split_clauses(&first.checked).collect();
    for view in &views {
        shared.retain(|clause| split_clauses(&view.checked).any(|own| own == *clause));
    }

    let mut facts = Vec::new();
    for view in &views {
        let mut own: Vec<&str> = split_clauses(&view.checked).collect();
        own.retain(|clause| !shared.contains(clause));
        if !own.is_empty() {
            facts.push((own.join("; "), view.plugins.join(" ")));
        }
    }

    let heading = if shared.is_empty() {
        "Traffic:".to_owned()
    } else {
        format!("Traffic: {}.", shared.join("; "))
    };
    let mut lines = vec![heading];
    for fact in merge_facts(facts, views.len()) {
        lines.push(format!("  {fact}."));
    }
    lines
}

/// Splits a sentence at the semicolons outside of parentheses.
fn split_clauses(sentence: &str) -> impl Iterator<Item = &str> {
    let mut depth = 0;
    let ends_clause = move |character: char| {
        match character {
            '(' => depth += 1,
            ')' => depth -= 1,
            _ => {}
        }
        character == ';' && depth == 0
    };
    sentence.split_terminator(ends_clause).map(str::trim_start)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn describe(checks: [(&str, &str); 3]) -> Vec<String> {
        let views = checks.map(|(plugin, checked)| OperationView {
            plugins: vec![plugin.to_owned()],
            checked: checked.to_owned(),
            ..OperationView::default()
        });
        list_traffic_lines(&views)
    }

    #[test]
    fn shared_clauses_come_first_and_each_plugin_is_named_once() {
        assert_eq!(
            describe([("a", "X; S; Z"), ("b", "Y; S; Z"), ("c", "S")]),
            ["Traffic: S.", "  a: X; Z.", "  b: Y; Z."]
        );
    }

    #[test]
    fn nothing_is_claimed_for_an_unchecked_plugin() {
        assert_eq!(
            describe([("a", ""), ("b", "X"), ("c", "X")]),
            ["Traffic:", "  b, c: X."]
        );
    }

    #[test]
    fn a_command_without_checks_has_no_heading() {
        assert!(describe([("a", ""), ("b", ""), ("c", "")]).is_empty());
    }
}

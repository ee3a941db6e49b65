//! Turns the solver's proof that there is no solution into chains of dependencies that a person can follow.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use pubgrub::{DerivationTree, External, Ranges};

use super::Problem;
use crate::Requirement;

/// A proof may go through every version of a rock; the newest ones explain it.
const MAX_REASONS: usize = 4;

type Proof = DerivationTree<String, Ranges<usize>, &'static str>;

enum Reason {
    /// No server has a version that a requirement admits; with `NAME@VERSION` of a development version that would match.
    Missing(String, Option<String>),
    /// A requirement does not hold for a rock on the nodes, or for another requirement; with the name of that rock.
    Conflict(String, String),
}

pub(super) fn conflict(problem: &Problem<'_>, proof: &Proof) -> Fault {
    let reasons = reasons(problem, &involved(proof));
    let mut lines: Vec<&str> = Vec::new();
    for Reason::Missing(line, _) | Reason::Conflict(line, _) in &reasons {
        if !lines.contains(&line.as_str()) {
            lines.push(line);
        }
    }
    let more = match lines.len().saturating_sub(MAX_REASONS) {
        0 => String::new(),
        more => format!("\n    and {more} more, with older versions"),
    };
    let lines: String = lines
        .iter()
        .take(MAX_REASONS)
        .map(|line| format!("\n    {line}"))
        .collect();

    let missing = || {
        Fault::new(
            Code::ROCK_NOT_FOUND,
            format!("a dependency is missing:{lines}{more}"),
        )
    };
    match reasons.first() {
        Some(Reason::Conflict(_, name)) => {
            Fault::new(Code::DEPENDENCY_CONFLICT, format!("the dependencies conflict:{lines}{more}")).hint(format!(
                "install another version of the plugin; or, if the nodes have a {name} that works for it, add --provided {name}"
            ))
        }
        Some(Reason::Missing(_, Some(word))) => {
            missing().hint(format!("kctl takes a development version only if you name it: add {word} after the plugin"))
        }
        _ => missing().hint("add its server with another --rocks-server; or, if the nodes have it, add --provided NAME"),
    }
}

/// The versions of each rock whose dependencies or defects the proof uses.
fn involved(proof: &Proof) -> BTreeMap<&str, Ranges<usize>> {
    let mut rocks: BTreeMap<&str, Ranges<usize>> = BTreeMap::new();
    let mut todo = vec![proof];
    let mut seen = BTreeSet::new();
    while let Some(step) = todo.pop() {
        match step {
            DerivationTree::External(
                External::FromDependencyOf(name, ranks, ..) | External::Custom(name, ranks, _),
            ) => {
                rocks
                    .entry(name)
                    .and_modify(|all| *all = all.union(ranks))
                    .or_insert_with(|| ranks.clone());
            }
            DerivationTree::Derived(derived)
                if derived.shared_id.is_none_or(|id| seen.insert(id)) =>
            {
                todo.extend([&*derived.cause1, &*derived.cause2]);
            }
            _ => {}
        }
    }
    rocks
}

/// Walks from the roots through the involved versions, the preferred ones first, and collects each requirement that fails.
fn reasons(problem: &Problem<'_>, involved: &BTreeMap<&str, Ranges<usize>>) -> Vec<Reason> {
    let mut queue: VecDeque<(String, &Vec<Requirement>)> = problem
        .roots
        .iter()
        .map(|root| (root.label.clone(), &root.requirements))
        .collect();
    let mut reasons = Vec::new();
    let mut visited = BTreeSet::new();
    let mut asked: Vec<(String, &Requirement)> = Vec::new();

    while let Some((chain, requirements)) = queue.pop_front() {
        for requirement in requirements {
            let name = &requirement.name;
            let line = format!("{chain} needs {requirement}");
            if problem.known.provided.has(requirement) {
                let objection = problem.known.provided.objection(requirement);
                reasons.extend(
                    objection
                        .map(|why| Reason::Conflict(format!("{line}, but {why}"), name.clone())),
                );
                continue;
            }
            let ranks: BTreeSet<usize> = problem.ranks(requirement).collect();
            if ranks.is_empty() {
                let mut versions = problem.versions(name).iter();
                let development = versions.find(|(rock, version)| {
                    requirement.accepts(rock) && requirement.matches(version)
                });
                let word = development.map(|(rock, version)| format!("{rock}@{version}"));
                reasons.push(Reason::Missing(
                    format!("{line}, {}", on_offer(problem, requirement)),
                    word,
                ));
                continue;
            }

            let excludes = |other: &Requirement| {
                other.name == *name && problem.ranks(other).all(|r| !ranks.contains(&r))
            };
            if let Some((other, _)) = asked.iter().find(|(_, other)| excludes(other)) {
                reasons.push(Reason::Conflict(
                    format!("{other}, but\n    {line}"),
                    name.clone(),
                ));
            }
            asked.push((line.clone(), requirement));

            let is_involved = |rank: &usize| {
                involved
                    .get(name.as_str())
                    .is_some_and(|set| set.contains(rank))
            };
            for rank in ranks
                .into_iter()
                .filter(|rank| is_involved(rank) && visited.insert((name, *rank)))
            {
                let (rock, version) = problem.versions(name)[rank];
                match problem.requirements((rock, version)) {
                    Some(Ok(next)) => {
                        queue.push_back((format!("{chain} → {rock} {version}"), next))
                    }
                    Some(Err(why)) => {
                        reasons.push(Reason::Conflict(
                            format!("{line}, but in {version} {why}"),
                            name.clone(),
                        ));
                    }
                    None => {}
                }
            }
        }
    }

    // Three requirements can exclude each other although any two of them agree.
    if reasons.is_empty() {
        let is_shared =
            |name: &str| asked.iter().filter(|(_, other)| other.name == name).count() > 1;
        let shared = asked
            .iter()
            .filter(|(_, requirement)| is_shared(&requirement.name));
        reasons.extend(
            shared.map(|(line, requirement)| {
                Reason::Conflict(line.clone(), requirement.name.clone())
            }),
        );
    }
    reasons
}

fn on_offer(problem: &Problem<'_>, requirement: &Requirement) -> String {
    let accepted = problem
        .versions(&requirement.name)
        .iter()
        .filter(|(rock, _)| requirement.accepts(rock));
    let versions: Vec<&str> = accepted
        .take(5)
        .map(|(_, version)| version.as_str())
        .collect();
    match versions.is_empty() {
        true => "which is not available".into(),
        false => format!("but only these are available: {}", versions.join(", ")),
    }
}

//! Turns the solver's proof that there is no solution into chains of dependencies that a person can
//! follow.
//!
//! The proof only tells which versions are involved. This module walks from the plugins through
//! these versions, and writes a line for each requirement that fails, such as
//! `my-plugin → a 1.0 needs b >= 2, but Kong 3.9 has b 1.5`. A rank is the index of a version
//! among those of its rock.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use pubgrub::{DerivationTree, External, Ranges};

use super::{Candidate, CandidateState, NoSolution, Problem};
use crate::Requirement;

/// The most reasons that an error lists. A proof may have one for every version of a rock, but
/// those of the newest versions are enough.
const MAX_REASONS: usize = 4;
const MAX_LISTED_VERSIONS: usize = 5;

/// PubGrub's proof, over names of rocks and sets of ranks.
type Proof = DerivationTree<String, Ranges<usize>, &'static str>;

/// A requirement that fails, and the line of the error message that explains it.
struct Reason {
    line: String,
    requirement: Requirement,
    kind: ReasonKind,
}

enum ReasonKind {
    /// No server has a version that the requirement admits.
    Missing {
        /// `NAME@VERSION` of a development version that would match.
        development_version: Option<String>,
    },
    /// The requirement contradicts a rock on the nodes, or another requirement.
    Conflict,
}

impl Reason {
    fn conflict(line: String, requirement: &Requirement) -> Self {
        Self {
            line,
            requirement: requirement.clone(),
            kind: ReasonKind::Conflict,
        }
    }
}

/// A requirement that the walk has passed, and the line that says who needs it.
struct Demand<'a> {
    line: String,
    requirement: &'a Requirement,
}

pub(super) fn explain_failure(problem: &Problem<'_>, proof: &Proof) -> NoSolution {
    let reasons = collect_reasons(problem, &find_involved_versions(proof));
    let mut distinct: Vec<&Reason> = Vec::new();
    for reason in &reasons {
        if distinct.iter().all(|earlier| earlier.line != reason.line) {
            distinct.push(reason);
        }
    }

    let shown = distinct.iter().take(MAX_REASONS);
    NoSolution {
        fault: build_fault(&distinct),
        needed_rocks: shown.map(|reason| reason.requirement.full_name()).collect(),
    }
}

/// Lists the first few reasons. The very first one decides the error's code and hint.
fn build_fault(reasons: &[&Reason]) -> Fault {
    let lines: String = reasons
        .iter()
        .take(MAX_REASONS)
        .map(|Reason { line, .. }| format!("\n    {line}"))
        .collect();
    let more = match reasons.len().saturating_sub(MAX_REASONS) {
        0 => String::new(),
        more => format!("\n    and {more} more, with older versions"),
    };
    let list = lines + &more;

    // If the walk has found no reason, the general hint for a missing rock must do.
    let Some(first) = reasons.first() else {
        return missing_rock_fault(&list, None);
    };
    match &first.kind {
        ReasonKind::Conflict => conflict_fault(&list, &first.requirement.name),
        ReasonKind::Missing {
            development_version,
        } => missing_rock_fault(&list, development_version.as_deref()),
    }
}

fn conflict_fault(reasons: &str, rock: &str) -> Fault {
    let message = format!("the dependencies conflict:{reasons}");
    Fault::new(Code::DEPENDENCY_CONFLICT, message).hint(format!(
        "install another version of the plugin; \
         or, if the nodes have a {rock} that works for it, add --provided {rock}"
    ))
}

fn missing_rock_fault(reasons: &str, development_version: Option<&str>) -> Fault {
    let message = format!("a dependency is missing:{reasons}");
    let fault = Fault::new(Code::ROCK_NOT_FOUND, message);
    match development_version {
        Some(version) => fault.hint(format!(
            "kctl takes a development version only if you name it: add {version} after the plugin"
        )),
        None => fault.hint(
            "add its server with another --rocks-server; \
             or, if the nodes have it, add --provided NAME",
        ),
    }
}

/// The versions of each rock whose dependencies or defects the proof uses.
fn find_involved_versions(proof: &Proof) -> BTreeMap<&str, Ranges<usize>> {
    let mut rocks: BTreeMap<&str, Ranges<usize>> = BTreeMap::new();
    let mut todo = vec![proof];
    let mut visited_ids = BTreeSet::new();
    while let Some(step) = todo.pop() {
        match step {
            // A leaf of the proof: these versions have a dependency, or are unusable.
            DerivationTree::External(
                External::FromDependencyOf(name, ranks, ..) | External::Custom(name, ranks, _),
            ) => {
                rocks
                    .entry(name)
                    .and_modify(|all| *all = all.union(ranks))
                    .or_insert_with(|| ranks.clone());
            }
            DerivationTree::External(_) => {}
            // A conclusion from two causes. It has a `shared_id` if it occurs several times.
            DerivationTree::Derived(derived) => {
                let is_first_visit = match derived.shared_id {
                    Some(id) => visited_ids.insert(id),
                    None => true,
                };
                if is_first_visit {
                    todo.extend([&*derived.cause1, &*derived.cause2]);
                }
            }
        }
    }
    rocks
}

/// Walks from the roots through the involved versions, the preferred ones first, and collects each
/// requirement that fails.
fn collect_reasons(problem: &Problem<'_>, involved: &BTreeMap<&str, Ranges<usize>>) -> Vec<Reason> {
    let mut walk = Walk {
        problem,
        involved,
        queue: VecDeque::new(),
        visited: BTreeSet::new(),
        demands: Vec::new(),
        reasons: Vec::new(),
    };
    for root in problem.roots {
        walk.queue
            .push_back((root.label.clone(), root.requirements.as_slice()));
    }
    while let Some((chain, requirements)) = walk.queue.pop_front() {
        for requirement in requirements {
            walk.visit_requirement(&chain, requirement);
        }
    }

    if walk.reasons.is_empty() {
        list_competing_demands(&walk.demands)
    } else {
        walk.reasons
    }
}

/// A breadth-first walk through the dependencies of the plugins.
struct Walk<'a> {
    problem: &'a Problem<'a>,
    /// The ranks that the proof mentions, by the name of the rock.
    involved: &'a BTreeMap<&'a str, Ranges<usize>>,
    /// Each item is a chain such as `my-plugin → a 1.0`, and the requirements of its last rock.
    queue: VecDeque<(String, &'a [Requirement])>,
    /// The name and rank of each version that the walk has followed.
    visited: BTreeSet<(&'a str, usize)>,
    demands: Vec<Demand<'a>>,
    reasons: Vec<Reason>,
}

impl<'a> Walk<'a> {
    /// Records a reason if the requirement fails, and queues the versions that it allows.
    fn visit_requirement(&mut self, chain: &str, requirement: &'a Requirement) {
        let problem = self.problem;
        let line = format!("{chain} needs {requirement}");

        // The nodes already have this rock, so only their version can conflict.
        if problem.knowledge.provided.has(requirement) {
            if let Some(why) = problem.knowledge.provided.find_conflict(requirement) {
                self.add_conflict(format!("{line}, but {why}"), requirement);
            }
            return;
        }

        let ranks: BTreeSet<usize> = problem.ranks(requirement).collect();
        if ranks.is_empty() {
            self.reasons
                .push(explain_missing(problem, requirement, &line));
            return;
        }
        if let Some(earlier) = find_contradiction(problem, &self.demands, &requirement.name, &ranks)
        {
            let both_lines = format!("{}, but\n    {line}", earlier.line);
            self.add_conflict(both_lines, requirement);
        }

        let demand = Demand { line, requirement };
        for rank in ranks {
            self.follow_version(chain, &demand, rank);
        }
        self.demands.push(demand);
    }

    /// Queues the dependencies of one version of the demanded rock, or records why that version is
    /// unusable. Skips a version that the proof does not mention, or that was followed before.
    fn follow_version(&mut self, chain: &str, demand: &Demand<'a>, rank: usize) {
        let name = demand.requirement.name.as_str();
        let is_involved = self
            .involved
            .get(name)
            .is_some_and(|ranks| ranks.contains(&rank));
        if !is_involved {
            return;
        }
        let is_first_visit = self.visited.insert((name, rank));
        if !is_first_visit {
            return;
        }

        let candidate = self.problem.candidates_for(name)[rank];
        let Candidate { rock, version } = candidate;
        match self.problem.state_of(candidate) {
            CandidateState::Requires(next) => {
                self.queue
                    .push_back((format!("{chain} → {rock} {version}"), next));
            }
            CandidateState::Unusable { reason } => {
                let line = format!("{}, but in {version} {reason}", demand.line);
                self.add_conflict(line, demand.requirement);
            }
            CandidateState::NotFetched => {}
        }
    }

    fn add_conflict(&mut self, line: String, requirement: &Requirement) {
        self.reasons.push(Reason::conflict(line, requirement));
    }
}

/// Finds an earlier demand for the rock `name` that allows none of these `ranks`.
fn find_contradiction<'a>(
    problem: &Problem<'_>,
    demands: &'a [Demand<'a>],
    name: &str,
    ranks: &BTreeSet<usize>,
) -> Option<&'a Demand<'a>> {
    demands.iter().find(|earlier| {
        earlier.requirement.name == name
            && problem
                .ranks(earlier.requirement)
                .all(|rank| !ranks.contains(&rank))
    })
}

/// Three requirements can exclude each other although any two of them agree. This lists all
/// requirements for the rocks that have several.
fn list_competing_demands(demands: &[Demand]) -> Vec<Reason> {
    let mut reasons = Vec::new();
    for Demand { line, requirement } in demands {
        let for_same_rock = demands
            .iter()
            .filter(|other| other.requirement.name == requirement.name);
        if for_same_rock.count() > 1 {
            reasons.push(Reason::conflict(line.clone(), requirement));
        }
    }
    reasons
}

fn explain_missing(problem: &Problem<'_>, requirement: &Requirement, line: &str) -> Reason {
    let candidates: Vec<_> = problem
        .candidates_for(&requirement.name)
        .iter()
        .filter(|candidate| requirement.matches_name(candidate.rock))
        .collect();
    let versions: Vec<&str> = candidates
        .iter()
        .take(MAX_LISTED_VERSIONS)
        .map(|candidate| candidate.version.as_str())
        .collect();
    let availability = if versions.is_empty() {
        "which is not available".into()
    } else {
        format!("but only these are available: {}", versions.join(", "))
    };

    // The solver allowed none of these versions. If one matches nevertheless, it is a development
    // version such as `scm-1`, which the solver takes only on request.
    let development_version = candidates
        .iter()
        .find(|candidate| requirement.matches(candidate.version))
        .map(|Candidate { rock, version }| format!("{rock}@{version}"));
    Reason {
        line: format!("{line}, {availability}"),
        requirement: requirement.clone(),
        kind: ReasonKind::Missing {
            development_version,
        },
    }
}

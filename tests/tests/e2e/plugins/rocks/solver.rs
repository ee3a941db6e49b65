//! Compares the dependency solver with a brute-force search, on random sets of a few rocks.
//!
//! The solver must find a solution whenever there is one, and explain every failure.

use std::collections::BTreeMap;

use kctl_rocks::{Knowledge, NoSolution, Requirement, RockVersion, RootPlugin, SolverStep, solve};
use proptest::prelude::*;

const ROCKS: usize = 4;
const VERSIONS: usize = 3;

/// Up to two random requirements, such as `r1 >= 2`.
fn requirements() -> impl Strategy<Value = Vec<Requirement>> {
    let requirement =
        "r[0-3] (>=|<=|==|~=) [1-3]".prop_map(|text| Requirement::parse(&text).unwrap());
    prop::collection::vec(requirement, 0..3)
}

fn version(number: usize) -> RockVersion {
    RockVersion::parse(&format!("{number}-1")).unwrap()
}

/// Whether the chosen versions satisfy the root and each other.
fn is_solution(
    root: &RootPlugin,
    catalog: &Knowledge,
    selection: &BTreeMap<String, RockVersion>,
) -> bool {
    let mut requirements: Vec<_> = root.requirements.iter().collect();
    for (name, version) in selection {
        let dependencies = catalog.rocks[&(name.clone(), version.clone())]
            .iter()
            .flatten();
        // A rock's dependency on itself is ignored.
        requirements.extend(dependencies.filter(|dependency| dependency.name != *name));
    }

    requirements.iter().all(|requirement| {
        selection
            .get(&requirement.name)
            .is_some_and(|version| requirement.matches(version))
    })
}

/// Tries every combination of versions.
fn has_solution(root: &RootPlugin, catalog: &Knowledge) -> bool {
    // Each digit of `combination` is the version of one rock; 0 leaves the rock out.
    let base = VERSIONS + 1;
    (0..base.pow(ROCKS as u32)).any(|combination| {
        let mut selection = BTreeMap::new();
        for rock in 0..ROCKS {
            let digit = combination / base.pow(rock as u32) % base;
            if digit > 0 {
                selection.insert(format!("r{rock}"), version(digit));
            }
        }
        is_solution(root, catalog, &selection)
    })
}

proptest! {
    #[test]
    fn the_solver_agrees_with_a_search_of_all_choices(
        root in requirements(),
        dependencies in prop::collection::vec(requirements(), ROCKS * VERSIONS),
    ) {
        let root = RootPlugin { label: "plugin".into(), requirements: root };
        let mut catalog = Knowledge::default();
        // Give each version of each rock its dependencies, the newest version first.
        for (n, requirements) in dependencies.into_iter().enumerate() {
            let name = format!("r{}", n / VERSIONS);
            let version = version(VERSIONS - n % VERSIONS);
            catalog.versions.entry(name.clone()).or_default().push(version.clone());
            catalog.rocks.insert((name, version), Ok(requirements));
        }

        match solve(std::slice::from_ref(&root), &catalog) {
            Ok(SolverStep::Done(solution)) => {
                prop_assert!(is_solution(&root, &catalog, &solution.versions));
                prop_assert!(solution.versions.keys().eq(solution.needed[0].keys()));
            }
            // The catalog is complete, so the solver has nothing to fetch.
            Ok(SolverStep::Fetch(need)) => prop_assert!(false, "{need}"),
            Err(NoSolution { fault, needed_rocks }) => {
                prop_assert!(!needed_rocks.is_empty(), "{fault}");
                prop_assert!(!has_solution(&root, &catalog), "{fault}");
                prop_assert!(fault.message.contains("\n    plugin "), "{fault}");
            }
        }
    }
}

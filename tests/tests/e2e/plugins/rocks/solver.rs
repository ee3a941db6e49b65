//! The solver finds a solution whenever there is one, and explains every failure.

use std::collections::BTreeMap;

use kctl_rocks::{Knowledge, Requirement, RockVersion, Root, Step, solve};
use proptest::prelude::*;

const ROCKS: usize = 4;
const VERSIONS: usize = 3;

fn requirements() -> impl Strategy<Value = Vec<Requirement>> {
    let one = "r[0-3] (>=|<=|==|~=) [1-3]".prop_map(|text| Requirement::parse(&text).unwrap());
    prop::collection::vec(one, 0..3)
}

fn version(number: usize) -> RockVersion {
    RockVersion::parse(&format!("{number}-1")).unwrap()
}

fn is_solution(root: &Root, known: &Knowledge, chosen: &BTreeMap<String, RockVersion>) -> bool {
    let of_rocks = chosen.iter().flat_map(|(name, version)| {
        let all = known.rocks[&(name.clone(), version.clone())]
            .iter()
            .flatten();
        all.filter(move |requirement| requirement.name != *name)
    });
    let mut all = root.requirements.iter().chain(of_rocks);
    all.all(|requirement| {
        chosen
            .get(&requirement.name)
            .is_some_and(|version| requirement.matches(version))
    })
}

proptest! {
    #[test]
    fn the_solver_agrees_with_a_search_of_all_choices(
        root in requirements(),
        dependencies in prop::collection::vec(requirements(), ROCKS * VERSIONS),
    ) {
        let root = Root { label: "plugin".into(), requirements: root };
        let mut known = Knowledge::default();
        for (n, requirements) in dependencies.into_iter().enumerate() {
            let name = format!("r{}", n / VERSIONS);
            let version = version(VERSIONS - n % VERSIONS);
            known.versions.entry(name.clone()).or_default().push(version.clone());
            known.rocks.insert((name, version), Ok(requirements));
        }

        // Each digit of `choice` is the version of one rock; 0 leaves it out.
        let base = VERSIONS + 1;
        let exists = (0..base.pow(ROCKS as u32)).any(|choice| {
            let digits = (0..ROCKS).map(|rock| (rock, choice / base.pow(rock as u32) % base));
            let chosen = digits.filter(|(_, digit)| *digit > 0).map(|(rock, digit)| (format!("r{rock}"), version(digit)));
            is_solution(&root, &known, &chosen.collect())
        });

        match solve(std::slice::from_ref(&root), &known) {
            Ok(Step::Done(solution)) => {
                prop_assert!(is_solution(&root, &known, &solution.versions));
                prop_assert!(solution.versions.keys().eq(solution.needed[0].keys()));
            }
            Ok(Step::Fetch(need)) => prop_assert!(false, "{need}"),
            Err(fault) => prop_assert!(!exists && fault.message.contains("\n    plugin "), "{fault}"),
        }
    }
}

//! Resolves the dependencies of plugins. It chooses one version of each rock, because a Kong loads
//! one module of each name.
//!
//! LuaRocks never goes back on a choice, and installs two versions if two rocks disagree. Here
//! PubGrub searches all choices. [`solve`] does no input or output: it returns what it needs to
//! know next, and the caller fetches that and calls it again.
//!
//! `NAME` and `USER/NAME` have the same modules, so they are one package, with the versions of
//! both.
//!
//! PubGrub needs ordered versions and ranges, but the constraints of LuaRocks form no intervals.
//! So PubGrub sees a version as its *rank*: its index among the candidates of its name, the
//! preferred one first. A constraint becomes a set of ranks.

mod explain;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use kctl_shared::fault::Fault;
use pubgrub::{
    Dependencies, DependencyProvider, PackageResolutionStatistics, PubGrubError, Ranges,
};

use crate::{Provided, Requirement, RockVersion, split_name};

/// The package that depends on all roots. No rock has an empty name.
const ROOT_PACKAGE: &str = "";

/// A plugin whose dependencies are resolved.
#[derive(Clone, Debug)]
pub struct Root {
    /// How messages name it.
    pub label: String,
    pub requirements: Vec<Requirement>,
}

/// What the caller has learnt so far. Rocks have the names by which requirements ask for them:
/// `NAME` or `USER/NAME`.
#[derive(Clone, Debug, Default)]
pub struct Knowledge {
    /// The rocks that the nodes have already.
    pub provided: Provided,
    /// The versions of every rock that a known requirement names, the preferred one first.
    pub versions: BTreeMap<String, Vec<RockVersion>>,
    /// The rocks that a lock has chosen.
    pub locked: BTreeSet<String>,
    /// The dependencies of a version, or why it cannot be used.
    pub rocks: BTreeMap<(String, RockVersion), Result<Vec<Requirement>, String>>,
}

/// The version of a rock whose dependencies the solver needs next.
#[derive(Clone, Debug, thiserror::Error)]
#[error("the dependencies of {name} {version} are not known")]
pub struct Need {
    pub name: String,
    pub version: RockVersion,
}

/// No choice of versions meets all requirements.
#[derive(Clone, Debug)]
pub struct NoSolution {
    pub fault: Fault,
    /// The rocks that `fault` lists as needed, as `NAME` or `USER/NAME`.
    pub needed_rocks: BTreeSet<String>,
}

/// The result of one call of [`solve`].
#[derive(Clone, Debug)]
pub enum Step {
    Fetch(Need),
    Done(Solution),
}

#[derive(Clone, Debug, Default)]
pub struct Solution {
    /// By the names of [`Knowledge`].
    pub versions: BTreeMap<String, RockVersion>,
    /// For each root: all rocks that it needs, provided ones too, without namespace, each with the
    /// chain that leads to it.
    pub needed: Vec<BTreeMap<String, String>>,
}

/// Returns a solution, or the rock that the caller must fetch before it calls again.
///
/// # Errors
/// `DEPENDENCY_CONFLICT` with the chain to each requirement of the conflict; `ROCK_NOT_FOUND` if
/// one of them has no version.
pub fn solve(roots: &[Root], known: &Knowledge) -> Result<Step, NoSolution> {
    let problem = Problem::new(roots, known);
    match pubgrub::resolve(&problem, ROOT_PACKAGE.to_owned(), 0_usize) {
        Ok(chosen) => {
            let rocks = chosen.into_iter().filter(|(name, _)| name != ROOT_PACKAGE);
            let chosen: BTreeMap<String, Candidate<'_>> = rocks
                .map(|(name, rank)| (name.clone(), problem.versions(&name)[rank]))
                .collect();
            let needed = roots
                .iter()
                .map(|root| problem.dependency_chains(root, &chosen))
                .collect();
            let versions = chosen
                .values()
                .map(|(rock, version)| ((*rock).to_owned(), (*version).clone()))
                .collect();
            Ok(Step::Done(Solution { versions, needed }))
        }
        Err(PubGrubError::NoSolution(proof)) => Err(explain::explain_failure(&problem, &proof)),
        // This provider's only error is a request for more data.
        Err(
            PubGrubError::ErrorRetrievingDependencies { source, .. }
            | PubGrubError::ErrorChoosingVersion { source, .. }
            | PubGrubError::ErrorInShouldCancel(source),
        ) => Ok(Step::Fetch(source)),
    }
}

/// `NAME` or `USER/NAME`, and a version of that rock.
type Candidate<'a> = (&'a str, &'a RockVersion);

/// The input of [`solve`] in PubGrub's terms.
struct Problem<'a> {
    roots: &'a [Root],
    known: &'a Knowledge,
    candidates: BTreeMap<&'a str, Vec<Candidate<'a>>>,
}

impl<'a> Problem<'a> {
    fn new(roots: &'a [Root], known: &'a Knowledge) -> Self {
        let mut candidates: BTreeMap<&str, Vec<Candidate<'_>>> = BTreeMap::new();
        for (rock, versions) in &known.versions {
            let of_name = candidates.entry(split_name(rock).1).or_default();
            of_name.extend(versions.iter().map(|version| (rock.as_str(), version)));
        }
        // A requirement without a user prefers the rock of the main manifest.
        for of_name in candidates.values_mut() {
            of_name.sort_by_key(|(rock, _)| rock.contains('/'));
        }
        Self {
            roots,
            known,
            candidates,
        }
    }

    /// The candidates for a name, indexed by rank.
    fn versions(&self, name: &str) -> &[Candidate<'a>] {
        self.candidates.get(name).map_or(&[], Vec::as_slice)
    }

    /// The dependencies of a candidate, or why it is unusable; `None` if it was not fetched yet.
    fn requirements(
        &self,
        (rock, version): Candidate<'_>,
    ) -> Option<&'a Result<Vec<Requirement>, String>> {
        self.known.rocks.get(&(rock.to_owned(), version.clone()))
    }

    /// The ranks of the versions that may be chosen for a requirement.
    fn ranks(&self, requirement: &Requirement) -> impl Iterator<Item = usize> {
        self.versions(&requirement.name)
            .iter()
            .enumerate()
            .filter(move |(_, (rock, version))| {
                requirement.matches_name(rock) && self.is_allowed(requirement, version)
            })
            .map(|(rank, _)| rank)
    }

    /// A development version that a root or a lock has chosen counts like a release.
    fn is_allowed(&self, requirement: &Requirement, version: &RockVersion) -> bool {
        if !requirement.matches(version) {
            return false;
        }
        requirement.can_select(version)
            || self.known.locked.contains(&requirement.name)
            || self
                .root_requirements()
                .any(|root| root.name == requirement.name && root.can_select(version))
    }

    fn root_requirements(&self) -> impl Iterator<Item = &'a Requirement> {
        self.roots.iter().flat_map(|root| &root.requirements)
    }

    /// For each rock that `root` needs, a chain such as `plugin → a 1.0 → b 2.0`. The walk is
    /// breadth first, so each chain is a shortest one.
    fn dependency_chains(
        &self,
        root: &Root,
        chosen: &BTreeMap<String, Candidate<'_>>,
    ) -> BTreeMap<String, String> {
        let mut chains = BTreeMap::new();
        let mut queue =
            std::collections::VecDeque::from([(root.label.clone(), &root.requirements)]);
        while let Some((chain, requirements)) = queue.pop_front() {
            for Requirement { name, .. } in requirements {
                if chains.contains_key(name) {
                    continue;
                }
                let version = chosen.get(name).copied();
                let chain = version.map_or(format!("{chain} → {name}"), |(rock, v)| {
                    format!("{chain} → {rock} {v}")
                });
                if let Some(Ok(next)) = version.and_then(|version| self.requirements(version)) {
                    queue.push_back((chain.clone(), next));
                }
                chains.insert(name.clone(), chain);
            }
        }
        chains
    }
}

impl DependencyProvider for Problem<'_> {
    // PubGrub's names for a package, a version (here a rank), and a set of versions.
    type P = String;
    type V = usize;
    type VS = Ranges<usize>;
    /// The name breaks ties, so the same servers always give the same solution.
    type Priority = Reverse<(usize, String)>;
    type M = &'static str;
    type Err = Need;

    fn prioritize(
        &self,
        name: &String,
        ranks: &Ranges<usize>,
        _: &PackageResolutionStatistics,
    ) -> Self::Priority {
        // The rock with the fewest possible versions is decided first.
        let choices = (0..self.versions(name).len())
            .filter(|rank| ranks.contains(rank))
            .count();
        Reverse((choices, name.clone()))
    }

    fn choose_version(&self, name: &String, ranks: &Ranges<usize>) -> Result<Option<usize>, Need> {
        let count = if name == ROOT_PACKAGE {
            1
        } else {
            self.versions(name).len()
        };
        Ok((0..count).find(|rank| ranks.contains(rank)))
    }

    fn get_dependencies(
        &self,
        name: &String,
        rank: &usize,
    ) -> Result<Dependencies<String, Ranges<usize>, Self::M>, Need> {
        const UNUSABLE: Dependencies<String, Ranges<usize>, &str> =
            Dependencies::Unavailable("unusable");

        let requirements: Vec<&Requirement> = match self.versions(name).get(*rank) {
            // Only the root package has no candidates.
            None => self.root_requirements().collect(),
            Some(&(rock, version)) => match self.requirements((rock, version)) {
                None => {
                    return Err(Need {
                        name: rock.to_owned(),
                        version: version.clone(),
                    });
                }
                Some(Err(_)) => return Ok(UNUSABLE),
                // A rock's dependency on itself is ignored.
                Some(Ok(requirements)) => requirements
                    .iter()
                    .filter(|requirement| requirement.name != *name)
                    .collect(),
            },
        };

        // The version of a provided rock is fixed, so a conflict with it rules this candidate out.
        if requirements
            .iter()
            .any(|requirement| self.known.provided.find_conflict(requirement).is_some())
        {
            return Ok(UNUSABLE);
        }

        // Several requirements for one rock must all hold.
        let mut allowed_ranks: BTreeMap<String, BTreeSet<usize>> = BTreeMap::new();
        for requirement in requirements
            .into_iter()
            .filter(|requirement| !self.known.provided.has(requirement))
        {
            let ranks: BTreeSet<usize> = self.ranks(requirement).collect();
            allowed_ranks
                .entry(requirement.name.clone())
                .and_modify(|all| *all = &*all & &ranks)
                .or_insert(ranks);
        }
        if allowed_ranks.values().any(BTreeSet::is_empty) {
            return Ok(UNUSABLE);
        }

        Ok(Dependencies::Available(
            allowed_ranks
                .into_iter()
                .map(|(name, ranks)| (name, to_ranges(ranks)))
                .collect(),
        ))
    }
}

fn to_ranges(ranks: BTreeSet<usize>) -> Ranges<usize> {
    ranks.into_iter().fold(Ranges::empty(), |ranges, rank| {
        ranges.union(&Ranges::singleton(rank))
    })
}

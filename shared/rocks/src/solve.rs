//! Resolves the dependencies of plugins. It chooses one version of each rock, because a Kong loads
//! one module of each name.
//!
//! LuaRocks never goes back on a choice, and installs two versions if two rocks disagree. Here
//! PubGrub searches all choices. [`solve`] does no input or output: it returns what it needs to
//! know next, and the caller fetches that and calls it again.
//!
//! It begins at the plugins that the user installs, the `roots`. A provided rock is already on
//! the nodes, so its version is fixed. For each other rock, the solver chooses among its versions,
//! the candidates.
//!
//! A server can have a rock as `NAME`, and in a user's namespace as `USER/NAME`. Both install the
//! same modules, so PubGrub sees one package `NAME` with the candidates of both.
//!
//! PubGrub needs ordered versions and ranges, but the constraints of LuaRocks form no intervals.
//! So PubGrub sees a version as its rank: its index among the candidates of its name, the
//! preferred one first. A constraint becomes a set of ranks.

mod explain;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use kctl_protocol::fault::Fault;
use pubgrub::{
    Dependencies, DependencyProvider, PackageResolutionStatistics, PubGrubError, Ranges,
};

use crate::{Provided, Requirement, RockVersion, split_name};

/// PubGrub starts from a single package. This made-up one has the requirements of all roots. No
/// rock has an empty name.
const START_PACKAGE: &str = "";
/// The only version of [`START_PACKAGE`].
const START_RANK: usize = 0;

/// A plugin whose dependencies are resolved.
#[derive(Clone, Debug)]
pub struct RootPlugin {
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
pub struct NeededRock {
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
pub enum SolverStep {
    Fetch(NeededRock),
    Done(Solution),
}

#[derive(Clone, Debug, Default)]
pub struct Solution {
    /// The chosen version of each rock, by `NAME` or `USER/NAME`.
    pub versions: BTreeMap<String, RockVersion>,
    /// One map for each root. Its keys are the plain names of all rocks that the root needs,
    /// including provided ones. Its values are chains such as `plugin → a 1.0 → b 2.0`.
    pub needed: Vec<BTreeMap<String, String>>,
}

/// Returns a solution, or the rock that the caller must fetch before it calls again.
///
/// # Errors
/// `DEPENDENCY_CONFLICT` with the chain to each requirement of the conflict; `ROCK_NOT_FOUND` if
/// one of them has no version.
pub fn solve(roots: &[RootPlugin], knowledge: &Knowledge) -> Result<SolverStep, NoSolution> {
    let problem = Problem::new(roots, knowledge);
    match pubgrub::resolve(&problem, START_PACKAGE.to_owned(), START_RANK) {
        Ok(ranks) => Ok(SolverStep::Done(problem.build_solution(ranks))),
        Err(PubGrubError::NoSolution(proof)) => Err(explain::explain_failure(&problem, &proof)),
        // `Problem` interrupts PubGrub with a `NeededRock` when it reaches a rock that was not
        // fetched.
        Err(
            PubGrubError::ErrorRetrievingDependencies { source, .. }
            | PubGrubError::ErrorChoosingVersion { source, .. }
            | PubGrubError::ErrorInShouldCancel(source),
        ) => Ok(SolverStep::Fetch(source)),
    }
}

#[derive(Clone, Copy)]
struct Candidate<'a> {
    /// `NAME` or `USER/NAME`.
    rock: &'a str,
    version: &'a RockVersion,
}

/// What the caller has found out about a candidate.
enum CandidateState<'a> {
    NotFetched,
    Unusable { reason: &'a str },
    Requires(&'a [Requirement]),
}

/// The input of [`solve`] in PubGrub's terms.
struct Problem<'a> {
    roots: &'a [RootPlugin],
    knowledge: &'a Knowledge,
    candidates: BTreeMap<&'a str, Vec<Candidate<'a>>>,
}

impl<'a> Problem<'a> {
    fn new(roots: &'a [RootPlugin], knowledge: &'a Knowledge) -> Self {
        let mut candidates: BTreeMap<&str, Vec<Candidate<'_>>> = BTreeMap::new();
        // Rank `NAME` before `USER/NAME`, so that a requirement without a user prefers `NAME`.
        let rocks = knowledge.versions.iter();
        let without_user = rocks.clone().filter(|(rock, _)| !rock.contains('/'));
        let with_user = rocks.filter(|(rock, _)| rock.contains('/'));
        for (rock, versions) in without_user.chain(with_user) {
            let (_user, name) = split_name(rock);
            let of_name = candidates.entry(name).or_default();
            of_name.extend(versions.iter().map(|version| Candidate { rock, version }));
        }
        Self {
            roots,
            knowledge,
            candidates,
        }
    }

    /// The candidates for a name, indexed by rank.
    fn candidates_for(&self, name: &str) -> &[Candidate<'a>] {
        self.candidates.get(name).map_or(&[], Vec::as_slice)
    }

    fn state_of(&self, candidate: Candidate<'_>) -> CandidateState<'a> {
        let key = (candidate.rock.to_owned(), candidate.version.clone());
        match self.knowledge.rocks.get(&key) {
            None => CandidateState::NotFetched,
            Some(Err(reason)) => CandidateState::Unusable { reason },
            Some(Ok(requirements)) => CandidateState::Requires(requirements),
        }
    }

    /// The ranks of the versions that may be chosen for a requirement.
    fn ranks(&self, requirement: &Requirement) -> impl Iterator<Item = usize> {
        self.candidates_for(&requirement.name)
            .iter()
            .enumerate()
            .filter(move |(_, Candidate { rock, version })| {
                requirement.matches_name(rock) && self.is_allowed(requirement, version)
            })
            .map(|(rank, _)| rank)
    }

    /// Whether the solver may choose `version` for a requirement. A development version such as
    /// `scm-1` must also be asked for.
    fn is_allowed(&self, requirement: &Requirement, version: &RockVersion) -> bool {
        if !requirement.matches(version) {
            return false;
        }
        !version.is_development() || self.is_asked_for(requirement, version)
    }

    /// Whether the requirement itself, the lock or a root asks for this development version.
    fn is_asked_for(&self, requirement: &Requirement, version: &RockVersion) -> bool {
        let name = &requirement.name;
        // `can_select` accepts a development version only if the constraints name one.
        if requirement.can_select(version) || self.knowledge.locked.contains(name) {
            return true;
        }
        self.root_requirements()
            .any(|of_root| of_root.name == *name && of_root.can_select(version))
    }

    fn root_requirements(&self) -> impl Iterator<Item = &'a Requirement> {
        self.roots.iter().flat_map(|root| &root.requirements)
    }

    /// Translates the requirements of one package into the ranks that it allows for each rock.
    /// Returns `None` if no choice of versions can meet them.
    fn allowed_ranks(
        &self,
        requirements: &[&Requirement],
    ) -> Option<BTreeMap<String, BTreeSet<usize>>> {
        let provided = &self.knowledge.provided;
        let mut allowed: BTreeMap<String, BTreeSet<usize>> = BTreeMap::new();
        for requirement in requirements {
            // A provided rock offers no choice: its version either fits or does not.
            if provided.find_conflict(requirement).is_some() {
                return None;
            }
            if provided.has(requirement) {
                continue;
            }

            // Several requirements for one rock must all hold.
            let mut ranks: BTreeSet<usize> = self.ranks(requirement).collect();
            if let Some(earlier_ranks) = allowed.get(&requirement.name) {
                ranks.retain(|rank| earlier_ranks.contains(rank));
            }
            if ranks.is_empty() {
                return None;
            }
            allowed.insert(requirement.name.clone(), ranks);
        }
        Some(allowed)
    }

    /// Translates the rank that PubGrub chose for each package back into a version.
    fn build_solution(&self, ranks: impl IntoIterator<Item = (String, usize)>) -> Solution {
        let mut chosen = BTreeMap::new();
        let mut versions = BTreeMap::new();
        for (name, rank) in ranks {
            if name != START_PACKAGE {
                let candidate = self.candidates_for(&name)[rank];
                versions.insert(candidate.rock.to_owned(), candidate.version.clone());
                chosen.insert(name, candidate);
            }
        }
        let needed = self
            .roots
            .iter()
            .map(|root| self.dependency_chains(root, &chosen))
            .collect();
        Solution { versions, needed }
    }

    /// For each rock that `root` needs, a chain such as `plugin → a 1.0 → b 2.0`. The walk is
    /// breadth first, so each chain is a shortest one.
    fn dependency_chains(
        &self,
        root: &RootPlugin,
        chosen: &BTreeMap<String, Candidate<'_>>,
    ) -> BTreeMap<String, String> {
        let mut chains = BTreeMap::new();
        let mut queue = VecDeque::from([(root.label.clone(), root.requirements.as_slice())]);
        while let Some((chain, requirements)) = queue.pop_front() {
            for Requirement { name, .. } in requirements {
                if chains.contains_key(name) {
                    continue;
                }
                let Some(&candidate) = chosen.get(name) else {
                    // The rock is provided, so the solver chose no version.
                    chains.insert(name.clone(), format!("{chain} → {name}"));
                    continue;
                };
                let chain = format!("{chain} → {} {}", candidate.rock, candidate.version);
                if let CandidateState::Requires(next) = self.state_of(candidate) {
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
    /// The reason why a version is unavailable.
    type M = &'static str;
    type Err = NeededRock;

    fn prioritize(
        &self,
        name: &String,
        ranks: &Ranges<usize>,
        _: &PackageResolutionStatistics,
    ) -> Self::Priority {
        // The rock with the fewest possible versions is decided first.
        let choices = (0..self.candidates_for(name).len())
            .filter(|rank| ranks.contains(rank))
            .count();
        Reverse((choices, name.clone()))
    }

    fn choose_version(
        &self,
        name: &String,
        ranks: &Ranges<usize>,
    ) -> Result<Option<usize>, NeededRock> {
        let count = if name == START_PACKAGE {
            1
        } else {
            self.candidates_for(name).len()
        };
        Ok((0..count).find(|rank| ranks.contains(rank)))
    }

    fn get_dependencies(
        &self,
        name: &String,
        rank: &usize,
    ) -> Result<Dependencies<String, Ranges<usize>, Self::M>, NeededRock> {
        const UNUSABLE: Dependencies<String, Ranges<usize>, &str> =
            Dependencies::Unavailable("unusable");

        let requirements: Vec<&Requirement> = match self.candidates_for(name).get(*rank) {
            // Only `START_PACKAGE` has no candidates.
            None => self.root_requirements().collect(),
            Some(&candidate) => match self.state_of(candidate) {
                CandidateState::NotFetched => {
                    return Err(NeededRock {
                        name: candidate.rock.to_owned(),
                        version: candidate.version.clone(),
                    });
                }
                CandidateState::Unusable { .. } => return Ok(UNUSABLE),
                // A rock's dependency on itself is ignored.
                CandidateState::Requires(requirements) => requirements
                    .iter()
                    .filter(|requirement| requirement.name != *name)
                    .collect(),
            },
        };

        let Some(allowed_ranks) = self.allowed_ranks(&requirements) else {
            return Ok(UNUSABLE);
        };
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

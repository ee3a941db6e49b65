//! Runs the dependency solver of `kctl-rocks`, which chooses a version of each required rock.
//!
//! The solver does no I/O. It sees only its [`Knowledge`], and stops when it needs another
//! rockspec. This module downloads that, and calls the solver again. The `roots` are the command's
//! plugins, and the `provided` rocks are those that need not be packed, such as Kong's own.

use kctl_package::RockContents;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_rocks::{
    Knowledge, NeededRock, NoSolution, Provided, Requirement, RockVersion, RootPlugin, Solution,
    SolverStep, solve,
};

use super::without_namespace;
use crate::FetchedSources;
use crate::releases::ClusterReleases;
use crate::rocks::{Rock, WantedBy};

/// Whether the rocks of a solution can run beside the releases in the cluster.
enum SolutionFit {
    Fits(Vec<(Rock, RockContents)>),
    /// This rock and a release in the cluster have the same module, but with different content.
    Conflicts {
        name: String,
        version: RockVersion,
        why: String,
    },
}

impl FetchedSources {
    /// Calls the solver until it is done, and downloads each rockspec that it asks for. Returns the
    /// solution, and each of its rocks with its modules.
    pub(super) async fn solve(
        &mut self,
        roots: &[RootPlugin],
        provided: &Provided,
        releases: &mut ClusterReleases,
    ) -> Result<(Solution, Vec<(Rock, RockContents)>), Fault> {
        // With a lock file, the `catalog` of rocks offers only the versions in that file.
        let locked_rocks = self.catalog.lock.iter().flat_map(|file| &file.lock.rocks);
        let locked = locked_rocks.map(|rock| rock.name.clone()).collect();
        let mut knowledge = Knowledge {
            provided: provided.clone(),
            locked,
            ..Knowledge::default()
        };
        for root in roots {
            self.learn_versions(&root.requirements, &mut knowledge)
                .await?;
        }

        loop {
            let step = solve(roots, &knowledge)
                .map_err(|error| self.explain_solver_error(error, &knowledge))?;
            let solution = match step {
                SolverStep::Done(solution) => solution,
                SolverStep::Fetch(NeededRock { name, version }) => {
                    let requirements = self.catalog.fetch(&name, &version).await?.requirements()?;
                    self.learn_versions(&requirements, &mut knowledge).await?;
                    knowledge.rocks.insert((name, version), Ok(requirements));
                    continue;
                }
            };

            match self.fetch_solution(&solution, releases).await? {
                SolutionFit::Fits(rocks) => return Ok((solution, rocks)),
                // Rule this version out, and solve again.
                SolutionFit::Conflicts { name, version, why } => {
                    knowledge.rocks.insert((name, version), Err(why));
                }
            }
        }
    }

    /// Downloads the chosen rocks, because only their modules show whether they fit the releases in
    /// the cluster. Stops at the first conflict.
    async fn fetch_solution(
        &mut self,
        solution: &Solution,
        releases: &mut ClusterReleases,
    ) -> Result<SolutionFit, Fault> {
        let mut rocks = Vec::new();
        for (name, version) in &solution.versions {
            let chain = find_dependency_chain(solution, name);
            let rock = self
                .catalog
                .fetch_with_sources(name, version, WantedBy::Dependencies(chain))
                .await?;
            let contents = rock.contents(self.catalog.lua())?;
            ensure_is_library(&rock, &contents, chain)?;
            if let Some(why) = releases.find_conflict(&contents) {
                return Ok(SolutionFit::Conflicts {
                    name: name.clone(),
                    version: version.clone(),
                    why,
                });
            }
            rocks.push((rock, contents));
        }
        Ok(SolutionFit::Fits(rocks))
    }

    /// Tells the solver which versions the servers have of the required rocks.
    async fn learn_versions(
        &mut self,
        requirements: &[Requirement],
        knowledge: &mut Knowledge,
    ) -> Result<(), Fault> {
        for requirement in requirements {
            if !knowledge.provided.has(requirement) {
                knowledge.versions.insert(
                    requirement.full_name(),
                    self.catalog.versions(requirement).await?,
                );
            }
        }
        Ok(())
    }

    /// Adds a possible cause to the solver's error: the lock file, a failed server, or the server
    /// that an installed rock is tied to.
    fn explain_solver_error(&self, error: NoSolution, knowledge: &Knowledge) -> Fault {
        let NoSolution {
            fault,
            needed_rocks,
        } = error;
        let is_rock_missing = fault.code == Code::ROCK_NOT_FOUND;
        if let Some(lock) = &self.catalog.lock {
            if is_rock_missing {
                return lock.mismatch_error(&fault.message);
            }
            return Fault {
                message: format!("with {}, {}", lock.label, fault.message),
                ..fault
            };
        }
        if !is_rock_missing {
            return fault;
        }

        // A server that has failed may have the missing rock.
        let servers = &self.catalog.servers;
        if let Some(server_error) = servers.first_failure() {
            return Fault {
                message: format!("{}\n  and {}", fault.message, server_error.message),
                ..server_error.clone()
            };
        }

        // If the missing rock is installed already, kctl has searched only the server that it came
        // from. The error then says so.
        let mut searched_rocks = knowledge.versions.keys();
        match searched_rocks.find(|name| needed_rocks.contains(*name)) {
            Some(name) => servers.mention_origin(&Requirement::any(name), fault),
            None => fault,
        }
    }
}

/// The path of dependencies that leads from a plugin to the rock `name`, as text for messages.
fn find_dependency_chain<'a>(solution: &'a Solution, name: &'a str) -> &'a str {
    // `needed` has one map for each plugin of the command.
    for chain_by_rock in &solution.needed {
        if let Some(chain) = chain_by_rock.get(without_namespace(name)) {
            return chain;
        }
    }
    name
}

fn ensure_is_library(rock: &Rock, contents: &RockContents, chain: &str) -> Result<(), Fault> {
    let plugins = contents.plugins();
    let Some(plugin) = plugins.first() else {
        return Ok(());
    };
    let name = rock.entry.full_name();
    Err(Fault::new(
        Code::NOT_A_DEPENDENCY,
        format!("{chain} is the plugin {plugin}, not a library"),
    )
    .hint(format!(
        "name {name} in the command too, after the plugin that needs it; \
         or add --provided {name} if it is installed"
    )))
}

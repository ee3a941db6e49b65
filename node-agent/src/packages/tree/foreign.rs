//! Checks, before an install into a shared LuaRocks tree, that it would overwrite no files that
//! kctl did not install.
//!
//! A *claim* is kctl's own file in the tree, which records what kctl has installed of a plugin. A
//! release's *extra modules* are its modules outside `kong/plugins/<plugin>`.

use kctl_host::guarded;
use kctl_package::Package;
use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;

use super::{Claim, RockTree};
use crate::packages::luarocks::{Rock, installed_rocks};
use crate::packages::stage::extra_paths;
use crate::packages::work_dir::WorkDir;

impl RockTree<'_> {
    /// Fails if files of others are where the plugin would be installed.
    pub(super) async fn ensure_no_foreign_files(
        &self,
        work_dir: &WorkDir,
        package: &Package,
    ) -> Result<(), Failure> {
        let claim = self.read_claim();
        let wanted = Rock::of(self.plugin, &package.version);
        // If others have installed exactly this release, kctl can use it unchanged. The loop must
        // run even then, because rocks of other names may have modules of the plugin too.
        let can_use_foreign_rock =
            claim.is_none() && wanted.dir(self.tree).is_dir() && self.has_release(package);

        for rock in installed_rocks(self.tree) {
            let is_in_the_way = if rock.name == wanted.name {
                // A claim covers every version, because an interrupted upgrade leaves two.
                let is_foreign = claim.is_none();
                let is_reused = can_use_foreign_rock && rock == wanted;
                is_foreign && !is_reused
            } else {
                self.has_modules_of_plugin(work_dir, &rock).await?
            };
            if is_in_the_way {
                return Err(
                    self.ownership_failure(&format!("the rock {} {}", rock.name, rock.version))
                );
            }
        }

        if can_use_foreign_rock {
            return Ok(());
        }

        self.ensure_no_unclaimed_files(package, claim.as_ref())
    }

    /// Fails if one of the release's paths exists already, and `claim` does not cover it.
    fn ensure_no_unclaimed_files(
        &self,
        package: &Package,
        claim: Option<&Claim>,
    ) -> Result<(), Failure> {
        for extra in &extra_paths(package) {
            let is_claimed = claim.is_some_and(|claim| claim.extras.contains(extra));
            if is_claimed || !self.lua_root().join(extra).exists() {
                continue;
            }
            let message = format!(
                "{extra} exists in {} already, but is not part of this plugin; remove it \
                 there first, or choose another tree",
                self.tree.display()
            );
            return Err(Failure::new(Code::MODULE_OWNED_BY, message));
        }

        // Any claim covers the plugin's own directory.
        if claim.is_some() {
            return Ok(());
        }
        // The caller found no rock with modules of the plugin, so these would be copies by hand.
        let c_modules_dir = self
            .tree
            .join("lib/lua/5.1/kong/plugins")
            .join(self.plugin.as_str());
        let copies = [self.dir(), self.dir().with_extension("lua"), c_modules_dir];
        match copies.into_iter().find(|copy| copy.exists()) {
            Some(copy) => Err(self.ownership_failure(&format!(
                "no rock: its files were copied to {}",
                copy.display()
            ))),
            None => Ok(()),
        }
    }

    fn ownership_failure(&self, owner: &str) -> Failure {
        let message = format!(
            "kong.plugins.{} in {} belongs to {owner}; remove it there first, or choose \
             another tree",
            self.plugin,
            self.tree.display()
        );
        Failure::new(Code::MODULE_OWNED_BY, message)
    }

    /// Whether another rock has modules of the plugin. Runs LuaRocks only if the rock's list of
    /// files mentions the plugin.
    async fn has_modules_of_plugin(
        &self,
        work_dir: &WorkDir,
        rock: &Rock,
    ) -> Result<bool, Failure> {
        let manifest =
            guarded::read_to_string(rock.dir(self.tree).join("rock_manifest")).unwrap_or_default();
        // The file nests one table for each directory, so it has the names but not the whole path.
        let mentions_plugin =
            manifest.contains("plugins") && manifest.contains(self.plugin.as_str());
        if !mentions_plugin {
            return Ok(false);
        }
        // Accept both a module's name and its path.
        let prefixes = [
            format!("kong.plugins.{}.", self.plugin),
            format!("kong/plugins/{}/", self.plugin),
        ];
        let modules = self.luarocks.modules(work_dir, self.tree, rock).await?;
        Ok(modules
            .iter()
            .any(|module| prefixes.iter().any(|prefix| module.starts_with(prefix))))
    }
}

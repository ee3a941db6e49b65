//! Tests that each install method (`store`, `luarocks`, `path`) places and removes a release's
//! files. The tests use the LuaRocks of this machine, and no Kong.
//!
//! *Staging* puts a release into the agent's own directory. *Deploying* installs it from there into
//! a shared LuaRocks tree. *Linking* makes a directory of links for Kong's Lua path.
//!
//! A *placement* is a release on the node together with its method. A *rock* is a LuaRocks package,
//! and *foreign* means not installed by kctl.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use bytes::Bytes;
use kctl_node_agent::packages::{LinkTargets, Packages, Preview};
use kctl_package::Package;
use kctl_protocol::codes::Code;
use kctl_protocol::method::Method;
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::{Failure, ReleaseRef};
use kctl_reconcile::wanted::{ProvenPlugins, WantedPlugins};
use tempfile::TempDir;

/// The number of files in each plugin of [`package`].
const PLUGIN_FILES: usize = 4;
/// LuaRocks installs into a tree of the agent's own: from a packed rock, or from sources.
const PRIVATE_TREE: Method = Method::Luarocks {
    tree: None,
    make: false,
};
const PRIVATE_TREE_FROM_SOURCE: Method = Method::Luarocks {
    tree: None,
    make: true,
};

/// The plugin files of a node, in a temporary directory.
struct Node {
    dir: TempDir,
    packages: Packages,
}

fn name(text: &str) -> PluginName {
    PluginName::parse(text).unwrap()
}

/// A plugin of a few files. One of them is not Lua, one is the `init.lua` of a directory.
fn package(plugin: &str, version: &str) -> Package {
    let handler = format!("return {{ VERSION = \"{version}\", PRIORITY = 1 }}");
    let files = [
        ("handler.lua", handler.as_str()),
        ("schema.lua", "return { fields = {} }"),
        ("lib/init.lua", "return 1"),
        ("data/names.txt", "a\nb\n"),
    ];
    let files = files
        .map(|(path, text)| (path.to_owned(), text.as_bytes().to_vec()))
        .to_vec();
    let mut package = Package::new(name(plugin), files).unwrap();
    package.version = version.to_owned();
    package
}

fn release(package: &Package, method: &Method) -> ReleaseRef {
    ReleaseRef::new(package.version.clone(), package.digest()).with_method(method.clone())
}

fn shared_tree(dir: &Path) -> Method {
    Method::Luarocks {
        tree: Some(dir.to_str().unwrap().to_owned()),
        make: false,
    }
}

fn shared_tree_from_source(dir: &Path) -> Method {
    Method::Luarocks {
        tree: Some(dir.to_str().unwrap().to_owned()),
        make: true,
    }
}

/// Writes a file, and the directories above it.
fn write_file(path: &Path, content: impl AsRef<[u8]>) {
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, content).unwrap();
}

/// Installs the rock whose rockspec is in `sources`, as a user would without kctl.
fn install_foreign_rock(tree: &Path, sources: &Path) {
    let output = Command::new("luarocks")
        .args(["--lua-version=5.1", "--tree"])
        .arg(tree)
        .args(["make", "--deps-mode=none"])
        .current_dir(sources)
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
}

fn run_luarocks(tree: &Path, args: &[&str]) -> String {
    let mut command = Command::new("luarocks");
    command
        .args(["--lua-version=5.1", "--tree"])
        .arg(tree)
        .args(args);
    let output = command
        .output()
        .expect("luarocks is installed (tests/run does it)");
    String::from_utf8_lossy_owned(output.stdout)
}

fn wanted(list: &[(&Package, &Method)]) -> WantedPlugins {
    let listed = list
        .iter()
        .map(|(package, method)| (package.plugin.clone(), release(package, method)))
        .collect();
    WantedPlugins {
        listed,
        ..WantedPlugins::default()
    }
}

/// Plain files below `dir`, relative to it.
fn list_files(dir: &Path) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    let mut todo = vec![dir.to_owned()];
    while let Some(next) = todo.pop() {
        for entry in fs::read_dir(&next).into_iter().flatten().flatten() {
            let path = entry.path();
            if entry.file_type().unwrap().is_dir() {
                todo.push(path);
            } else {
                let relative = path.strip_prefix(dir).unwrap();
                found.insert(relative.to_str().unwrap().into());
            }
        }
    }
    found
}

impl Node {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let packages = Packages::open(&dir.path().join("lua"), None).unwrap();
        Self { dir, packages }
    }

    fn path(&self, inner: &str) -> PathBuf {
        self.dir.path().join(inner)
    }

    async fn stage(&self, package: &Package, method: &Method) -> Result<(), Failure> {
        let artifact = Bytes::from(package.to_artifact());
        self.packages
            .stage(&package.plugin, &release(package, method), artifact, None)
            .await
    }

    /// Expects staging to fail with `code`, and returns the failure.
    async fn assert_stage_fails(&self, package: &Package, method: &Method, code: Code) -> Failure {
        let failure = self.stage(package, method).await.unwrap_err();
        assert_eq!(failure.code, code, "{failure}");
        failure
    }

    async fn deploy(&self, list: &[(&Package, &Method)]) -> Result<(), Failure> {
        self.packages.deploy(&wanted(list)).await
    }

    async fn remove(&self, package: &Package, method: &Method) -> Result<(), Failure> {
        let placement = release(package, method).placement();
        self.packages.remove(&package.plugin, &placement).await
    }

    /// Whether the staged files have the release's digest.
    fn is_intact(&self, package: &Package, method: &Method) -> bool {
        let placement = release(package, method).placement();
        self.packages.verify(&package.plugin, &placement)
    }

    fn count_placements(&self, package: &Package) -> usize {
        self.packages
            .stored()
            .get(&package.plugin)
            .map_or(0, BTreeSet::len)
    }

    /// Creates the link directory `gen/<number>`, and returns its link to the first plugin. Also
    /// asserts that `links_exactly` accepts the directory only if it links the placed files.
    fn link_plugin(
        &self,
        number: u64,
        list: &[(&Package, &Method)],
        links: LinkTargets,
    ) -> PathBuf {
        let link_dir = self
            .packages
            .create_link_dir(number, &wanted(list), links)
            .unwrap()
            .unwrap();
        assert_eq!(
            self.packages.links_exactly(&link_dir, &wanted(list)),
            links == LinkTargets::Placed
        );
        link_dir
            .join("kong/plugins")
            .join(list[0].0.plugin.as_str())
    }
}

/// Checks that another user, as Kong's workers are, can read `dir` and the directories above it up
/// to `top`, whatever the agent's umask is.
fn assert_readable(top: &Path, dir: &Path) {
    let top = fs::canonicalize(top).unwrap();
    for step in dir.ancestors().take_while(|d| d.starts_with(&top)) {
        assert_eq!(
            fs::metadata(step).unwrap().permissions().mode() & 0o777,
            0o755,
            "{}",
            step.display()
        );
    }
    for file in list_files(dir) {
        assert_eq!(
            fs::metadata(dir.join(&file)).unwrap().permissions().mode() & 0o777,
            0o644,
            "{file}"
        );
    }
}

#[tokio::test]
async fn methods_in_the_agents_own_directory_place_and_remove() {
    let node = Node::new();
    let methods = [Method::Store, PRIVATE_TREE, PRIVATE_TREE_FROM_SOURCE];
    let package = package("hello_World", "1.2.3-rc1");
    for (number, method) in methods.iter().enumerate() {
        node.stage(&package, method).await.unwrap();
        // Staging again changes nothing.
        node.stage(&package, method).await.unwrap();
        assert_eq!(node.count_placements(&package), 1);
        assert!(node.is_intact(&package, method));

        let link = node.link_plugin(number as u64, &[(&package, method)], LinkTargets::Placed);
        let real_dir = fs::canonicalize(&link).unwrap();
        assert_eq!(list_files(&real_dir).len(), PLUGIN_FILES, "{method}");
        assert_readable(&node.path("lua"), &real_dir);
        if let Method::Luarocks { .. } = method {
            // The plugin is in share/lua/5.1/kong/plugins/NAME of its tree.
            let root = real_dir.ancestors().nth(6).unwrap();
            // LuaRocks lists it in lower case, and with a revision after the version.
            assert!(
                run_luarocks(root, &["list", "--porcelain"])
                    .contains("kong-plugin-hello_world\t1.2.3.rc1-1\t")
            );
        }

        // Removing twice is no error.
        node.remove(&package, method).await.unwrap();
        node.remove(&package, method).await.unwrap();
        assert_eq!(node.count_placements(&package), 0);
        assert!(!real_dir.exists());
    }
    assert_eq!(
        list_files(&node.path("lua")).len(),
        methods.len(),
        "only the links in the link directories are left"
    );
}

#[tokio::test]
async fn a_shared_tree_is_restored_after_install_upgrade_and_removal() {
    for method_for in [shared_tree, shared_tree_from_source] {
        let node = Node::new();
        let root = node.path("tree");
        let method = method_for(&root);
        // A module that kctl did not install is already there.
        let other = root.join("share/lua/5.1/resty/other.lua");
        write_file(&other, "return 1");
        let old = package("hello", "1.0.0");
        let new = package("hello", "1.1.0");
        let plugin_dir = root.join("share/lua/5.1/kong/plugins/hello");

        // Install. Links lead either to the tree, or to the agent's own copy.
        node.stage(&old, &method).await.unwrap();
        assert!(!plugin_dir.exists(), "staging does not touch the tree");
        node.deploy(&[(&old, &method)]).await.unwrap();
        assert_eq!(list_files(&plugin_dir).len(), PLUGIN_FILES);
        assert_readable(&root, &fs::canonicalize(&plugin_dir).unwrap());
        assert_eq!(
            fs::canonicalize(node.link_plugin(1, &[(&old, &method)], LinkTargets::Placed)).unwrap(),
            fs::canonicalize(&plugin_dir).unwrap()
        );
        assert!(
            node.link_plugin(2, &[(&old, &method)], LinkTargets::Staged)
                .canonicalize()
                .unwrap()
                .starts_with(node.path("lua"))
        );

        // Upgrade.
        node.stage(&new, &method).await.unwrap();
        assert!(
            node.packages
                .replaces_loaded_files(&wanted(&[(&new, &method)]), &wanted(&[(&old, &method)]))
        );
        node.deploy(&[(&new, &method)]).await.unwrap();
        let listed = run_luarocks(&root, &["list", "--porcelain"]);
        assert!(listed.contains("\t1.1.0-1\t"), "{listed}");
        assert!(!listed.contains("\t1.0.0-1\t"), "{listed}");

        // Back to the former release. Removing the other one does not touch the files of the
        // installed one.
        node.deploy(&[(&old, &method)]).await.unwrap();
        assert!(
            fs::read_to_string(plugin_dir.join("handler.lua"))
                .unwrap()
                .contains("1.0.0")
        );
        node.remove(&new, &method).await.unwrap();
        assert_eq!(list_files(&plugin_dir).len(), PLUGIN_FILES);

        // Remove. Only the foreign module stays.
        node.remove(&old, &method).await.unwrap();
        assert!(!plugin_dir.exists());
        assert!(!root.join("lib/luarocks/kctl").exists());
        assert_eq!(run_luarocks(&root, &["list", "--porcelain"]), "");
        assert!(other.exists());
        assert_eq!(node.count_placements(&old), 0);
        assert_eq!(node.count_placements(&new), 0);
    }
}

#[tokio::test]
async fn foreign_modules_in_a_tree_are_found_before_anything_changes() {
    let node = Node::new();
    let root = node.path("tree");
    let method = shared_tree(&root);
    let package = package("hello", "1.0.0");
    let plugin_dir = root.join("share/lua/5.1/kong/plugins/hello");

    // A copy by hand.
    fs::create_dir_all(&plugin_dir).unwrap();
    fs::write(plugin_dir.join("handler.lua"), "return 2").unwrap();
    let before = list_files(&root);
    node.assert_stage_fails(&package, &method, Code::MODULE_OWNED_BY)
        .await;
    assert_eq!(list_files(&root), before);
    assert_eq!(node.count_placements(&package), 0);
    fs::remove_dir_all(&plugin_dir).unwrap();

    // Another rock that has one of the modules.
    let sources = node.path("sources");
    fs::create_dir_all(&sources).unwrap();
    fs::write(sources.join("extra.lua"), "return 3").unwrap();
    let spec = "package = \"extras\"\n\
         version = \"1.0-1\"\n\
         source = { url = \"file://x\" }\n\
         build = { type = \"builtin\", modules = { [\"kong.plugins.hello.extra\"] = \
         \"extra.lua\" } }\n";
    fs::write(sources.join("extras-1.0-1.rockspec"), spec).unwrap();
    install_foreign_rock(&root, &sources);
    let before = list_files(&root);
    let failure = node
        .assert_stage_fails(&package, &method, Code::MODULE_OWNED_BY)
        .await;
    assert!(failure.message.contains("extras 1.0-1"), "{failure}");
    assert_eq!(list_files(&root), before);
    run_luarocks(&root, &["remove", "extras"]);

    // Foreign files that were added later stay.
    node.stage(&package, &method).await.unwrap();
    node.deploy(&[(&package, &method)]).await.unwrap();
    fs::write(plugin_dir.join("by-hand.lua"), "return 4").unwrap();
    node.remove(&package, &method).await.unwrap();
    assert_eq!(
        list_files(&plugin_dir),
        BTreeSet::from(["by-hand.lua".to_owned()])
    );
    let notices = node.packages.notices();
    assert_eq!(notices[0].code, Code::FILES_LEFT);
    assert!(notices[0].message.contains("by-hand.lua"), "{notices:?}");
}

#[tokio::test]
async fn interrupted_removals_and_installations_are_finished() {
    let node = Node::new();
    let root = node.path("tree");
    let method = shared_tree(&root);
    let package = package("hello", "1.0.0");
    let plugin_dir = root.join("share/lua/5.1/kong/plugins/hello");
    node.stage(&package, &method).await.unwrap();
    node.deploy(&[(&package, &method)]).await.unwrap();

    // LuaRocks forgot the rock, and half of its files are still there.
    let leftover = fs::read(plugin_dir.join("lib/init.lua")).unwrap();
    run_luarocks(&root, &["remove", "kong-plugin-hello"]);
    fs::create_dir_all(plugin_dir.join("lib")).unwrap();
    fs::write(plugin_dir.join("lib/init.lua"), leftover).unwrap();
    node.remove(&package, &method).await.unwrap();
    assert!(!plugin_dir.exists());

    // An installation lacks a file and LuaRocks's records. Deploying again completes it.
    node.stage(&package, &method).await.unwrap();
    node.deploy(&[(&package, &method)]).await.unwrap();
    fs::remove_file(plugin_dir.join("schema.lua")).unwrap();
    fs::remove_dir_all(root.join("lib/luarocks/rocks-5.1/kong-plugin-hello")).unwrap();
    node.deploy(&[(&package, &method)]).await.unwrap();
    assert_eq!(list_files(&plugin_dir).len(), PLUGIN_FILES);
}

/// Lua code that makes LuaRocks count its changes to the disk in the file `done`. It kills LuaRocks
/// right before change number N, if the file `die_at` contains N.
///
/// A change is a rename, a removal, a file opened for writing, or a shell command. A command whose
/// output LuaRocks discards counts only if it runs `rm`.
const CRASH_HOOK: &str = r#"
local here = os.getenv("HOOK_DIR")
local execute, open = os.execute, io.open
local function number(name)
   local file = open(here .. "/" .. name)
   local found = file and tonumber(file:read("*l"))
   if file then file:close() end
   return found
end
local die_at = number("die_at")
local function count_change(what)
   local done = (number("done") or 0) + 1
   local file = open(here .. "/done", "w")
   file:write(done, "\n", what, "\n")
   file:close()
   if done == die_at then execute("kill -9 $PPID") end
end
local function changes(name, what)
   return name ~= "open" and (name ~= "execute" or not what:find(" 1> /dev/null 2> /dev/null$") or what:find(" && rm"))
end
for _, name in ipairs { "rename", "remove", "execute" } do
   local call = os[name]
   os[name] = function(what, ...)
      if changes(name, what or "") then count_change(name .. " " .. tostring(what)) end
      return call(what, ...)
   end
end
io.open = function(path, mode)
   if mode and mode:find("[wa]") then count_change("open " .. path) end
   return open(path, mode)
end
"#;

/// A tree with a foreign rock in it, and a LuaRocks that crashes at a given change.
struct CrashingLuarocks {
    node: Node,
    tree: PathBuf,
    /// The files of the tree before kctl has touched it.
    foreign_files: BTreeSet<String>,
}

impl CrashingLuarocks {
    fn new() -> Self {
        let mut node = Node::new();

        // Wrap both programs in scripts that load the hook first.
        let dir = node.path("bin");
        fs::create_dir_all(&dir).unwrap();
        fs::write(dir.join("crash_hook.lua"), CRASH_HOOK).unwrap();
        for bin in ["luarocks", "luarocks-admin"] {
            let program = std::env::split_paths(&std::env::var_os("PATH").unwrap())
                .find(|d| d.join(bin).is_file());
            let program = program
                .expect("LuaRocks is installed (tests/run does it)")
                .join(bin);
            let dir = dir.display();
            let program = program.display();
            let script = format!(
                "#!/bin/sh\n\
                 HOOK_DIR={dir} exec lua -e 'dofile(\"{dir}/crash_hook.lua\")' {program} \
                 \"$@\"\n"
            );
            let path = node.path("bin").join(bin);
            fs::write(&path, script).unwrap();
            fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
        }
        node.packages = Packages::open(&node.path("crashing"), Some(dir.join("luarocks"))).unwrap();

        let tree = node.path("tree");
        let sources = node.path("sources");
        fs::create_dir_all(&sources).unwrap();
        fs::write(sources.join("other.lua"), "return 3").unwrap();
        let spec = "package = \"other\"\n\
             version = \"1.0-1\"\n\
             source = { url = \"file://x\" }\n\
             build = { type = \"builtin\", modules = { [\"kong.plugins.other.handler\"] = \
             \"other.lua\" } }\n";
        fs::write(sources.join("other-1.0-1.rockspec"), spec).unwrap();
        install_foreign_rock(&tree, &sources);
        let foreign_files = list_files(&tree);
        Self {
            node,
            tree,
            foreign_files,
        }
    }

    /// Resets the count, and lets LuaRocks crash before the change with this number, or never.
    fn crash_before(&self, change_number: Option<u32>) {
        let path = |name: &str| self.node.path("bin").join(name);
        let _ = fs::remove_file(path("done"));
        match change_number {
            Some(change_number) => fs::write(path("die_at"), change_number.to_string()).unwrap(),
            None => drop(fs::remove_file(path("die_at"))),
        }
    }

    /// What LuaRocks was about to do when it died.
    fn last_change(&self) -> String {
        fs::read_to_string(self.node.path("bin/done"))
            .unwrap_or_default()
            .replace('\n', " ")
    }

    async fn install(&self, package: &Package) -> Result<(), Failure> {
        let method = shared_tree(&self.tree);
        self.node.stage(package, &method).await?;
        self.node.deploy(&[(package, &method)]).await
    }

    /// Checks that the tree has the unchanged foreign rock and, of our plugin, only this release.
    fn assert_tree_has(&self, package: Option<&Package>, context: &str) {
        let listed = run_luarocks(&self.tree, &["list", "--porcelain"]);
        let own_rocks: Vec<&str> = listed
            .lines()
            .filter(|l| !l.starts_with("other\t1.0-1\t"))
            .collect();
        assert_eq!(
            listed.lines().count(),
            own_rocks.len() + 1,
            "{context}: {listed}"
        );
        match package {
            None => {
                assert!(own_rocks.is_empty(), "{context}: {listed}");
                assert_eq!(list_files(&self.tree), self.foreign_files, "{context}");
            }
            Some(package) => {
                let line = format!("kong-plugin-hello\t{}-1\t", package.version);
                assert_eq!(own_rocks.len(), 1, "{context}: {listed}");
                assert!(own_rocks[0].starts_with(&line), "{context}: {listed}");
                let method = shared_tree(&self.tree);
                assert!(self.node.is_intact(package, &method), "{context}");
                let plugin_dir = self.tree.join("share/lua/5.1/kong/plugins/hello");
                assert_eq!(list_files(&plugin_dir).len(), PLUGIN_FILES, "{context}");
            }
        }
    }
}

#[derive(Clone, Copy, Debug)]
enum Change {
    Install,
    Upgrade,
    Remove,
}

/// LuaRocks dies before each of its changes to the disk in turn. A retry must then end as if
/// nothing had happened.
///
/// To save time, only every third change is tried unless `KCTL_TEST_ALL_POINTS` is set.
async fn crash_before_each_change(change: Change) {
    let fixture = CrashingLuarocks::new();
    let old = package("hello", "1.0.0");
    let new = package("hello", "2.0.0");
    let method = shared_tree(&fixture.tree);
    let wants_all_points = std::env::var_os("KCTL_TEST_ALL_POINTS").is_some();
    let step = if wants_all_points { 1 } else { 3 };
    for change_number in (1..).step_by(step) {
        let (before, after) = match change {
            Change::Install => (None, Some(&old)),
            Change::Upgrade => (Some(&old), Some(&new)),
            Change::Remove => (Some(&old), None),
        };
        if let Some(before) = before {
            fixture.install(before).await.unwrap();
        }
        let run_change = async || match after {
            Some(after) => fixture.install(after).await,
            None => fixture.node.remove(&old, &method).await,
        };

        fixture.crash_before(Some(change_number));
        let first_try = run_change().await;
        let context = format!("{change:?}, crash before change {}", fixture.last_change());
        fixture.crash_before(None);
        if first_try.is_err() {
            run_change()
                .await
                .unwrap_or_else(|failure| panic!("{context}: {failure}"));
        }
        fixture.assert_tree_has(after, &context);

        // Clean up for the next round. That has to work after a crash too.
        for package in [&new, &old] {
            fixture
                .node
                .remove(package, &method)
                .await
                .unwrap_or_else(|failure| panic!("{context}, removal: {failure}"));
        }
        fixture.assert_tree_has(None, &context);

        // If the first try worked, LuaRocks makes fewer changes than this, so the test is over.
        if first_try.is_ok() {
            // A much lower number would mean that the hook does not work.
            assert!(
                change_number > 5,
                "LuaRocks does more than {change_number} things"
            );
            return;
        }
    }
}

#[tokio::test]
async fn an_installation_survives_crashes_of_luarocks() {
    crash_before_each_change(Change::Install).await;
}

#[tokio::test]
async fn an_upgrade_survives_crashes_of_luarocks() {
    crash_before_each_change(Change::Upgrade).await;
}

#[tokio::test]
async fn a_removal_survives_crashes_of_luarocks() {
    crash_before_each_change(Change::Remove).await;
}

#[tokio::test]
async fn nodes_of_one_machine_may_share_a_tree() {
    let one = Node::new();
    let two = Node::new();
    let root = one.path("tree");
    let method = shared_tree(&root);
    let package = package("hello", "1.0.0");
    let plugin_dir = root.join("share/lua/5.1/kong/plugins/hello");
    for node in [&one, &two] {
        node.stage(&package, &method).await.unwrap();
        node.deploy(&[(&package, &method)]).await.unwrap();
    }

    one.remove(&package, &method).await.unwrap();
    assert_eq!(
        list_files(&plugin_dir).len(),
        PLUGIN_FILES,
        "the other node still needs it"
    );
    two.remove(&package, &method).await.unwrap();
    assert!(!plugin_dir.exists());
}

#[tokio::test]
async fn the_same_release_can_change_its_method() {
    let node = Node::new();
    let root = node.path("tree");
    let package = package("hello", "1.0.0");
    let plugin_dir = root.join("share/lua/5.1/kong/plugins/hello");
    let from_rock = shared_tree(&root);
    let from_source = shared_tree_from_source(&root);
    for method in [&Method::Store, &from_rock, &from_source] {
        node.stage(&package, method).await.unwrap();
        node.deploy(&[(&package, method)]).await.unwrap();
    }
    assert_eq!(node.count_placements(&package), 3);

    // The tree keeps the files until both of its placements are removed.
    node.remove(&package, &from_rock).await.unwrap();
    assert_eq!(
        list_files(&plugin_dir).len(),
        PLUGIN_FILES,
        "it is still there by the other method"
    );
    node.remove(&package, &from_source).await.unwrap();
    assert!(!plugin_dir.exists());
    assert!(node.is_intact(&package, &Method::Store));
}

#[tokio::test]
async fn an_unwritable_tree_is_an_error() {
    let node = Node::new();
    let package = package("hello", "1.0.0");
    // Not even root can make a directory below a file.
    fs::write(node.path("file"), "").unwrap();
    let method = shared_tree(&node.path("file/tree"));
    node.assert_stage_fails(&package, &method, Code::TREE_NOT_WRITABLE)
        .await;
    assert_eq!(node.count_placements(&package), 0);
}

#[tokio::test]
async fn a_missing_luarocks_is_an_error() {
    let mut node = Node::new();
    node.packages = Packages::open(&node.path("lua"), Some("/nowhere/luarocks".into())).unwrap();
    let package = package("hello", "1.0.0");
    for method in [PRIVATE_TREE, shared_tree(&node.path("tree"))] {
        node.assert_stage_fails(&package, &method, Code::LUAROCKS_NOT_FOUND)
            .await;
    }
    assert_eq!(node.count_placements(&package), 0);
}

#[tokio::test]
async fn files_placed_by_hand_are_compared_linked_and_never_changed() {
    let node = Node::new();
    let package = package("hello", "1.0.0");
    let root = node.path("by-hand");
    let plugin_dir = root.join("kong/plugins/hello");
    for file in &package.files {
        write_file(&plugin_dir.join(&file.entry.path), &file.bytes);
    }
    let in_dir = |dir: &Path| Method::Path {
        dir: Some(dir.to_str().unwrap().into()),
    };

    // The method names the Lua root, or the plugin's directory itself.
    for (number, method) in [in_dir(&root), in_dir(&plugin_dir)].iter().enumerate() {
        node.stage(&package, method).await.unwrap();
        let link = node.link_plugin(number as u64, &[(&package, method)], LinkTargets::Placed);
        assert_eq!(
            link.canonicalize().unwrap(),
            plugin_dir.canonicalize().unwrap()
        );
        node.remove(&package, method).await.unwrap();
        assert_eq!(list_files(&plugin_dir).len(), PLUGIN_FILES);
        assert_eq!(node.count_placements(&package), 0);
    }

    // Without a directory, the agent searches the Lua path.
    let on_lua_path = Method::Path { dir: None };
    let lua_path = format!("/nowhere/?.lua;{}/?.lua", root.display());
    let artifact = Bytes::from(package.to_artifact());
    node.packages
        .stage(
            &package.plugin,
            &release(&package, &on_lua_path),
            artifact,
            Some(&lua_path),
        )
        .await
        .unwrap();
    assert!(node.is_intact(&package, &on_lua_path));

    // Changed files are noticed and named.
    fs::write(plugin_dir.join("schema.lua"), "return 7").unwrap();
    fs::write(plugin_dir.join("more.lua"), "return 8").unwrap();
    assert!(!node.is_intact(&package, &on_lua_path));
    let failure = node
        .assert_stage_fails(&package, &in_dir(&root), Code::PATH_DIFFERS)
        .await;
    let differences = "more.lua is not part of the release, schema.lua has different content";
    assert!(failure.message.contains(differences), "{failure}");

    // The plugin is not found in a wrong directory, or without a Lua path.
    for method in [in_dir(&node.path("nowhere")), on_lua_path] {
        node.assert_stage_fails(&package, &method, Code::PATH_NOT_FOUND)
            .await;
    }
}

#[tokio::test]
async fn a_slot_from_a_kctl_without_install_methods_counts_as_method_store() {
    let node = Node::new();
    let package = package("hello", "1.0.0");
    // A slot is the agent's directory for one placement. This one has no record of its method.
    let slot = node
        .path("lua/store/hello")
        .join(package.digest().hex())
        .join("kong/plugins/hello");
    for file in &package.files {
        write_file(&slot.join(&file.entry.path), &file.bytes);
    }
    let placement = release(&package, &Method::Store).placement();
    assert!(node.packages.stored()[&package.plugin].contains(&placement));
    assert!(node.packages.verify(&package.plugin, &placement));
}

/// Adds the module `resty.foo`, which lies outside the plugin's own directory.
fn with_extra_module(package: Package, content: &str) -> Package {
    let version = package.version.clone();
    let extras = vec![("resty/foo.lua".to_owned(), content.as_bytes().to_vec())];
    let mut package = package.with_extras(extras).unwrap();
    package.version = version;
    package
}

#[tokio::test]
async fn every_method_places_links_and_removes_modules_beside_a_plugin() {
    let node = Node::new();
    let root = node.path("tree");
    let by_hand = node.path("by-hand");
    let package = with_extra_module(package("hello", "1.0.0"), "return 1");
    for (path, bytes) in package.installed_files() {
        write_file(&by_hand.join(path), bytes);
    }
    let path_method = Method::Path {
        dir: Some(by_hand.to_str().unwrap().into()),
    };
    let methods = [
        Method::Store,
        PRIVATE_TREE,
        PRIVATE_TREE_FROM_SOURCE,
        shared_tree(&root),
        shared_tree_from_source(&root),
        path_method.clone(),
    ];

    for (number, method) in methods.iter().enumerate() {
        node.stage(&package, method).await.unwrap();
        node.deploy(&[(&package, method)]).await.unwrap();
        assert!(node.is_intact(&package, method), "{method}");

        // Both kinds of link directory have the module. Each directory needs its own number.
        let list = [(&package, method)];
        for (link_dir_number, links) in [
            (10 + number, LinkTargets::Staged),
            (20 + number, LinkTargets::Placed),
        ] {
            let link_dir = node
                .packages
                .create_link_dir(link_dir_number as u64, &wanted(&list), links)
                .unwrap()
                .unwrap();
            assert_eq!(
                fs::read_to_string(link_dir.join("resty/foo.lua")).unwrap(),
                "return 1",
                "{method}"
            );
        }

        node.remove(&package, method).await.unwrap();
        assert_eq!(node.count_placements(&package), 0);
        assert!(!root.join("share/lua/5.1/resty").exists(), "{method}");
    }
    // The method `path` leaves the user's files in place.
    assert_eq!(
        fs::read_to_string(by_hand.join("resty/foo.lua")).unwrap(),
        "return 1"
    );

    // Files placed by hand are compared as a whole.
    fs::write(by_hand.join("resty/foo.lua"), "return 2").unwrap();
    node.assert_stage_fails(&package, &path_method, Code::PATH_DIFFERS)
        .await;

    // In a tree, a foreign module is not overwritten.
    let other = root.join("share/lua/5.1/resty/foo.lua");
    write_file(&other, "return 3");
    node.assert_stage_fails(&package, &shared_tree(&root), Code::MODULE_OWNED_BY)
        .await;
    assert_eq!(fs::read_to_string(other).unwrap(), "return 3");
}

#[tokio::test]
async fn plugins_may_share_a_module_only_if_its_content_is_equal() {
    let node = Node::new();
    let store = Method::Store;
    let one = with_extra_module(package("one", "1.0.0"), "return 1");
    let two = with_extra_module(package("two", "1.0.0"), "return 1");
    let three = with_extra_module(package("three", "1.0.0"), "return 3");
    for package in [&one, &two, &three] {
        node.stage(package, &store).await.unwrap();
    }

    // `one` and `two` have the same content in their module.
    let link_dir = node
        .packages
        .create_link_dir(
            1,
            &wanted(&[(&one, &store), (&two, &store)]),
            LinkTargets::Placed,
        )
        .unwrap()
        .unwrap();
    assert!(link_dir.join("resty/foo.lua").exists());
    assert!(
        node.packages
            .links_exactly(&link_dir, &wanted(&[(&one, &store), (&two, &store)]))
    );

    // `three` has other content.
    let failure = node
        .packages
        .create_link_dir(
            2,
            &wanted(&[(&one, &store), (&three, &store)]),
            LinkTargets::Placed,
        )
        .unwrap_err();
    assert_eq!(failure.code, Code::MODULE_CONFLICT);
    assert!(!node.path("lua/gen/2").exists());
}

#[tokio::test]
async fn a_link_dir_can_hide_a_plugin() {
    let node = Node::new();
    let root = node.path("tree");
    let method = shared_tree(&root);
    let package = with_extra_module(package("hello", "1.0.0"), "return 1");
    node.stage(&package, &method).await.unwrap();
    node.deploy(&[(&package, &method)]).await.unwrap();
    let placement = release(&package, &method).placement();
    assert!(
        node.packages
            .removal_affects_shared_tree(&package.plugin, &placement)
    );

    // Each module of the release gets a stub that fails like a missing module.
    let hidden = node
        .packages
        .create_link_dir_hiding(1, &WantedPlugins::default(), &package.plugin, &placement)
        .unwrap();
    for (file, module) in [
        (
            "kong/plugins/hello/handler.lua",
            "kong.plugins.hello.handler",
        ),
        ("kong/plugins/hello/lib/init.lua", "kong.plugins.hello.lib"),
        ("resty/foo.lua", "resty.foo"),
    ] {
        let stub = fs::read_to_string(hidden.join(file)).unwrap();
        assert!(
            stub.contains(&format!("module '{module}' not found")),
            "{stub}"
        );
    }
}

async fn install_in_preview(
    preview: &mut Preview<'_>,
    announced: &Package,
    sent: &Package,
) -> Result<(), Failure> {
    let artifact = Bytes::from(sent.to_artifact());
    let release = release(announced, &Method::Store);
    preview
        .install(&announced.plugin, &release, artifact.into())
        .await
}

#[tokio::test]
async fn a_preview_links_running_and_coming_releases_and_leaves_nothing_behind() {
    let node = Node::new();
    let running = package("running", "1.0.0");
    let coming = package("coming", "1.0.0");
    node.stage(&running, &Method::Store).await.unwrap();
    let files_before = list_files(&node.path("lua"));
    let proven = ProvenPlugins {
        plugins: wanted(&[(&running, &Method::Store)]),
        users_lua_path: String::new(),
    };

    let mut preview = Preview::create(&node.packages, &proven).unwrap();
    install_in_preview(&mut preview, &coming, &coming)
        .await
        .unwrap();
    let link_dir = preview.link().unwrap().plugins.link_dir.unwrap();
    assert!(link_dir.join("kong/plugins/running/handler.lua").is_file());
    assert!(link_dir.join("kong/plugins/coming/handler.lua").is_file());
    assert!(!node.packages.stored().contains_key(&coming.plugin));

    drop(preview);
    assert_eq!(list_files(&node.path("lua")), files_before);
}

#[tokio::test]
async fn a_preview_rejects_an_artifact_with_another_digest() {
    let node = Node::new();
    let proven = ProvenPlugins::default();
    let mut preview = Preview::create(&node.packages, &proven).unwrap();
    let result =
        install_in_preview(&mut preview, &package("p", "1.0.0"), &package("p", "2.0.0")).await;
    assert_eq!(result.unwrap_err().code, Code::DIGEST_MISMATCH);
}

#[test]
fn a_preview_hides_a_removed_plugin_that_was_installed_by_hand() {
    let node = Node::new();
    write_file(&node.path("own/kong/plugins/p/handler.lua"), "return {}");
    let proven = ProvenPlugins {
        plugins: WantedPlugins::default(),
        users_lua_path: node.path("own/?.lua").display().to_string(),
    };
    let mut preview = Preview::create(&node.packages, &proven).unwrap();
    preview.remove(&name("p")).unwrap();
    let link_dir = preview.link().unwrap().plugins.link_dir.unwrap();
    let handler = fs::read_to_string(link_dir.join("kong/plugins/p/handler.lua")).unwrap();
    assert!(handler.contains("not found"), "{handler}");
}

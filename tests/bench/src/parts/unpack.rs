//! Compares how kctl places a rock (read, check, write, sync, hash again) with `luarocks install` of the same rock.
//!
//! No command does only that, so this calls the libraries of kctl in this process.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use bytes::Bytes;
use kctl_node_agent::packages::Packages;
use kctl_package::{LoadOptions, NoEvaluator, Package, load, rock};
use kctl_shared::spec::ReleaseRef;

use crate::harness;
use crate::harness::figures::{median, millis};
use crate::harness::plugin;
use crate::harness::report::{Report, Target};

/// How many times as fast as LuaRocks kctl must be.
const TARGET: Target = Target::AtLeast(20.0);
/// A file system in memory, where syncing costs nothing.
const NO_DISK: &str = "/dev/shm";

/// Measures `rounds` of each in turns.
pub fn run(report: &mut Report, rounds: usize) {
    if Command::new("luarocks").arg("--version").output().is_err() {
        return report.skip("All figures", "there is no luarocks on the PATH");
    }

    let sources = harness::directory("kctl-bench-rock-");
    let directory = plugin::write(sources.path(), "1.0.0");
    let package = load(&directory, &LoadOptions::default(), &NoEvaluator).unwrap();
    let file = sources
        .path()
        .join(format!("{}.all.rock", rock::stem(&package)));
    std::fs::write(&file, rock::rock(&package).unwrap()).unwrap();

    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let places = [
        ("on disk", std::env::temp_dir(), Some(TARGET)),
        ("in memory", NO_DISK.into(), None),
    ];
    for (place, within, target) in places.into_iter().filter(|(_, within, _)| within.is_dir()) {
        let (native, luarocks) = runtime.block_on(compare(&file, &package, &within, rounds));
        report.figure(
            &format!("Placing a rock {place} (library call)"),
            native,
            "ms",
        );
        report.check(
            &format!("`luarocks install` {place} ÷ that"),
            luarocks / native,
            "×",
            target,
        );
    }
}

/// The median milliseconds of kctl and of LuaRocks.
async fn compare(file: &Path, package: &Package, within: &Path, rounds: usize) -> (f64, f64) {
    let mut native = Vec::new();
    let mut luarocks = Vec::new();
    for _ in 0..=rounds {
        let temp = tempfile::Builder::new()
            .prefix("kctl-bench-")
            .tempdir_in(within)
            .unwrap();
        native.push(placed(file, package, &temp.path().join("native")).await);
        luarocks.push(installed(file, temp.path()));
    }
    // The first round of each only warms the caches up.
    (median(&native[1..]), median(&luarocks[1..]))
}

/// Milliseconds that kctl takes from the rock to a release in the store.
async fn placed(file: &Path, package: &Package, root: &Path) -> f64 {
    let packages = Packages::open(root, None).unwrap();
    let start = Instant::now();
    let read = load(file, &LoadOptions::default(), &NoEvaluator).unwrap();
    let release = ReleaseRef::new(package.version.as_str(), read.digest());
    packages
        .stage(
            &read.plugin,
            &release,
            Bytes::from(read.to_artifact()),
            None,
        )
        .await
        .unwrap();
    let took = millis(start.elapsed());
    assert_eq!(read.digest(), package.digest());
    took
}

/// Milliseconds that `luarocks install` takes, into a tree of its own.
fn installed(file: &Path, temp: &Path) -> f64 {
    let (tree, config): (PathBuf, PathBuf) = (temp.join("tree"), temp.join("config.lua"));
    std::fs::write(&config, "rocks_servers = {}\n").unwrap();
    let mut command = Command::new("luarocks");
    command
        .args(["--lua-version=5.1", "install", "--deps-mode=none", "--tree"])
        .args([&tree, file])
        .env("LUAROCKS_CONFIG", &config)
        .env("HOME", temp)
        .current_dir(temp);
    let start = Instant::now();
    let ended = command.output().unwrap();
    let took = millis(start.elapsed());
    assert!(ended.status.success(), "{ended:?}");
    assert!(
        tree.join("share/lua/5.1/kong/plugins")
            .join(plugin::NAME)
            .join("schema.lua")
            .is_file()
    );
    took
}

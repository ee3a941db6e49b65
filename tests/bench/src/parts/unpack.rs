//! Compares how kctl places a rock (read, check, write, sync, hash again) with `luarocks install`
//! of the same rock.
//!
//! No command does only that, so this calls the libraries of kctl in this process.

use std::path::Path;
use std::process::Command;
use std::time::Instant;

use bytes::Bytes;
use kctl_node_agent::packages::Packages;
use kctl_package::{LoadOptions, NoEvaluator, Package, load, rock};
use kctl_protocol::spec::ReleaseRef;

use crate::harness;
use crate::harness::figures::{median, millis};
use crate::harness::plugin;
use crate::harness::report::{Report, Target};

/// How many times as fast as LuaRocks kctl must be.
const TARGET: Target = Target::AtLeast(20.0);
/// A file system in memory, where syncing costs nothing.
const MEMORY_DIR: &str = "/dev/shm";

/// Measures `rounds` of each in turns.
pub fn run(report: &mut Report, rounds: usize) {
    if Command::new("luarocks").arg("--version").output().is_err() {
        return report.skip("All figures", "there is no luarocks on the PATH");
    }

    let sources = harness::create_temp_dir("kctl-bench-rock-");
    let directory = plugin::write(sources.path(), "1.0.0");
    let package = load(&directory, &LoadOptions::default(), &NoEvaluator).unwrap();
    let rock_file = sources
        .path()
        .join(format!("{}.all.rock", rock::stem(&package)));
    std::fs::write(&rock_file, rock::write_rock(&package).unwrap()).unwrap();

    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let places = [
        ("on disk", std::env::temp_dir(), Some(TARGET)),
        ("in memory", MEMORY_DIR.into(), None),
    ];
    for (place, parent_dir, target) in places {
        if !parent_dir.is_dir() {
            continue;
        }
        let (kctl_ms, luarocks_ms) =
            runtime.block_on(compare(&rock_file, &package, &parent_dir, rounds));
        report.figure(
            &format!("Placing a rock {place} (library call)"),
            kctl_ms,
            "ms",
        );
        report.check(
            &format!("`luarocks install` {place} ÷ that"),
            luarocks_ms / kctl_ms,
            "×",
            target,
        );
    }
}

/// The median milliseconds of kctl and of LuaRocks.
async fn compare(
    rock_file: &Path,
    package: &Package,
    parent_dir: &Path,
    rounds: usize,
) -> (f64, f64) {
    let mut kctl_ms = Vec::new();
    let mut luarocks_ms = Vec::new();
    for _ in 0..=rounds {
        let temp = tempfile::Builder::new()
            .prefix("kctl-bench-")
            .tempdir_in(parent_dir)
            .unwrap();
        kctl_ms.push(time_kctl(rock_file, package, &temp.path().join("native")).await);
        luarocks_ms.push(time_luarocks(rock_file, temp.path()));
    }
    // The first round of each only warms the caches up.
    (median(&kctl_ms[1..]), median(&luarocks_ms[1..]))
}

/// Milliseconds that kctl takes from the rock to a release in the store.
async fn time_kctl(rock_file: &Path, package: &Package, root: &Path) -> f64 {
    let packages = Packages::open(root, None).unwrap();
    let start = Instant::now();
    let loaded_package = load(rock_file, &LoadOptions::default(), &NoEvaluator).unwrap();
    let release = ReleaseRef::new(package.version.as_str(), loaded_package.digest());
    packages
        .stage(
            &loaded_package.plugin,
            &release,
            Bytes::from(loaded_package.to_artifact()),
            None,
        )
        .await
        .unwrap();
    let elapsed_ms = millis(start.elapsed());
    assert_eq!(loaded_package.digest(), package.digest());
    elapsed_ms
}

/// Milliseconds that `luarocks install` takes, into a tree of its own.
fn time_luarocks(rock_file: &Path, temp: &Path) -> f64 {
    let tree = temp.join("tree");
    let config = temp.join("config.lua");
    std::fs::write(&config, "rocks_servers = {}\n").unwrap();
    let mut command = Command::new("luarocks");
    command
        .args(["--lua-version=5.1", "install", "--deps-mode=none", "--tree"])
        .args([&tree, rock_file])
        .env("LUAROCKS_CONFIG", &config)
        .env("HOME", temp)
        .current_dir(temp);

    let start = Instant::now();
    let output = command.output().unwrap();
    let elapsed_ms = millis(start.elapsed());

    assert!(output.status.success(), "{output:?}");
    assert!(
        tree.join("share/lua/5.1/kong/plugins")
            .join(plugin::NAME)
            .join("schema.lua")
            .is_file()
    );
    elapsed_ms
}

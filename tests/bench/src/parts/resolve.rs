//! Measures how fast kctl resolves a plugin with two dependencies, compared with
//! `luarocks install`. The rocks server is local, with a manifest as large as that of the public
//! server.

use std::fmt::Write as _;
use std::path::Path;
use std::process::Command;
use std::time::Instant;

use kctl_tests::cluster::kctl_binary;
use kctl_tests::rocks::{TestRock, WebServer};

use crate::harness;
use crate::harness::figures::{median, millis};
use crate::harness::report::{Report, Target};

/// Milliseconds from the start of kctl to the packed release.
const TARGET: Target = Target::AtMost(1000.0);
/// With these, the manifest has about 250,000 lines, somewhat more than that of the public server.
const ROCKS: usize = 5_000;
const VERSIONS: usize = 7;

/// Measures `rounds` of each in turns, every one with an empty cache.
pub fn run(report: &mut Report, rounds: usize) {
    let directory = harness::create_temp_dir("kctl-bench-rocks-");
    let lines = write_server(directory.path());
    let server = WebServer::start(directory.path(), None);
    let has_luarocks = Command::new("luarocks").arg("--version").output().is_ok();

    let mut kctl_times = Vec::new();
    let mut luarocks_times = Vec::new();
    for _ in 0..=rounds {
        let pack = [
            "plugin",
            "pack",
            "kong-plugin-bench",
            "--no-lint",
            "--rocks-server",
            &server.url,
        ];
        kctl_times.push(measure(&kctl_binary(), &pack));
        if has_luarocks {
            let install = [
                "install",
                "kong-plugin-bench",
                "--tree",
                "tree",
                "--only-server",
                &server.url,
            ];
            luarocks_times.push(measure("luarocks".as_ref(), &install));
        }
    }

    // The first round only warms the system's caches up.
    let what = format!("`kctl plugin pack NAME`, manifest of {lines} lines");
    report.check(&what, median(&kctl_times[1..]), "ms", TARGET);
    if has_luarocks {
        report.figure(
            "`luarocks install NAME`",
            median(&luarocks_times[1..]),
            "ms",
        );
    }
}

/// Writes the rocks, and a manifest in the layout of LuaRocks. Returns the number of its lines.
fn write_server(directory: &Path) -> usize {
    let rocks = [
        TestRock::plugin(
            "bench",
            "1.0.0-1",
            &["lua >= 5.1", "middle ~> 2"],
            Some("middle"),
        ),
        TestRock::library("middle", "2.1-1", &["bottom"]),
        TestRock::library("bottom", "0.3-1", &[]),
    ];
    let mut manifest = String::from("commands = {}\nmodules = {}\nrepository = {\n");
    for rock in &rocks {
        rock.publish(directory);
        writeln!(
            manifest,
            "   [{:?}] = {{ [{:?}] = {{ {{ arch = \"src\" }} }} }},",
            rock.name, rock.version
        )
        .unwrap();
    }

    // These rocks only make the manifest large; they have no files.
    for rock in 0..ROCKS {
        writeln!(manifest, "   [\"lua-resty-other-{rock}\"] = {{").unwrap();
        for version in 0..VERSIONS {
            let files = "{\n            \
                         arch = \"rockspec\"\n         \
                         }, {\n            \
                         arch = \"src\"\n         \
                         }";
            writeln!(
                manifest,
                "      [\"1.{version}.0-1\"] = {{\n         {files}\n      }},"
            )
            .unwrap();
        }
        manifest.push_str("   },\n");
    }
    manifest.push_str("}\n");

    // `publish` wrote a small manifest in JSON. Only the large one may be served.
    std::fs::remove_file(directory.join("manifest-5.1.json")).unwrap();
    std::fs::write(directory.join("manifest-5.1"), &manifest).unwrap();
    manifest.lines().count()
}

/// Runs a program with an empty home directory, and so without a cache. Returns its milliseconds.
fn measure(program: &Path, args: &[&str]) -> f64 {
    let home = tempfile::tempdir().unwrap();
    let mut command = Command::new(program);
    command
        .args(args)
        .current_dir(home.path())
        .env_clear()
        .env("HOME", home.path());
    command.env("PATH", std::env::var_os("PATH").unwrap_or_default());

    let start = Instant::now();
    let output = command.output().unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    millis(start.elapsed())
}

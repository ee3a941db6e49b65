//! Describes what a run measures, and on which hardware.

use std::path::Path;
use std::process::Command;

use kctl_tests::cluster::kctl_binary;
use procfs::{CpuInfo, Current as _, Meminfo};

#[derive(Debug, Default)]
pub struct Machine {
    /// The hardware and the programs, as a Markdown list.
    pub details: String,
    /// A few words for the README.
    pub summary: String,
}

/// `kong` is the real Kong, if there is one.
pub fn describe(kong: Option<&Path>) -> Machine {
    let cores = std::thread::available_parallelism().map_or(0, usize::from);
    let cpu = CpuInfo::current().unwrap();
    let model = cpu.model_name(0).unwrap_or("an unknown processor");
    let gib = Meminfo::current().unwrap().mem_total as f64 / f64::from(1 << 30);
    let kernel = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let modes =
        std::fs::read_to_string("/sys/kernel/mm/transparent_hugepage/enabled").unwrap_or_default();
    // The kernel puts the active mode in brackets: `always [madvise] never`.
    let huge_pages = modes.split(['[', ']']).nth(1).unwrap_or("never");

    let kctl = kctl_binary();
    let mib = kctl.metadata().unwrap().len() as f64 / f64::from(1 << 20);
    let version = first_line(&kctl, "--version").unwrap_or_default();
    let kong = match kong {
        Some(kong) => first_line(kong, "version").unwrap_or_default(),
        None => "the stand-in".into(),
    };
    let etcd = find_version("etcd");
    let luarocks = find_version("luarocks");

    let details = format!(
        "- Machine: {cores} cores of {model}, {gib:.0} GiB, Linux {}, transparent huge pages: \
         {huge_pages}\n\
         - Programs: {version} ({mib:.1} MiB); Kong: {kong}; etcd: {etcd}; LuaRocks: {luarocks}\n",
        kernel.trim()
    );
    Machine {
        details,
        summary: format!("{version}, Kong {kong}, {cores} cores"),
    }
}

fn find_version(program: &str) -> String {
    let line = first_line(Path::new(program), "--version").unwrap_or_default();
    line.split_whitespace()
        .next_back()
        .unwrap_or("none")
        .to_owned()
}

/// The first line that a program prints; `None` if it does not run or fails.
pub fn first_line(program: &Path, argument: &str) -> Option<String> {
    let output = Command::new(program)
        .arg(argument)
        .output()
        .ok()
        .filter(|output| output.status.success())?;
    String::from_utf8_lossy(&output.stdout)
        .lines()
        .next()
        .map(str::to_owned)
}

//! Memory of an idle agent and member, after an install and again after an upgrade and a removal.

use kctl_tests::Cluster;
use kctl_tests::resources::field;
use serde_json::Value;

use crate::harness::plugin;
use crate::harness::report::{Report, Target};

/// An agent's resident memory, in MiB.
const AGENT: Target = Target::AtMost(15.0);

/// Resident memory in MiB.
#[derive(Clone, Copy, Debug)]
struct Resident {
    all: f64,
    /// Heap and stacks. The rest are pages of the executable and of libraries, which the kernel can drop and read again.
    anonymous: f64,
}

impl Resident {
    fn of(pid: &Value) -> Self {
        let mib = |key| field(&pid.to_string(), key) as f64 / 1024.0;
        Self {
            all: mib("VmRSS"),
            anonymous: mib("RssAnon"),
        }
    }

    fn max(self, other: Self) -> Self {
        if other.all > self.all { other } else { self }
    }
}

/// Starts a cluster, changes plugins and reads the memory of its processes.
pub fn run(report: &mut Report) {
    let cluster = Cluster::start(1, 1);
    let pids = [
        cluster.nodes()[0]["agent_pid"].clone(),
        cluster.members()[0]["pid"].clone(),
    ];
    let install = |version| {
        cluster
            .install(&plugin::write(cluster.temp(), version))
            .ok()
    };

    install("1.0.0");
    let first = pids.each_ref().map(Resident::of);
    install("2.0.0");
    cluster.remove(plugin::NAME).ok();
    let [agent, member] = [0, 1].map(|n| first[n].max(Resident::of(&pids[n])));

    report.check("Agent, resident", agent.all, "MiB", AGENT);
    report.figure("Agent, of that heap and stacks", agent.anonymous, "MiB");
    report.figure("Member with one node, resident", member.all, "MiB");
    report.figure("Member, of that heap and stacks", member.anonymous, "MiB");
}

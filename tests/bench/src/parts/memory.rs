//! Memory of an idle agent and member, after an install and again after an upgrade and a removal.

use kctl_tests::Cluster;
use kctl_tests::resources::status_kib;
use serde_json::Value;

use crate::harness::plugin;
use crate::harness::report::{Report, Target};

/// An agent's resident memory, in MiB.
const AGENT_TARGET: Target = Target::AtMost(15.0);

/// Resident memory in MiB.
#[derive(Clone, Copy, Debug)]
struct ResidentMemory {
    total: f64,
    /// Heap and stacks. The rest are pages of the executable and of libraries, which the kernel can
    /// drop and read again.
    anonymous: f64,
}

impl ResidentMemory {
    fn of(pid: &Value) -> Self {
        let mib = |key| status_kib(&pid.to_string(), key) as f64 / 1024.0;
        Self {
            total: mib("VmRSS"),
            anonymous: mib("RssAnon"),
        }
    }

    fn max(self, other: Self) -> Self {
        if other.total > self.total {
            other
        } else {
            self
        }
    }
}

/// Starts a cluster, changes plugins and reads the memory of its processes.
pub fn run(report: &mut Report) {
    let cluster = Cluster::start(1, 1);
    let agent_pid = cluster.nodes()[0].agent_pid.clone();
    let member_pid = cluster.members()[0]["pid"].clone();

    cluster
        .install(&plugin::write(cluster.temp(), "1.0.0"))
        .ok();
    let agent_after_install = ResidentMemory::of(&agent_pid);
    let member_after_install = ResidentMemory::of(&member_pid);

    cluster
        .install(&plugin::write(cluster.temp(), "2.0.0"))
        .ok();
    cluster.remove(plugin::NAME).ok();
    let agent = agent_after_install.max(ResidentMemory::of(&agent_pid));
    let member = member_after_install.max(ResidentMemory::of(&member_pid));

    report.check("Agent, resident", agent.total, "MiB", AGENT_TARGET);
    report.figure("Agent, of that heap and stacks", agent.anonymous, "MiB");
    report.figure("Member with one node, resident", member.total, "MiB");
    report.figure("Member, of that heap and stacks", member.anonymous, "MiB");
}

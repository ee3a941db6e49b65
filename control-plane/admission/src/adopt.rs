//! Decides whether a plugin that this cluster did not install can be put under its management.

use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::fault::Fault;
use kctl_protocol::method::Method;
use kctl_protocol::name::{NodeId, PluginName};
use kctl_protocol::proto::v1;
use kctl_protocol::spec::FoundPlugin;
use kctl_protocol::suggestion::SuggestedCommand;
use kctl_rollout::fleet::Fleet;
use kctl_state::state::maintenance::unknown_node;
use kctl_views::ViewSources;

/// Checks that the node's copy can be adopted. Returns its digest, and the response. The caller has
/// the agent upload the copy, and then fills in its version.
pub fn plan(
    sources: ViewSources<'_>,
    node: &NodeId,
    plugin: &PluginName,
) -> Result<(Digest, v1::CollectResponse), Fault> {
    let ViewSources { state, fleet, .. } = sources;
    let record = state.nodes.get(node).ok_or_else(|| unknown_node(node))?;
    let group = &record.group;
    let (copy, digest) = find_adoptable_copy(fleet, node, plugin)?;

    // Adoption records one release, so all nodes that have the plugin need the same files.
    let mut nodes_with_plugin = Vec::new();
    for (other, _) in state.nodes_of(group) {
        let Some(other_copy) = find_unmanaged_copy(fleet, other, plugin) else {
            continue;
        };
        if other_copy.digest != Some(digest) {
            return Err(copies_differ(plugin, other, node));
        }
        nodes_with_plugin.push(other.to_string());
    }

    // The copy has an install method only if kctl placed it, for example with `--local`.
    let method = copy.placed.as_ref();
    let response = v1::CollectResponse {
        digest: digest.to_string(),
        version: String::new(),
        group: group.to_string(),
        everywhere: nodes_with_plugin.len() == state.nodes_of(group).count(),
        method: method.map_or("", Method::name).to_owned(),
        place: method.map_or("", Method::directory).to_owned(),
        make: method.is_some_and(Method::uses_make),
        set_nginx: copy.set_nginx,
        nodes: nodes_with_plugin,
    };
    Ok((digest, response))
}

/// The node's unmanaged copy of the plugin and its digest, if it has files to adopt.
fn find_adoptable_copy(
    fleet: &Fleet,
    node: &NodeId,
    plugin: &PluginName,
) -> Result<(FoundPlugin, Digest), Fault> {
    let copy = find_unmanaged_copy(fleet, node, plugin).ok_or_else(|| {
        Fault::new(
            Code::NOTHING_TO_ADOPT,
            format!("{plugin} is not on node {node}, or was installed there by kctl"),
        )
        .hint(format!("kctl node get {node}"))
    })?;
    if copy.external {
        let message =
            format!("{plugin} runs in a plugin server on node {node}, so it has no files to adopt");
        return Err(Fault::new(Code::NOTHING_TO_ADOPT, message)
            .hint("if it is in Go: kctl plugin install ./EXECUTABLE --replace --all-nodes"));
    }
    if copy.dir.is_empty() && copy.digest.is_none() {
        let message = format!("{plugin} has no handler.lua on the Lua path of node {node}");
        return Err(
            Fault::new(Code::PATH_NOT_FOUND, message).hint("on that node: kctl doctor --local")
        );
    }
    let Some(digest) = copy.digest else {
        let message = format!(
            "kctl cannot read or pack the files of {plugin} in {} on node {node}",
            copy.dir
        );
        let lint = SuggestedCommand::new("plugin lint").arg(&copy.dir);
        return Err(Fault::new(Code::PATH_NOT_FOUND, message).hint(format!("on that node: {lint}")));
    };
    Ok((copy, digest))
}

/// The copy of the plugin that the node's agent found and this cluster did not install.
fn find_unmanaged_copy(fleet: &Fleet, node: &NodeId, plugin: &PluginName) -> Option<FoundPlugin> {
    let copies = &fleet.status(node)?.found;
    copies.iter().find(|copy| copy.plugin == *plugin).cloned()
}

fn copies_differ(plugin: &PluginName, other: &NodeId, node: &NodeId) -> Fault {
    let message = format!("{plugin} differs between the nodes {other} and {node}");
    let install = SuggestedCommand::new("plugin install")
        .arg(plugin)
        .arg("--replace")
        .all_nodes();
    Fault::new(Code::ADOPT_DIFFERS, message).hint(format!(
        "install one release on all nodes instead: {install}"
    ))
}

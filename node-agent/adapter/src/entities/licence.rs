//! Lends the node's licence of Kong Enterprise to its scratch Kongs.

use kctl_kong::entities::licence::LicenceSearch;
use kctl_kong::environment::Environment;

use super::declared::read_declared_text;
use crate::health::unless_unresponsive;
use crate::node::KongNode;

/// Adds the licence to the variables of a scratch Kong, if the node has it as an entity.
pub(crate) async fn add_licence(node: &KongNode, mut environment: Environment) -> Environment {
    if node.dialect().version.is_enterprise()
        && let Ok(prepared) = node.read_prepared()
    {
        let declared = read_declared_text(node, &prepared).ok().flatten();
        let identity = node.identity();
        let search = LicenceSearch {
            prefix: node.prefix(),
            prepared: &prepared,
            identity: &identity,
            api: node.admin_api(&prepared),
            declarative_text: declared.map(|declared| declared.text),
        };
        let reading = unless_unresponsive(node, &prepared, search.find_variables());
        environment.extend(Box::pin(reading).await.unwrap_or_default());
    }
    environment
}

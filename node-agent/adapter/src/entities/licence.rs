//! Lends the node's licence of Kong Enterprise to its scratch Kongs.

use kctl_kong::entities::licence::LicenceSearch;
use kctl_kong::environment::Environment;

use crate::Kong;
use crate::health::unless_unresponsive;

impl Kong {
    /// Adds the licence to the variables of a scratch Kong, if the node has it as an entity.
    pub(crate) async fn add_licence(&self, mut environment: Environment) -> Environment {
        if self.node.dialect().version.is_enterprise()
            && let Ok(prepared) = self.node.read_prepared()
        {
            let declared = self.read_declared_text(&prepared).ok().flatten();
            let identity = self.node.identity();
            let search = LicenceSearch {
                prefix: self.node.prefix(),
                prepared: &prepared,
                identity: &identity,
                api: self.node.admin_api(&prepared),
                declarative_text: declared.map(|(text, _)| text),
            };
            let reading = unless_unresponsive(&self.node, &prepared, search.find_variables());
            environment.extend(Box::pin(reading).await.unwrap_or_default());
        }
        environment
    }
}

//! Keeps the queries and headers of probes, which may be credentials, out of the members' files.
//! The leader seals a probe before it proposes an operation, and opens it for each agent.

use kctl_protocol::fault::Fault;
use kctl_protocol::spec::NodeSpec;
use kctl_state::state::Command;
use kctl_storage::vault::Vault;

use super::internal_error;

const SEALING_CONTEXT: &str = "probe";

pub(super) async fn seal(vault: &Vault, command: &mut Command) -> Result<(), Fault> {
    let operations = match command {
        Command::StartOperation { operation } => std::slice::from_mut(&mut **operation),
        Command::StartBatch { operations } => operations,
        _ => return Ok(()),
    };
    let probes = operations.iter_mut().flat_map(|it| &mut it.policy.probes);
    for probe in Vec::from_iter(probes.filter(|probe| probe.sealed.is_empty())) {
        let whole = serde_json::to_vec(probe).map_err(internal_error)?;
        probe.redact();
        probe.sealed = vault.seal(SEALING_CONTEXT, &whole).await?;
    }
    Ok(())
}

pub(super) fn unseal(vault: &Vault, spec: &mut NodeSpec) -> Result<(), Fault> {
    let rehearsed = spec.rehearsals.values_mut().map(|task| &mut task.probes);
    let probes = spec.watch.values_mut().chain(rehearsed).flatten();
    // An operation that began under a former format has plain probes.
    for probe in probes.filter(|probe| !probe.sealed.is_empty()) {
        let whole = vault.unseal(SEALING_CONTEXT, &probe.sealed)?;
        *probe = serde_json::from_slice(&whole).map_err(internal_error)?;
    }
    Ok(())
}

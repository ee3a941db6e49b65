//! Batches: requests for several plugins, whose operations start together or not at all.

use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::operation_id::OperationId;
use kctl_shared::proto::v1;
use sha2::{Digest as _, Sha256};

use super::plugin::accepted;
use super::{Api, request};
use crate::admission::{self, Decision};
use crate::state::Command;
use crate::state::batch::{MAX_BATCH, all_or_none, reused};

/// The request id of one part of a batch. A retry of the batch gives its parts the same ids.
pub(super) fn part(request: &str, group: &str, what: &str) -> String {
    let digest = Sha256::digest(format!("{request}/{group}/{what}"));
    let mut bytes = [0; 16];
    bytes.copy_from_slice(&digest[..16]);
    uuid::Builder::from_random_bytes(bytes)
        .into_uuid()
        .to_string()
}

fn batch_id(id: &str, parts: usize) -> Result<String, Fault> {
    if !(1..=MAX_BATCH).contains(&parts) {
        let message = format!("a command takes 1 to {MAX_BATCH} plugins, not {parts}");
        return Err(Fault::new(Code::INVALID_OPERATION, message).hint("split the command"));
    }
    request::request_id(id)
}

/// The decision for each part, or one error that names all rejected parts.
fn each<R>(
    parts: &[R],
    plugin: impl Fn(&R) -> &str,
    decide: impl Fn(&R) -> Result<Decision, Fault>,
) -> Result<Vec<Decision>, Fault> {
    let mut decided = Vec::new();
    let mut refused = Vec::new();
    let mut seen = Vec::new();
    for part in parts {
        let name = request::plugin(plugin(part))?;
        if seen.contains(&name) {
            return Err(
                Fault::new(Code::PLUGIN_TWICE, format!("{name} is named twice"))
                    .hint("name it once"),
            );
        }
        match decide(part) {
            Ok(decision) => decided.push(decision),
            Err(why) => refused.push((name.clone(), why)),
        }
        seen.push(name);
    }
    all_or_none(&refused)?;
    Ok(decided)
}

impl Api {
    pub(super) async fn begin_installs(
        &self,
        r: v1::InstallBatchRequest,
    ) -> Result<v1::BatchAccepted, Fault> {
        self.as_leader().await?;
        let batch = batch_id(&r.request_id, r.installs.len())?;
        let of_batch = |i: v1::InstallRequest| v1::InstallRequest {
            request_id: part(&batch, &i.group, &i.plugin),
            dry_run: r.dry_run,
            ..i
        };
        let parts: Vec<_> = r.installs.into_iter().map(of_batch).collect();
        let decided = self
            .publisher
            .view(|s| each(&parts, |i| &i.plugin, |i| admission::install(s, i)))?;
        self.begin(batch, decided, r.dry_run).await
    }

    pub(super) async fn begin_removals(
        &self,
        r: v1::RemoveBatchRequest,
    ) -> Result<v1::BatchAccepted, Fault> {
        self.as_leader().await?;
        let batch = batch_id(&r.request_id, r.removals.len())?;
        let of_batch = |i: v1::RemoveRequest| v1::RemoveRequest {
            request_id: part(&batch, &i.group, &i.plugin),
            dry_run: r.dry_run,
            ..i
        };
        let parts: Vec<_> = r.removals.into_iter().map(of_batch).collect();
        let decided = self
            .publisher
            .view(|s| each(&parts, |i| &i.plugin, |i| admission::remove(s, i)))?;
        let mut previews = Vec::new();
        for decision in &decided {
            previews.push(self.check_removal(decision, r.dry_run).await?);
        }
        let mut accepted = self.begin(batch, decided, r.dry_run).await?;
        for (part, preview) in accepted.operations.iter_mut().zip(previews) {
            part.preview = preview;
        }
        Ok(accepted)
    }

    async fn begin(
        &self,
        batch: String,
        decided: Vec<Decision>,
        dry_run: bool,
    ) -> Result<v1::BatchAccepted, Fault> {
        let mut parts = Vec::new();
        let mut operations = Vec::new();
        let mut known = false;
        for decision in decided {
            parts.push(match decision {
                Decision::Satisfied => (None, String::new()),
                Decision::Known(id) => {
                    known = true;
                    (Some(id), String::new())
                }
                Decision::Start(mut operation) => {
                    operation.batch = Some(batch.clone());
                    let told = (Some(operation.id.clone()), self.note(&operation).await);
                    operations.push(*operation);
                    told
                }
            });
        }

        if known && !operations.is_empty() {
            return Err(reused(&batch));
        }

        let planned = operations.clone();
        if !planned.is_empty() {
            self.propose_or_try(vec![Command::StartBatch { operations }], dry_run, |_| ())
                .await?;
        }

        let view =
            |(id, note): (Option<OperationId>, String)| -> Result<v1::OperationAccepted, Fault> {
                let Some(id) = id else {
                    return Ok(v1::OperationAccepted::default());
                };
                self.publisher
                    .view(|s| match planned.iter().find(|o| dry_run && o.id == id) {
                        Some(plan) => Ok(accepted(s, plan, false, note)),
                        None => Ok(accepted(s, s.state.operation(&id)?, true, note)),
                    })
            };

        let views: Result<Vec<_>, Fault> = parts.into_iter().map(view).collect();
        Ok(v1::BatchAccepted {
            batch,
            operations: views?,
        })
    }
}

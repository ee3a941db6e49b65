//! `kctl audit`: lists who changed what, and verifies the chain of records.

use std::path::Path;

use kctl_shared::audit::{Record, verify};
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::plural;
use kctl_shared::proto::v1::{AuditRecord, AuditRequest};
use kctl_shared::time::millis;
use serde::Serialize;

use crate::cli::{AuditArgs, AuditCommand};
use crate::client::ClusterApi;
use crate::command_context::CommandContext;
use crate::fail::Outcome;
use crate::output::{Printer, Table, build_wide_table, format_time};

/// The result of `verify`: `{"records","first","last","head"}`.
#[derive(Serialize)]
struct VerifyOutput {
    records: usize,
    /// Numbers of the first and the last verified record.
    first: u64,
    last: u64,
    /// Hash of the last record. A copy of it kept elsewhere proves later that no earlier record was changed.
    head: String,
}

/// Verifying a file needs no control plane, and so does not call `ctx`.
pub async fn run(
    printer: &Printer,
    ctx: impl FnOnce() -> Outcome<CommandContext>,
    args: AuditArgs,
) -> Outcome {
    if let Some(AuditCommand::Verify { file: Some(file) }) = &args.command {
        return prove(printer, read(file)?, None);
    }

    let client = ctx()?.client;
    if let Some(AuditCommand::Verify { .. }) = args.command {
        let answer = client
            .unary(ClusterApi::audit, AuditRequest::default())
            .await?;
        return prove(printer, answer.records, Some((answer.count, answer.head)));
    }
    let since_ms = args.since.map_or(0, millis);
    let asked = AuditRequest {
        plugin: args.plugin,
        operation: args.operation,
        since_ms,
    };
    let records = client.unary(ClusterApi::audit, asked).await?.records;
    printer.many(
        &records,
        |r| format!("record/{}", r.seq),
        |wide| table(&records, wide),
    )
}

fn read(path: &Path) -> Outcome<Vec<AuditRecord>> {
    let bad = |why: String| {
        Fault::new(Code::AUDIT_UNREADABLE, format!("{}: {why}", path.display()))
            .hint("name a file that kctl audit -o jsonl wrote")
    };
    let text = std::fs::read_to_string(path).map_err(|e| bad(e.to_string()))?;
    if text.trim_start().starts_with('[') {
        return Ok(serde_json::from_str(&text).map_err(|e| bad(e.to_string()))?);
    }
    let lines = text.lines().filter(|l| !l.trim().is_empty());
    let records = lines.map(serde_json::from_str).collect::<Result<_, _>>();
    Ok(records.map_err(|e: serde_json::Error| bad(e.to_string()))?)
}

/// Verifies `records`. `newest` is the number of records that the control plane has, and the hash of the last.
fn prove(printer: &Printer, records: Vec<AuditRecord>, newest: Option<(u64, String)>) -> Outcome {
    let records = records
        .into_iter()
        .map(Record::try_from)
        .collect::<Result<Vec<_>, _>>()?;
    let broken = |why: String| {
        Fault::new(Code::AUDIT_BROKEN, why)
            .hint("compare with an archive or another member: kctl audit verify --file FILE")
    };
    let head = verify(&records).map_err(|e| broken(e.to_string()))?;
    let first = records.first().map_or(0, |r| r.seq);
    let last = records.last().map_or(0, |r| r.seq);
    let head = head.map(|h| h.to_string()).unwrap_or_default();
    if let Some((count, newest)) = newest
        && (count != last || (count > 0 && newest != head))
    {
        return Err(broken(format!(
            "record {last} is not the control plane's newest record, {count}"
        ))
        .into());
    }
    let holds = VerifyOutput {
        records: records.len(),
        first,
        last,
        head,
    };
    printer.one(&holds, &format!("record/{last}"), || {
        let records = plural::count(holds.records, "record");
        format!(
            "✔ {records} verified, {first} to {last}\n  head {}\n",
            holds.head
        )
    })
}

fn table(records: &[AuditRecord], wide: bool) -> Table {
    let row = |r: &AuditRecord| {
        let on = [&r.plugin, &r.node, &r.operation, &r.member];
        let on: Vec<_> = on
            .into_iter()
            .filter(|s| !s.is_empty())
            .map(String::as_str)
            .collect();
        vec![
            r.seq.to_string(),
            format_time(r.created_at.as_ref()),
            r.who.clone(),
            r.verb.clone(),
            on.join(" "),
            r.reason.clone(),
            r.detail.clone(),
            r.request_id.clone(),
            r.index.to_string(),
            r.hash.clone(),
        ]
    };
    build_wide_table(
        &["SEQ", "TIME", "WHO", "WHAT", "ON", "REASON", "DETAIL"],
        &["REQUEST", "INDEX", "HASH"],
        wide,
        records.iter().map(row),
    )
}

//! `kctl audit`: lists who changed what, and verifies the chain of records.
//!
//! Each record holds the hash of the one before it, so a changed or missing record breaks the
//! chain.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read as _};
use std::path::Path;

use kctl_client::client::ClusterApi;
use kctl_client::names::{NameKind, explain_empty_list};
use kctl_client::output::{Printer, Table, build_wide_table, format_time, replace_controls};
use kctl_client::request::group_name;
use kctl_client::{CommandContext, CommandOutcome};
use kctl_protocol::audit::{AuditEntry, verify};
use kctl_protocol::codes::Code;
use kctl_protocol::encoding;
use kctl_protocol::fault::Fault;
use kctl_protocol::plural;
use kctl_protocol::proto::v1::{AuditRecord, AuditRequest, AuditedChange};
use kctl_protocol::time::millis;
use serde::Serialize;

use crate::cli::{AuditArgs, AuditCommand};

/// The result of `verify`: `{"records","first","last","head"}`.
#[derive(Serialize)]
struct VerifyOutput {
    records: usize,
    /// Numbers of the first and the last verified record.
    first: u64,
    last: u64,
    /// Hash of the last record. A copy of it kept elsewhere proves later that no earlier record was
    /// changed.
    head: String,
}

/// Where the control plane says that the chain ends. This reveals records that were cut off.
struct ChainEnd {
    count: u64,
    head: String,
}

impl ChainEnd {
    fn matches(&self, last_number: u64, head: &str) -> bool {
        // An empty chain has no hash to compare.
        self.count == last_number && (self.count == 0 || self.head == head)
    }
}

/// Verifying a file needs no control plane, and so does not call `ctx`.
pub(crate) async fn run(
    printer: &Printer,
    ctx: impl FnOnce() -> CommandOutcome<CommandContext>,
    args: AuditArgs,
) -> CommandOutcome {
    if let Some(AuditCommand::Verify { file: Some(file) }) = &args.command {
        // Only the control plane knows where the chain should end.
        let expected_end = None;
        return verify_and_print(printer, read_records(file)?, expected_end);
    }

    let ctx = ctx()?;
    let client = &ctx.client;
    if let Some(AuditCommand::Verify { .. }) = args.command {
        let response = client
            .unary(ClusterApi::audit, AuditRequest::default())
            .await?;
        let end = ChainEnd {
            count: response.count,
            head: response.head,
        };
        return verify_and_print(printer, response.records, Some(end));
    }

    let any_age = 0;
    let since_ms = args.since.map_or(any_age, millis);
    // `--operation` takes the number of a change, or the id of an operation.
    let number: Option<u32> = args.operation.parse().ok();
    let request = AuditRequest {
        plugin: args.plugin.clone(),
        operation: if number.is_some() {
            String::new()
        } else {
            args.operation
        },
        since_ms,
    };
    let mut records = client.unary(ClusterApi::audit, request).await?.records;
    if number.is_some() {
        records.retain(|record| record.change.as_ref().map(|change| change.id) == number);
    }
    if records.is_empty() {
        explain_empty_list(&ctx, NameKind::Plugin, &args.plugin).await;
    }
    printer.print_list(
        &records,
        |record| format!("record/{}", record.seq),
        |wide| table(&records, wide),
    )
}

/// Reads the output of `kctl audit -o json` (one array) or `-o jsonl` (a record on each line).
fn read_records(path: &Path) -> CommandOutcome<Vec<AuditRecord>> {
    let records = parse_records(path).map_err(|why| {
        Fault::at_path(Code::AUDIT_UNREADABLE, path, why)
            .hint("name a file that kctl audit -o jsonl wrote")
    });
    Ok(records?)
}

/// An archive may have any size, so another file is rejected at its first bytes.
fn parse_records(path: &Path) -> io::Result<Vec<AuditRecord>> {
    let mut reader = BufReader::new(File::open(path)?);
    let first_character = encoding::decode_lossy(reader.fill_buf()?)
        .trim_start()
        .chars()
        .next();
    if !matches!(first_character, None | Some('[' | '{')) {
        return Err(io::Error::other("it does not begin with a record in JSON"));
    }
    let mut bytes = Vec::new();
    reader.read_to_end(&mut bytes)?;
    let text = encoding::decode(&bytes).map_err(io::Error::other)?;
    if first_character == Some('[') {
        return Ok(serde_json::from_str(&text)?);
    }
    let records = serde_json::Deserializer::from_str(&text).into_iter();
    Ok(records.collect::<Result<_, _>>()?)
}

fn verify_and_print(
    printer: &Printer,
    records: Vec<AuditRecord>,
    expected_end: Option<ChainEnd>,
) -> CommandOutcome {
    let records = records
        .into_iter()
        .map(AuditEntry::try_from)
        .collect::<Result<Vec<_>, _>>()?;
    let chain_error = |why: String| {
        Fault::new(Code::AUDIT_BROKEN, why)
            .hint("compare with an archive or another member: kctl audit verify --file FILE")
    };
    let head = verify(&records).map_err(|e| chain_error(e.to_string()))?;
    let first = records.first().map_or(0, |record| record.seq);
    let last = records.last().map_or(0, |record| record.seq);
    let head = head.map(|h| h.to_string()).unwrap_or_default();
    if let Some(end) = expected_end
        && !end.matches(last, &head)
    {
        let count = end.count;
        return Err(chain_error(format!(
            "record {last} is not the control plane's newest record, {count}"
        ))
        .into());
    }

    let output = VerifyOutput {
        records: records.len(),
        first,
        last,
        head,
    };
    printer.print_value(&output, &format!("record/{last}"), || {
        let records = plural::count(output.records, "record");
        format!(
            "✔ {records} verified, {first} to {last}\n  head {}\n",
            output.head
        )
    })
}

fn name_change(change: &AuditedChange) -> String {
    let AuditedChange { group, id, .. } = change;
    if group == group_name("") {
        format!("change {id}")
    } else {
        format!("change {id} of {group}")
    }
}

fn table(records: &[AuditRecord], wide: bool) -> Table {
    let row = |record: &AuditRecord| {
        let change = record.change.as_ref().map(name_change).unwrap_or_default();
        let subjects = [&record.plugin, &record.node, &change, &record.member];
        let subjects: Vec<_> = subjects
            .into_iter()
            .filter(|s| !s.is_empty())
            .map(String::as_str)
            .collect();
        vec![
            record.seq.to_string(),
            format_time(record.created_at.as_ref()),
            record.who.clone(),
            record.verb.clone(),
            subjects.join(" "),
            record.reason.clone(),
            // It may quote names of routes and consumers, which must not control the terminal.
            replace_controls(&record.describe()),
            record.index.to_string(),
            record.hash.clone(),
        ]
    };
    build_wide_table(
        &["SEQ", "TIME", "WHO", "WHAT", "ON", "REASON", "DETAIL"],
        &["INDEX", "HASH"],
        wide,
        records.iter().map(row),
    )
}

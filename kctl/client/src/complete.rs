//! Fetches the names of plugins, nodes, groups, operations and changes for the shell's completion.
//! After any failure it offers no names and prints nothing.

use std::collections::BTreeSet;
use std::time::Duration;

use clap::{Args as _, FromArgMatches as _};
use clap_complete::{ArgValueCandidates, CompletionCandidate};
use kctl_protocol::proto::v1::{
    ListChangesRequest, ListGroupsRequest, ListNodesRequest, ListOperationsRequest,
    ListPluginsRequest,
};
use tonic::Status;

use crate::Client;
use crate::client::{
    ChangeApi, ClusterConnection, GroupApi, NodeApi, OperationApi, PluginApi, ServiceClient as _,
};
use crate::context_choice::choose_context;
use crate::global_flags::Global;
use crate::output::replace_controls;
use crate::request::group_name;

/// How long a key press may wait for a cluster that accepts no connection or does not answer.
const TIMEOUT: Duration = Duration::from_millis(1500);
/// How many operations are offered, the newest first.
const MAX_OPERATIONS: u32 = 20;
const MAX_CHANGES: u32 = 20;

pub fn plugins() -> ArgValueCandidates {
    from_cluster(async |connection| {
        let list = PluginApi::over(connection)
            .list(ListPluginsRequest::default())
            .await?;
        Ok(to_sorted_candidates(
            list.into_inner()
                .plugins
                .into_iter()
                .map(|plugin| plugin.name),
        ))
    })
}

pub fn nodes() -> ArgValueCandidates {
    from_cluster(async |connection| {
        let list = NodeApi::over(connection)
            .list(ListNodesRequest::default())
            .await?;
        Ok(to_sorted_candidates(
            list.into_inner().nodes.into_iter().map(|node| node.id),
        ))
    })
}

pub fn groups() -> ArgValueCandidates {
    from_cluster(async |connection| {
        let list = GroupApi::over(connection)
            .list(ListGroupsRequest::default())
            .await?;
        Ok(to_sorted_candidates(
            list.into_inner().groups.into_iter().map(|group| group.name),
        ))
    })
}

/// The newest changes of the group that the unfinished command names.
pub fn changes() -> ArgValueCandidates {
    from_cluster(async |connection| {
        let request = ListChangesRequest {
            group: find_group(read_line()),
            limit: MAX_CHANGES,
            ..ListChangesRequest::default()
        };
        let list = ChangeApi::over(connection).list(request).await?;
        let ids = list.into_inner().changes.into_iter().map(|change| {
            let help = replace_controls(change.lines().next().unwrap_or(&change.kind));
            CompletionCandidate::new(change.id.to_string()).help(Some(help.into()))
        });
        Ok(ids.collect())
    })
}

/// The value of `--group`; empty for the default group.
fn find_group(line: impl Iterator<Item = String>) -> String {
    let words = rejoin_split_words(line);
    let parts = words.iter().flat_map(|word| word.splitn(2, '='));
    let value = parts.skip_while(|part| *part != "--group").nth(1);
    value.unwrap_or_default().to_owned()
}

/// The command line that is being completed. The shell passes it as this process's arguments.
fn read_line() -> impl Iterator<Item = String> {
    std::env::args_os().map(|word| word.to_string_lossy().into_owned())
}

/// What may stand for an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operations {
    /// Changes and plugins of running operations.
    Running,
    /// Changes and plugins of the newest operations.
    Recent,
}

pub fn operations(which: Operations) -> ArgValueCandidates {
    from_cluster(move |connection| async move {
        let running = which == Operations::Running;
        let request = ListOperationsRequest {
            limit: MAX_OPERATIONS,
            running,
            ..ListOperationsRequest::default()
        };
        let mut list = OperationApi::over(connection)
            .list(request)
            .await?
            .into_inner()
            .operations;

        let plugins =
            to_sorted_candidates(list.iter().flat_map(|operation| operation.plugins.clone()));
        // A number counts within the group that the unfinished command names.
        let group = find_group(read_line());
        list.retain(|operation| operation.change != 0 && operation.group == group_name(&group));
        list.dedup_by_key(|operation| operation.change);
        let ids = list.iter().map(|operation| {
            let help = format!(
                "{} {} {}, {}",
                operation.verb(),
                operation.plugins.join(","),
                operation.version,
                operation.phase
            );
            CompletionCandidate::new(operation.change.to_string()).help(Some(help.into()))
        });
        Ok(plugins.into_iter().chain(ids).collect())
    })
}

fn to_sorted_candidates(names: impl Iterator<Item = String>) -> Vec<CompletionCandidate> {
    let mut names = Vec::from_iter(names.collect::<BTreeSet<_>>());
    alphanumeric_sort::sort_str_slice(&mut names);
    names.into_iter().map(CompletionCandidate::new).collect()
}

/// Candidates from the cluster that the unfinished command would use.
fn from_cluster<F>(
    fetch: impl Fn(ClusterConnection) -> F + Send + Sync + 'static,
) -> ArgValueCandidates
where
    F: Future<Output = Result<Vec<CompletionCandidate>, Status>>,
{
    let try_fetch = move || {
        let client = create_client()?;
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .ok()?;
        let request = async {
            let connection = client.connect_any().await.ok()?;
            fetch(connection).await.ok()
        };
        let names = runtime.block_on(async { tokio::time::timeout(TIMEOUT, request).await });
        // A plain drop would wait for a DNS lookup that hangs.
        runtime.shutdown_background();
        names.ok()?
    };
    ArgValueCandidates::new(move || try_fetch().unwrap_or_default())
}

fn create_client() -> Option<Client> {
    let flags = parse_connection_flags(read_line())?;
    let context = choose_context(&flags).ok()?;
    Client::new(context).ok()
}

/// Picks the flags that choose a cluster from a line that does not parse yet, and adds their
/// environment variables.
fn parse_connection_flags(line: impl Iterator<Item = String>) -> Option<Global> {
    let mut flags = Vec::new();
    let mut words = rejoin_split_words(line).into_iter();
    while let Some(word) = words.next() {
        if word == "--context" || word == "--server" {
            flags.extend([word, words.next()?]);
        } else if word == "--insecure"
            || word.starts_with("--context=")
            || word.starts_with("--server=")
        {
            flags.push(word);
        }
    }

    let parser = Global::augment_args(clap::Command::new("kctl").no_binary_name(true));
    Global::from_arg_matches(&parser.try_get_matches_from(flags).ok()?).ok()
}

/// Bash splits `--server=https://host:7101` at each `=` and `:`. This joins those pieces again.
fn rejoin_split_words(line: impl Iterator<Item = String>) -> Vec<String> {
    let mut words: Vec<String> = Vec::new();
    for word in line {
        match words.last_mut() {
            Some(last) if word == "=" || word == ":" || last.ends_with(['=', ':']) => {
                last.push_str(&word)
            }
            _ => words.push(word),
        }
    }
    words
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connection_flags_are_found_however_the_shell_splits_them() {
        for line in [
            "kctl --context prod node get --server https://m1:7101 ko",
            "kctl node hold --context=prod --server=https://m1:7101 -m",
            "kctl --context = prod --server https : //m1 : 7101 node get",
        ] {
            let global = parse_connection_flags(line.split(' ').map(str::to_owned)).unwrap();
            assert_eq!(global.context.as_deref(), Some("prod"), "{line}");
            assert_eq!(global.server, ["https://m1:7101"], "{line}");
        }
    }
}

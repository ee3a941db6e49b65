//! Compares the names on the command line with those of the cluster, to point out a misspelt one.
//!
//! An argument declares its [`NameKind`] with [`TakesName`]. If its command fails for something
//! that does not exist, kctl asks for the names of that kind. So the suggestion does not depend on
//! which check failed or on the members' version, and has only names that the user may list.

use clap::builder::ArgExt;
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Command};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::BUNDLED;
use kctl_protocol::proto::v1::{
    ListGroupsRequest, ListOperationsRequest, ListTokensRequest, OperationView,
};
use kctl_protocol::spelling::did_you_mean;

use crate::client::{AuthApi, GroupApi};
use crate::query::{all_nodes, all_plugins, fetch_operations, get_cluster, list_releases};
use crate::{CommandContext, complete, note};

/// How many operations are searched for ids and for the names of removed plugins, which
/// `--plugin` takes too.
const RECENT_OPERATIONS: u32 = 50;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NameKind {
    Group,
    Node,
    /// `NAME` or `NAME@VERSION`.
    Plugin,
    /// A plugin that was installed without kctl.
    FoundPlugin,
    Member,
    /// The id of an operation, or the name of its plugin.
    Operation,
    Token,
}

impl ArgExt for NameKind {}

pub trait TakesName {
    /// Declares what the argument names, for suggestions and for the shell's completion.
    fn takes_name(self, kind: NameKind) -> Self;
}

impl TakesName for Arg {
    fn takes_name(self, kind: NameKind) -> Self {
        let arg = self.add(kind);
        match kind {
            NameKind::Group => arg.add(complete::groups()),
            NameKind::Node => arg.add(complete::nodes()),
            NameKind::Plugin => arg.add(complete::plugins()),
            NameKind::FoundPlugin | NameKind::Member | NameKind::Operation | NameKind::Token => arg,
        }
    }
}

/// Adds a suggestion to the error, if a misspelt name on the command line can have caused it.
pub async fn add_suggestion(
    ctx: &CommandContext,
    root: &Command,
    matches: &ArgMatches,
    fault: &mut Fault,
) {
    for &kind in list_suspect_kinds(&fault.code) {
        let words = list_given_names(root, matches, kind);
        // A failed lookup must not replace the command's own error.
        if let Ok(Some(suggestion)) = find_suggestion(ctx, kind, &words).await {
            fault.message += &suggestion;
            return;
        }
    }
}

/// Prints a suggestion for `word`, a filter that has matched nothing.
pub async fn explain_empty_list(ctx: &CommandContext, kind: NameKind, word: &str) {
    if word.is_empty() {
        return;
    }
    let mut names = fetch_names(ctx, kind).await.unwrap_or_default();
    // Configurations and their history cover Kong's own plugins too.
    if kind == NameKind::Plugin {
        names.extend(BUNDLED.iter().map(|(name, _)| (*name).to_owned()));
    }
    let suggestion = did_you_mean(word, names);
    if !suggestion.is_empty() {
        note!("▲ nothing matches {word:?}{suggestion}");
    }
}

/// The kinds of names whose misspelling gives this error. A wrong group hides its nodes and
/// plugins, so it comes first.
fn list_suspect_kinds(code: &Code) -> &'static [NameKind] {
    match code {
        Code::GROUP_NOT_FOUND | Code::NO_NODES => &[NameKind::Group],
        Code::NODE_NOT_FOUND => &[NameKind::Group, NameKind::Node],
        Code::PLUGIN_NOT_INSTALLED
        | Code::ARTIFACT_NOT_FOUND
        | Code::REVISION_NOT_FOUND
        | Code::NOTHING_TO_UNDO => &[NameKind::Group, NameKind::Plugin],
        Code::NOTHING_TO_ADOPT => &[NameKind::FoundPlugin],
        Code::NOTHING_TO_APPROVE => &[NameKind::Node],
        Code::OPERATION_NOT_FOUND => &[NameKind::Operation],
        Code::MEMBER_NOT_FOUND => &[NameKind::Member],
        Code::TOKEN_NOT_FOUND => &[NameKind::Token],
        _ => &[],
    }
}

/// The values that the user gave to the innermost subcommand's arguments of this `kind`.
fn list_given_names(command: &Command, matches: &ArgMatches, kind: NameKind) -> Vec<String> {
    if let Some((name, inner)) = matches.subcommand()
        && let Some(subcommand) = command.find_subcommand(name)
    {
        return list_given_names(subcommand, inner, kind);
    }
    command
        .get_arguments()
        .filter(|arg| arg.get::<NameKind>() == Some(&kind))
        .map(|arg| arg.get_id().as_str())
        .filter(|id| matches.value_source(id) != Some(ValueSource::DefaultValue))
        .filter_map(|id| matches.get_raw(id))
        .flatten()
        .map(|word| word.to_string_lossy().into_owned())
        .collect()
}

/// The suggestion for the first misspelt one of `words`.
async fn find_suggestion(
    ctx: &CommandContext,
    kind: NameKind,
    words: &[String],
) -> Result<Option<String>, Fault> {
    if words.is_empty() {
        return Ok(None);
    }
    let names = fetch_names(ctx, kind).await?;
    for word in words {
        let suggestion = match word.split_once('@') {
            Some((plugin, version)) if kind == NameKind::Plugin => {
                suggest_release(ctx, plugin, version, &names).await?
            }
            _ => did_you_mean(word, &names),
        };
        if suggestion.is_empty() {
            continue;
        }
        // Among several names, the error may be about another one.
        return Ok(Some(match words {
            [_] => suggestion,
            _ => format!("; {word:?} is unknown{suggestion}"),
        }));
    }
    Ok(None)
}

/// Suggests a version if the plugin has releases, and otherwise one of `plugins`.
async fn suggest_release(
    ctx: &CommandContext,
    plugin: &str,
    version: &str,
    plugins: &[String],
) -> Result<String, Fault> {
    let releases = list_releases(&ctx.client, plugin).await?;
    if releases.is_empty() {
        return Ok(did_you_mean(plugin, plugins));
    }
    Ok(did_you_mean(
        version,
        releases.iter().map(|release| &release.version),
    ))
}

async fn fetch_names(ctx: &CommandContext, kind: NameKind) -> Result<Vec<String>, Fault> {
    let client = &ctx.client;
    Ok(match kind {
        NameKind::Group => {
            let list = client
                .unary(GroupApi::list, ListGroupsRequest::default())
                .await?;
            list.groups.into_iter().map(|group| group.name).collect()
        }
        NameKind::Node => {
            let nodes = all_nodes(ctx).await?;
            nodes.into_iter().map(|node| node.id).collect()
        }
        NameKind::Plugin => fetch_plugin_names(ctx).await?,
        NameKind::FoundPlugin => {
            let nodes = all_nodes(ctx).await?;
            let found = nodes.into_iter().flat_map(|node| node.found);
            found.map(|plugin| plugin.name).collect()
        }
        NameKind::Member => {
            let members = get_cluster(client).await?.members;
            members.iter().map(|member| member.id.to_string()).collect()
        }
        NameKind::Operation => {
            let recent = fetch_recent_operations(ctx).await?;
            recent.into_iter().flat_map(|view| view.plugins).collect()
        }
        NameKind::Token => {
            let list = client
                .unary(AuthApi::list_tokens, ListTokensRequest {})
                .await?;
            list.tokens.into_iter().map(|token| token.id).collect()
        }
    })
}

/// The installed plugins and recently removed ones.
async fn fetch_plugin_names(ctx: &CommandContext) -> Result<Vec<String>, Fault> {
    let installed = all_plugins(&ctx.client).await?;
    let recent = fetch_recent_operations(ctx).await?;

    let mut names: Vec<_> = installed.into_iter().map(|plugin| plugin.name).collect();
    names.extend(recent.into_iter().flat_map(|view| view.plugins));
    Ok(names)
}

async fn fetch_recent_operations(ctx: &CommandContext) -> Result<Vec<OperationView>, Fault> {
    let request = ListOperationsRequest {
        limit: RECENT_OPERATIONS,
        ..ListOperationsRequest::default()
    };
    fetch_operations(ctx, request).await
}

//! Turns the options of an install into the request. They are checked before any source is read.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use kctl_client::options::{FlowArgs, LintPolicyArgs, value_name};
use kctl_client::request::{build_policy, choose_request_id, parse_target};
use kctl_client::{CliError, CommandOutcome};
use kctl_protocol::codes::Code;
use kctl_protocol::method::Method;
use kctl_protocol::proto::v1::{InstallRequest, RolloutPolicy, Target};

use crate::args::{InstallArgs, InstallMethod, MethodArgs};

#[derive(Clone, Debug)]
pub struct InstallOptions {
    /// What the requests of all plugins have in common.
    pub request: InstallRequest,
    /// Whether agents write a plugin's nginx settings, by plugin. `--set-nginx` overrides this.
    pub set_nginx: BTreeMap<String, bool>,
    /// The plugins that may replace modules of Kong without `--allow-shadow`.
    pub allow_shadow: BTreeSet<String>,
    /// The plugins whose configured values may be lost if the new schema has no field for them.
    pub drop_values: BTreeSet<String>,
    pub lint: LintPolicyArgs,
    pub signature: Option<PathBuf>,
    pub flow: FlowArgs,
}

impl InstallOptions {
    pub(crate) fn of(args: &InstallArgs) -> CommandOutcome<Self> {
        let (target, group) = parse_target(&args.target, "kctl plugin install … --all-nodes")?;
        let (method, place) = parse_method(&args.method)?;
        ensure_method_allows_file_changes(args, method)?;

        let policy = build_policy(&args.rollout);
        let defaults = Self::for_group(&group, args.flow.clone())?;
        let request = InstallRequest {
            policy: Some(policy),
            target: Some(target),
            allow_downgrade: args.allow_downgrade,
            force_config: args.force_config,
            force_migrations: args.force_migrations,
            rehearse: args.rehearse,
            method: value_name(method),
            place,
            make: args.method.make,
            allow_shadow: args.source.allow_shadow,
            // That is the request's name for `--replace`.
            adopt: args.replace,
            set_nginx: args.set_nginx,
            ..defaults.request
        };
        Ok(Self {
            request,
            // An upgrade keeps the permission of each installed release.
            allow_shadow: args.kept.shadow.clone(),
            lint: args.linter.clone(),
            signature: args.signature.clone(),
            ..defaults
        })
    }

    /// The defaults, for all nodes of a group.
    pub fn for_group(group: &str, flow: FlowArgs) -> CommandOutcome<Self> {
        let request = InstallRequest {
            target: Some(Target {
                all_nodes: true,
                nodes: Vec::new(),
            }),
            policy: Some(RolloutPolicy::default()),
            ..build_install_request(group, &flow)?
        };
        Ok(Self {
            request,
            set_nginx: BTreeMap::new(),
            allow_shadow: BTreeSet::new(),
            drop_values: BTreeSet::new(),
            lint: LintPolicyArgs::default(),
            signature: None,
            flow,
        })
    }

    pub fn policy(&self) -> RolloutPolicy {
        self.request.policy.clone().unwrap_or_default()
    }

    /// Whether the plugin may replace modules of Kong.
    pub(crate) fn allows_shadow(&self, plugin: &str) -> bool {
        self.request.allow_shadow || self.allow_shadow.contains(plugin)
    }

    /// Whether the agents write the plugin's nginx settings. `None` keeps the group's choice.
    pub(crate) fn sets_nginx(&self, plugin: &str) -> Option<bool> {
        self.request
            .set_nginx
            .or(self.set_nginx.get(plugin).copied())
    }
}

/// Fails if an option changes the plugin's files, although the nodes use their own copies.
fn ensure_method_allows_file_changes(
    args: &InstallArgs,
    method: Option<InstallMethod>,
) -> CommandOutcome {
    if method == Some(InstallMethod::Path) && !args.source.nginx.is_empty() {
        return Err(CliError::usage(
            Code::METHOD_INVALID,
            "--nginx adds a file to the release, \
             but --method path uses the files that are on the nodes",
            "write the setting into kctl.toml beside handler.lua on the nodes, \
             see kctl explain DECLARATION_INVALID",
        ));
    }
    let edits_files = args.source.instance.is_some() || args.source.priority.is_some();
    if method == Some(InstallMethod::Path) && edits_files {
        return Err(CliError::usage(
            Code::METHOD_INVALID,
            "--as and --priority change the plugin's files, \
             but --method path uses the files that are on the nodes",
            "leave --method path and --path out",
        ));
    }
    Ok(())
}

/// Names one of the given options that cannot be used with several plugins, if there is any.
pub fn single_plugin_option(args: &InstallArgs) -> Option<&'static str> {
    if let Some(option) = args.source.single_plugin_option() {
        Some(option)
    } else if args.method.path.is_some() {
        Some("--path")
    } else if args.signature.is_some() {
        Some("--signature")
    } else {
        None
    }
}

/// Returns the requested method, if any, and its place on the nodes: `--tree` or `--path`.
pub fn parse_method(args: &MethodArgs) -> CommandOutcome<(Option<InstallMethod>, String)> {
    // --tree, --make and --path imply their method.
    let implied = if args.tree.is_some() || args.make {
        Some(InstallMethod::Luarocks)
    } else if args.path.is_some() {
        Some(InstallMethod::Path)
    } else {
        None
    };
    let method = args.method.or(implied);
    let name = value_name(method);
    if implied.is_some() && method != implied {
        return Err(CliError::usage(
            Code::METHOD_INVALID,
            format!(
                "--tree and --make are for --method luarocks, --path is for --method path, \
                 not for {name}"
            ),
            "see kctl plugin install --help",
        ));
    }
    let place = args
        .tree
        .as_ref()
        .or(args.path.as_ref())
        .cloned()
        .unwrap_or_default();
    // This only validates the combination.
    Method::parse(&name, &place, args.make).map_err(CliError::Usage)?;
    Ok((method, place))
}

/// What every install takes from the command line. It has no plugin, target or policy yet.
pub fn build_install_request(group: &str, flow: &FlowArgs) -> CommandOutcome<InstallRequest> {
    Ok(InstallRequest {
        request_id: choose_request_id(&flow.request_id)?,
        group: group.to_owned(),
        reason: flow.reason.clone(),
        dry_run: flow.dry_run,
        ..InstallRequest::default()
    })
}

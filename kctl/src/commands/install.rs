//! `kctl plugin install`: pack the plugins, upload them, start the operation and watch it.

use bytes::Bytes;
use kctl_package::upload::messages;
use kctl_package::{Loaded, Package};
use kctl_shared::fault::Fault;
use kctl_shared::method::Method;
use kctl_shared::proto::v1::{InstallBatchRequest, InstallRequest, PluginView};

use super::change::{ask, finish, is_loaded, policy, request_id, target};
use super::config::{Files, after_install, check_ahead};
use super::read::{all_nodes, all_plugins};
use super::{Verb, batch, sign, source};
use crate::cli::{FilesArgs, InstallArgs, InstallMethod, MethodArgs, SourceArgs};
use crate::client;
use crate::fail::{Fail, Outcome};
use crate::lint::{Others, Target as Kong, clashes};

pub async fn run(verb: &Verb, args: InstallArgs) -> Outcome {
    let files = match Files::read(&FilesArgs::only(&args.config, args.target.group.as_deref())) {
        Ok(files) => files,
        Err(report) => return report.print(verb),
    };
    let flow = args.flow.clone();
    check_ahead(verb, &files).await?;
    install(verb, args).await?;
    if files.request.configs.is_empty() || flow.dry_run || flow.detach {
        return Ok(());
    }
    after_install(verb, files, &flow).await
}

async fn install(verb: &Verb, args: InstallArgs) -> Outcome {
    let (target, group) = target(&args.target, "kctl plugin install … --all-nodes")?;
    let method = method(&args.method)?;
    let sources = source::each_plugin(&args.source)?;
    if sources.len() > 1 {
        one_at_a_time(&args)?;
    }
    let id = request_id(&args.flow)?;
    let policy = policy(verb, &args.rollout).await?;
    let (mut requests, mut names) = (Vec::new(), Vec::new());
    let mut kongs = args.judge.kong.map(|kong| vec![kong]);
    let mut taken = Vec::new();
    for plugin in &sources {
        let loaded = take(plugin, &args)?;
        let signature = sign::find(args.signature.as_deref(), plugin, &loaded.package)?;
        taken.push((loaded, signature));
    }
    for (loaded, signature) in &taken {
        if kongs.is_none() && !args.judge.no_lint {
            kongs = Some(self::kongs(verb).await?);
        }
        source::check(loaded, &args.judge, kongs.as_deref().unwrap_or_default())?;
        let package = &loaded.package;
        let here = if group.is_empty() { "default" } else { group.as_str() };
        let mut installed = all_plugins(&verb.client).await?;
        installed.retain(|view| view.group == here);
        if !args.judge.no_lint {
            no_clash(package, &installed)?;
        }
        let before =
            installed.iter().find(|v| v.name == package.plugin.as_str()).is_some_and(|v| v.set_nginx);
        tell_needs(package, args.set_nginx.unwrap_or(before))?;
        names.push(package.plugin.to_string());
        requests.push(InstallRequest {
            request_id: id.clone(),
            plugin: package.plugin.to_string(),
            digest: package.digest().to_string(),
            version: package.version.clone(),
            group: group.clone(),
            target: Some(target.clone()),
            policy: Some(policy.clone()),
            reason: args.flow.reason.clone(),
            allow_downgrade: args.allow_downgrade,
            force_config: args.force_config,
            dry_run: args.flow.dry_run,
            method: method.0.clone(),
            place: method.1.clone(),
            make: args.method.make,
            allow_shadow: args.source.allow_shadow,
            adopt: args.replace,
            set_nginx: args.set_nginx,
            signature: signature.clone(),
        });
    }
    // Upload only after all plugins have passed.
    for (loaded, signature) in taken.iter().filter(|_| !args.flow.dry_run) {
        upload(verb, &loaded.package, &Bytes::from(loaded.package.to_artifact()), signature).await?;
    }
    let [request] = &requests[..] else {
        let batch = InstallBatchRequest { request_id: id, installs: requests, dry_run: args.flow.dry_run };
        let accepted = verb.client.call(|channel| {
            let batch = batch.clone();
            async move { Ok(client::plugins(channel).install_batch(batch).await?.into_inner()) }
        });
        return batch::finish(verb, accepted.await?, &args.flow, &names, is_loaded).await;
    };
    let accepted = ask(verb, request.clone()).await?;
    let name = format!("{} {}", request.plugin, request.version);
    let note = accepted.note.clone();
    finish(verb, accepted, &args.flow, &format!("plugin/{}", request.plugin), |view| {
        is_loaded(&name, view, &note)
    })
    .await
}

/// Reads one plugin and prints its contents on standard error.
fn take(plugin: &SourceArgs, args: &InstallArgs) -> Outcome<Loaded> {
    let loaded = source::take(plugin)?;
    let package = &loaded.package;
    if matches!(args.method.method, Some(InstallMethod::Path)) && !plugin.nginx.is_empty() {
        return Err(Fail::usage(
            "METHOD_INVALID",
            "--nginx adds a file to the release, but --method path uses the files that are on the nodes",
            "write the setting into kctl.toml beside handler.lua on the nodes, see kctl explain DECLARATION_INVALID",
        ));
    }
    let size: u64 = package.files.iter().chain(&package.extras).map(|f| f.entry.size).sum();
    eprintln!(
        "✔ packed     {} {}   {} files, {:.1} KiB   {}",
        package.plugin,
        package.version,
        package.files.len() + package.extras.len(),
        size as f64 / 1024.0,
        package.digest()
    );
    for extra in &package.extras {
        eprintln!("  with       {}", extra.entry.path);
    }
    for path in &package.left_out {
        eprintln!("  left out   {path}");
    }
    Ok(loaded)
}

/// Rejects options that fit only one plugin.
fn one_at_a_time(args: &InstallArgs) -> Outcome {
    let source = &args.source;
    let about_one = [
        (source.name.is_some(), "--name"),
        (source.as_version.is_some(), "--as-version"),
        (!source.nginx.is_empty(), "--nginx"),
        (args.method.path.is_some(), "--path"),
        (args.signature.is_some(), "--signature"),
    ];
    match about_one.into_iter().find(|(given, _)| *given) {
        None => Ok(()),
        Some((_, option)) => Err(Fail::usage(
            "SEVERAL_PLUGINS",
            format!("{option} works with one plugin, but the command names several"),
            "install that plugin with a command of its own",
        )),
    }
}

/// Finds conflicts with installed plugins before the upload; the control plane would reject them after it.
fn no_clash(package: &Package, installed: &[PluginView]) -> Result<(), Fault> {
    let others: Vec<Others> = installed.iter().map(Others::from).collect();
    match clashes(package, &others).first() {
        None => Ok(()),
        Some(clash) => Err(Fault::new("MODULE_CONFLICT", clash.to_string())
            .hint("put the same module into both plugins, or into only one of them")),
    }
}

/// Prints the nginx settings that the plugin needs, and who has to set them.
fn tell_needs(package: &Package, set: bool) -> Result<(), Fault> {
    let needs = package.nginx().map_err(Fault::from)?;
    for setting in &needs {
        eprintln!("  needs      {setting}");
    }
    match (needs.is_empty(), set) {
        (true, _) => {}
        (false, true) => eprintln!("  nginx      the agents add missing settings to kong.conf"),
        (false, false) => eprintln!(
            "  nginx      add these settings to kong.conf on every node, or let kctl do it: --set-nginx"
        ),
    }
    Ok(())
}

/// Name and place of the requested method. Checked here so that a typing error uploads nothing.
fn method(args: &MethodArgs) -> Outcome<(String, String)> {
    let name = args.method.map(|m| match m {
        InstallMethod::Store => "store",
        InstallMethod::Luarocks => "luarocks",
        InstallMethod::Path => "path",
    });
    // --tree, --make and --path imply their method.
    let implied = match (&args.tree, &args.path, args.make) {
        (Some(_), _, _) | (_, _, true) => Some("luarocks"),
        (_, Some(_), _) => Some("path"),
        _ => None,
    };
    if let (Some(name), Some(implied)) = (name, implied)
        && name != implied
    {
        return Err(Fail::usage(
            "METHOD_INVALID",
            format!(
                "--tree and --make are for --method luarocks, --path is for --method path, not for {name}"
            ),
            "see kctl plugin install --help",
        ));
    }
    let name = name.or(implied).unwrap_or_default();
    let place = args.tree.as_ref().or(args.path.as_ref()).cloned().unwrap_or_default();
    match Method::parse(name, &place, args.make) {
        Ok(_) => Ok((name.to_owned(), place)),
        Err(fault) => Err(Fail::usage(&fault.code, fault.message, fault.hint)),
    }
}

/// The versions of Kong in the cluster; the newest known version if no node reports one.
async fn kongs(verb: &Verb) -> Outcome<Vec<Kong>> {
    let mut found: Vec<Kong> =
        all_nodes(verb).await?.iter().filter_map(|n| Kong::parse(&n.kong_version).ok()).collect();
    found.sort_by_key(|k| k.number());
    found.dedup();
    Ok(if found.is_empty() { vec![Kong::default()] } else { found })
}

async fn upload(verb: &Verb, package: &Package, bytes: &Bytes, signature: &str) -> Result<(), Fault> {
    let messages = messages(package, bytes, signature);
    let stored =
        verb.client
            .call(|channel| {
                let messages = messages.clone();
                async move {
                    Ok(client::artifacts(channel).upload(tokio_stream::iter(messages)).await?.into_inner())
                }
            })
            .await?;
    eprintln!("✔ uploaded   {} copies", stored.copies);
    Ok(())
}

//! The options that say where a plugin's sources are. Their doc comments are help texts.

use std::path::{Path, PathBuf};

use clap::{Arg, Args};
use kctl_package::LoadOptions;
use kctl_protocol::digest::Digest;
use kctl_protocol::fault::Fault;
use kctl_protocol::nginx::NginxSetting;
use kctl_source::{FetchRequest, PluginChoice, SourceOptions, SourceReference};

/// Where a plugin's sources are.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Source")]
pub struct SourceArgs {
    /// The plugin: a directory, .rock, .tar.gz, .zip or .rockspec file, an executable in Go, the
    /// URL of one, a bundle, or the name of a rock.
    ///
    /// A name means the newest release; `NAME VERSION` and `NAME@VERSION` choose another.
    /// `USER/NAME` is the rock of that user. An existing file of that name comes first.
    #[arg(value_name = "REF", help_heading = None::<&'static str>)]
    pub reference: PathBuf,
    /// Expected SHA-256 of the file; a different file is an error.
    #[arg(long, value_name = "HEX")]
    pub sha256: Option<Digest>,
    /// Plugin to take if the source contains several; the name for an executable in Go.
    #[arg(long)]
    pub name: Option<String>,
    /// Record this version instead of the plugin's own.
    #[arg(long = "as-version", value_name = "VERSION")]
    pub as_version: Option<String>,
    /// Make a second instance of the plugin, or a patched bundled plugin, under this name.
    ///
    /// Module names and the name of the schema follow. Not for plugins with tables or API routes of
    /// their own.
    #[arg(long = "as", value_name = "NAME")]
    pub instance: Option<String>,
    /// Replace the plugin's priority; higher runs earlier.
    ///
    /// An upgrade with --as, or of a plugin in Go, keeps the priority that was given.
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    pub priority: Option<i32>,
    /// Arguments for the server of a plugin in Go, such as '-mode enforce'.
    ///
    /// They become part of the release, so they must hold no secret. An upgrade keeps them; ''
    /// removes them.
    #[arg(long, value_name = "WORDS", allow_hyphen_values = true, value_parser = split_words)]
    pub server_args: Option<Words>,
    /// More rocks, archives, directories or names: Lua modules that the plugin needs, or more
    /// plugins.
    ///
    /// Modules become part of the plugin's release. Several plugins are installed together; list
    /// each plugin before its dependencies.
    #[arg(value_name = "DEPENDENCY", help_heading = None::<&'static str>)]
    pub dependencies: Vec<PathBuf>,
    /// Allow modules that replace modules of Kong or OpenResty.
    #[arg(long)]
    pub allow_shadow: bool,
    /// Ignore the rockspec and take the files by their location.
    #[arg(long)]
    pub ignore_rockspec: bool,
    /// Allow compiled libraries (.so files) and binary rocks.
    #[arg(long)]
    pub allow_native: bool,
    /// Run the rockspec's build commands on this machine.
    ///
    /// Needed for build types such as make, cmake and command, and needs LuaRocks. The commands are
    /// arbitrary code and run as your user. LuaRocks runs no hooks and downloads nothing. Nodes
    /// never build anything.
    #[arg(long, conflicts_with = "ignore_rockspec")]
    pub allow_build: bool,
    /// Setting of kong.conf that the plugin needs for nginx; repeatable.
    ///
    /// It becomes part of the release, like the settings in a `kctl.toml` beside the plugin's
    /// handler.lua.
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_nginx_setting)]
    pub nginx: Vec<NginxSetting>,
    #[command(flatten)]
    pub rocks: RocksArgs,
}

impl SourceArgs {
    pub fn options(&self) -> SourceOptions {
        SourceOptions {
            choice: PluginChoice {
                name: self.name.clone(),
                instance: self.instance.clone(),
                priority: self.priority,
                as_version: self.as_version.clone(),
            },
            load: LoadOptions {
                allow_native: self.allow_native,
                ignore_rockspec: self.ignore_rockspec,
                allow_shadow: self.allow_shadow,
                server_args: self.server_args.clone().map(|words| words.0),
                ..LoadOptions::default()
            },
            allow_build: self.allow_build,
            nginx: self.nginx.clone(),
            sha256: self.sha256,
            ..self.rocks.clone().options()
        }
    }

    /// The paths, URLs, names and versions of the command line.
    pub fn words(&self) -> impl Iterator<Item = &Path> {
        std::iter::once(&self.reference)
            .chain(&self.dependencies)
            .map(AsRef::as_ref)
    }

    /// The first option on the command line that cannot be used with several plugins.
    pub fn single_plugin_option(&self) -> Option<&'static str> {
        let options = [
            (self.name.is_some(), "--name"),
            (self.as_version.is_some(), "--as-version"),
            (self.instance.is_some(), "--as"),
            (self.priority.is_some(), "--priority"),
            (self.server_args.is_some(), "--server-args"),
            (!self.nginx.is_empty(), "--nginx"),
        ];
        options
            .into_iter()
            .find_map(|(given, option)| given.then_some(option))
    }

    pub fn request(&self) -> Result<FetchRequest, Fault> {
        self.request_with(self.options())
    }

    pub fn request_with(&self, options: SourceOptions) -> Result<FetchRequest, Fault> {
        let working_dir = Path::new("");
        let references = SourceReference::parse_all(self.words(), |word| {
            SourceReference::parse(word, working_dir)
        })?;
        Ok(FetchRequest::new(options, references))
    }
}

#[derive(Clone, Debug, Default, Args)]
pub struct ServerArgs {
    /// Rocks server to use: an http(s):// or file:// URL; repeatable.
    ///
    /// A rock comes from the first server that has a matching version. Default: `[rocks] servers`
    /// in kctl's configuration, else https://luarocks.org; for a rock that is installed, the server
    /// that it came from.
    #[arg(long = "rocks-server", value_name = "URL", help_heading = "Rocks")]
    pub rocks_servers: Vec<String>,
}

#[derive(Clone, Debug, Default, Args)]
pub struct RocksArgs {
    #[command(flatten)]
    pub servers: ServerArgs,
    /// Take exactly the rocks of this file, or fail. If the file does not exist, kctl writes it.
    #[arg(long, value_name = "FILE", help_heading = "Rocks")]
    pub lock: Option<PathBuf>,
    /// Dependency that the nodes have already; kctl neither checks nor packs it. Repeatable.
    #[arg(
        long,
        value_name = "ROCK",
        value_delimiter = ',',
        value_parser = parse_provided_name,
        help_heading = "Rocks"
    )]
    pub provided: Vec<String>,
}

impl RocksArgs {
    pub fn options(self) -> SourceOptions {
        let Self {
            servers,
            lock,
            provided,
        } = self;
        SourceOptions {
            servers: servers.rocks_servers,
            lock,
            provided,
            ..SourceOptions::default()
        }
    }
}

/// `nginx_http_lua_shared_dict=my_cache 10m`.
fn parse_nginx_setting(text: &str) -> Result<NginxSetting, String> {
    NginxSetting::parse(text).map_err(|e| e.to_string())
}

/// One value of an option, split as a shell would.
#[derive(Clone, Debug)]
pub struct Words(pub Vec<String>);

fn split_words(text: &str) -> Result<Words, &'static str> {
    shlex::split(text)
        .map(Words)
        .ok_or("a quotation mark is not closed")
}

pub fn parse_rock_name(text: &str) -> Result<String, String> {
    if kctl_rocks::is_full_name(text) {
        return Ok(text.to_lowercase());
    }
    Err(
        "the name of a rock has only letters, digits, `.`, `-` and `_`, and may follow USER/"
            .into(),
    )
}

/// A node has one rock of each name, even across namespaces.
fn parse_provided_name(text: &str) -> Result<String, String> {
    parse_rock_name(text).map(|name| kctl_rocks::split_name(&name).1.to_owned())
}

/// Arguments that make sense only with a source.
pub const SOURCE_ONLY: [&str; 14] = [
    "reference",
    "sha256",
    "as_version",
    "instance",
    "priority",
    "server_args",
    "rocks_servers",
    "lock",
    "provided",
    "allow_shadow",
    "ignore_rockspec",
    "allow_native",
    "allow_build",
    "nginx",
];

/// Makes the source argument optional with `--installed`. Its field is no `Option`, so it gets the
/// default ".", which nothing reads.
pub fn source_unless_installed(arg: Arg) -> Arg {
    if arg.get_id() != "reference" {
        return arg;
    }
    arg.required(false)
        .required_unless_present("installed")
        .default_value_if("installed", "true", ".")
}

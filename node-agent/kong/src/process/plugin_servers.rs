//! Plugin servers: programs beside Kong that run its plugins in Go, Python or JavaScript.
//!
//! [`configured`] reads the servers from Kong's settings, both the user's and those that kctl
//! manages. [`find_outages`] checks them.

mod outages;

use std::path::{Path, PathBuf};

use kctl_conf_editor::dialect::KongVersion;
pub use kctl_conf_editor::kong_conf::servers::key;
use kctl_conf_editor::kong_conf::servers::split_names;

pub use self::outages::{Outage, RECENT_MS, find_outages, start_time_left};
use crate::conf::kong_env::KongEnv;
use crate::installation::locate;
use crate::servers::ReleaseServer;

/// Where Kong looks for a program that no setting names.
pub const DEFAULT_PROGRAM_DIR: &str = "/usr/local/bin";

/// A server as Kong understands its settings, defaults included.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PluginServer {
    pub name: String,
    pub socket: PathBuf,
    /// `None` if something other than Kong starts it.
    pub start: Option<String>,
    /// The command that prints the names and schemas of its plugins.
    pub query: Option<String>,
}

impl PluginServer {
    /// The [`ReleaseServer`] behind these settings, if kctl manages it.
    pub fn managed_server(&self) -> Option<ReleaseServer> {
        ReleaseServer::of_query(self.query.as_deref()?)
    }

    /// The same server with a query command that only prints. The usual query command of a server
    /// that kctl manages also starts that server. Other servers stay unchanged.
    #[must_use]
    pub fn with_passive_query(mut self) -> Self {
        if let Some(server) = self.managed_server() {
            self.query = Some(server.passive_query());
        }
        self
    }
}

/// The servers of a Kong with these settings.
pub fn configured(
    setting: impl Fn(&str) -> Option<String>,
    kong: KongVersion,
) -> Vec<PluginServer> {
    let setting = |key: &str| setting(key).filter(|value| !value.is_empty());
    let prefix = PathBuf::from(setting("prefix").unwrap_or_else(|| locate::DEFAULT_PREFIX.into()));

    let names = setting("pluginserver_names").unwrap_or_default();
    let servers: Vec<_> = split_names(&names)
        .map(|name| named_server(name.to_lowercase(), setting, &prefix, kong))
        .collect();
    if servers.is_empty() && kong.major_minor() < (3, 0) {
        return Vec::from_iter(legacy_go_server(setting, &prefix));
    }
    servers
}

/// Reads the `pluginserver_NAME_…` settings, and fills in Kong's defaults.
fn named_server(
    name: String,
    setting: impl Fn(&str) -> Option<String>,
    prefix: &Path,
    kong: KongVersion,
) -> PluginServer {
    // Kong 3.9 has changed both defaults.
    let (socket_dir, default_query) = if kong.major_minor() >= (3, 9) {
        (prefix, find_program(&name).map(|path| path + " -dump"))
    } else {
        (
            Path::new(locate::DEFAULT_PREFIX),
            find_program(&format!("query_{name}")),
        )
    };
    PluginServer {
        socket: setting(&key(&name, "socket"))
            .map_or_else(|| socket_dir.join(format!("{name}.socket")), PathBuf::from),
        start: setting(&key(&name, "start_cmd")).or_else(|| find_program(&name)),
        query: setting(&key(&name, "query_cmd")).or(default_query),
        name,
    }
}

fn find_program(name: &str) -> Option<String> {
    let path = format!("{DEFAULT_PROGRAM_DIR}/{name}");
    Path::new(&path).exists().then_some(path)
}

/// Before Kong 3.0, two older settings describe one server for all Go plugins.
fn legacy_go_server(
    setting: impl Fn(&str) -> Option<String>,
    prefix: &Path,
) -> Option<PluginServer> {
    let directory = setting("go_plugins_dir").filter(|directory| directory != "off")?;
    let exe =
        setting("go_pluginserver_exe").unwrap_or(format!("{DEFAULT_PROGRAM_DIR}/go-pluginserver"));
    Some(PluginServer {
        name: "go-pluginserver".into(),
        socket: prefix.join("go_pluginserver.sock"),
        query: Some(format!(
            "{exe} -dump-all-plugins -plugins-directory {directory:?}"
        )),
        start: Some(exe),
    })
}

/// The servers in the settings that `kong prepare` has written to `.kong_env`.
pub fn of(prepared: &KongEnv) -> Vec<PluginServer> {
    configured(
        |key| prepared.get(key).map(str::to_owned),
        prepared.dialect.version,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn servers(settings: &[(&str, &str)], kong: KongVersion) -> Vec<PluginServer> {
        configured(
            |key| {
                settings
                    .iter()
                    .find(|(k, _)| *k == key)
                    .map(|(_, value)| (*value).into())
            },
            kong,
        )
    }

    #[test]
    fn names_and_default_sockets_follow_kongs_rules() {
        let settings = [
            ("prefix", "/p"),
            ("pluginserver_names", "Go-Auth"),
            ("pluginserver_go_auth_query_cmd", "q"),
        ];
        let server = |socket: &str| PluginServer {
            name: "go-auth".into(),
            socket: socket.into(),
            start: None,
            query: Some("q".into()),
        };
        assert_eq!(
            servers(&settings, KongVersion::new(3, 9, 1)),
            [server("/p/go-auth.socket")]
        );
        assert_eq!(
            servers(&settings, KongVersion::new(3, 8, 1)),
            [server("/usr/local/kong/go-auth.socket")]
        );
    }

    #[test]
    fn a_directory_of_go_plugins_is_a_server_before_kong_3() {
        let settings = [
            ("go_plugins_dir", "/go"),
            ("go_pluginserver_exe", "/bin/gps"),
        ];
        let query = servers(&settings, KongVersion::new(2, 8, 5))
            .remove(0)
            .query;
        assert_eq!(
            query.unwrap(),
            "/bin/gps -dump-all-plugins -plugins-directory \"/go\""
        );
        assert_eq!(servers(&settings, KongVersion::new(3, 0, 0)), []);
    }
}

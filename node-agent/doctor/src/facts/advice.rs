//! Builds the parts of advice that many checks share: where a setting is, and which command makes
//! Kong load it. Both depend on the version of Kong, and on whether a file or variables configure
//! it.

use kctl_conf_editor::dialect::ReloadMethod;
use kctl_kong::environment;

use super::{ConfSource, DoctorFacts, MasterState};

impl DoctorFacts {
    /// Where Kong's settings are, for messages.
    pub fn conf_name(&self) -> String {
        match self.conf_source {
            ConfSource::File => self.conf_path.display().to_string(),
            ConfSource::Both => format!("{} or Kong's environment", self.conf_path.display()),
            ConfSource::Environment => "Kong's environment".into(),
        }
    }

    /// Where one setting is, for messages.
    pub fn setting(&self, key: &str) -> String {
        let line = format!("`{key}` in {}", self.conf_path.display());
        let variable = environment::variable(key);
        match self.conf_source {
            ConfSource::File => line,
            ConfSource::Both => format!("{variable} if that is set, else {line}"),
            ConfSource::Environment => variable,
        }
    }

    /// The advice to give a setting this value, and to load it.
    pub fn advise_setting(&self, key: &str, value: &str) -> String {
        let how = match self.conf_source {
            ConfSource::File => format!("write `{key} = {value}` in {}", self.conf_path.display()),
            ConfSource::Both | ConfSource::Environment => {
                format!("set {}='{value}'", environment::variable(key))
            }
        };
        self.then_load(&how)
    }

    /// The advice to do `step` for a broken plugin, or else to stop loading it. Kong does not start
    /// without a plugin that has configurations, so those go first.
    pub fn or_drop_plugin(&self, step: &str, plugin: Option<&str>) -> String {
        let name = plugin.unwrap_or("the plugin");
        let list = self.setting(self.plugins_key());
        let is_unused = plugin
            .zip(self.in_use())
            .is_some_and(|(plugin, used_plugins)| !used_plugins.contains(plugin));
        if is_unused {
            format!("{step}, or remove {name} from {list}")
        } else {
            format!("{step}, or delete any configurations of {name} and then remove it from {list}")
        }
    }

    /// The advice to do `step`, and to load kong.conf.
    pub fn then_load(&self, step: &str) -> String {
        format!("{step}, then: {}", self.load_command())
    }

    /// ` -c CONF`, for commands that are shown; empty without a file.
    pub fn conf_flag(&self) -> String {
        match self.conf_source {
            ConfSource::File | ConfSource::Both => format!(" -c {}", self.conf_path.display()),
            ConfSource::Environment => String::new(),
        }
    }

    /// `-c CONF -p PREFIX`, for commands that are shown.
    pub fn flags(&self) -> String {
        let mut flags = self.conf_flag();
        // Kong before 0.9 has no `prepared_file`, such as `.kong_env`. Its file sets the prefix.
        if self.dialect.prepared_file.is_some() {
            flags += &format!(" -p {}", self.prefix.display());
        }
        flags.trim_start().to_owned()
    }

    /// The command that makes Kong load kong.conf.
    pub fn load_command(&self) -> String {
        if self.processes.state == MasterState::Down {
            return format!("kong start {}", self.flags());
        }
        if self.conf_source == ConfSource::Environment {
            return "start Kong or its container again".into();
        }
        match self.dialect.reload_method {
            ReloadMethod::Reload => {
                format!("kong prepare {} && {}", self.flags(), self.reload_command())
            }
            ReloadMethod::Restart => format!("kong restart {}", self.flags()),
        }
    }

    /// The command that reloads Kong without reading kong.conf.
    pub fn reload_command(&self) -> String {
        match self.dialect.prepared_file {
            Some(_) => format!("kong reload -p {}", self.prefix.display()),
            None => format!("kong reload {}", self.flags()),
        }
    }
}

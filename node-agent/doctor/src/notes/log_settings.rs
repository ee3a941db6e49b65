//! Chooses the settings that give the agent a complete access log.
//!
//! Other programs may parse the user's log, so these settings usually add a second one.
//!
//! Kong writes the value of an `nginx_*` setting into nginx's configuration verbatim. So if a key
//! has a value already, it gets a second directive:
//!
//! ```text
//! nginx_proxy_access_log = logs/mine.log; access_log logs/kctl_access.log kctl
//! ```
//!
//! Kong's templates have `nginx_http_*` before the proxy's server, so the format `kctl` is defined
//! before its use.

use std::collections::BTreeMap;

use kctl_kong::logs::access_log::ChosenLog;

use crate::facts::AccessLog;

pub const FORMAT_KEY: &str = "nginx_http_log_format";
const MAIN_LOG_KEY: &str = "proxy_access_log";
const SECOND_LOG_KEY: &str = "nginx_proxy_access_log";
/// A log in the `location` block makes nginx ignore the two above, which are in the `server` block.
const LOCATION_LOG_KEY: &str = "nginx_location_access_log";
/// The settings that the advice may change.
pub const KEYS: [&str; 4] = [FORMAT_KEY, MAIN_LOG_KEY, SECOND_LOG_KEY, LOCATION_LOG_KEY];

/// The format of a second log, which only kctl reads.
const FORMAT: &str = r#"$msec $status $request_time "$upstream_status" $host "$request""#;
/// nginx's default format, `combined`.
const COMBINED: &str = concat!(
    r#"$remote_addr - $remote_user [$time_local] "$request" $status $body_bytes_sent "#,
    r#""$http_referer" "$http_user_agent""#
);
/// Kong's default format, `kong_log_format`, appends this to [`COMBINED`].
const REQUEST_ID: &str = r#" kong_request_id: "$kong_request_id""#;
/// The fields that kctl needs, and that both default formats lack.
const MISSING_FIELDS: &str = r#" $host $request_time "$upstream_status""#;
/// The status of a gRPC call is a trailer after a message, and otherwise a header.
const GRPC_FIELDS: &str = r#" "$sent_http_grpc_status" "$sent_trailer_grpc_status""#;
const LOG_FILE: &str = "logs/kctl_access.log";
const STANDARD_OUTPUT: &str = "/dev/stdout";

/// The current log cannot be made complete, or must stay as it is.
pub struct NeedsSecondLog;

pub struct LogSettings<'a> {
    /// How Kong logs now.
    current: &'a AccessLog,
    /// The new values by key.
    pub settings: BTreeMap<&'static str, String>,
    /// What the user should know about them.
    pub effects: Vec<String>,
}

impl<'a> LogSettings<'a> {
    pub fn new(current: &'a AccessLog) -> Self {
        Self {
            current,
            settings: BTreeMap::new(),
            effects: Vec::new(),
        }
    }

    /// Tries to make the current log complete, by flushing it sooner and by adding fields. If only
    /// the second step fails, `flush=1s` stays in the settings, because it helps on its own.
    pub fn improve(&mut self, log: &ChosenLog) -> Result<(), NeedsSecondLog> {
        // With `if=`, the user leaves requests out on purpose.
        if log.condition.is_some() {
            return Err(NeedsSecondLog);
        }
        // nginx may keep lines in a buffer for so long that the agent sees failures too late.
        if log.buffering.is_too_slow() {
            self.flush_sooner(log)?;
        }
        let has_needed_fields =
            log.fields.request_line && log.fields.host && log.fields.request_time;
        let lacks_grpc_status = self.current.has_grpc_routes && !log.fields.grpc_status;
        if !has_needed_fields || lacks_grpc_status {
            self.extend_default_format(log)?;
        }
        Ok(())
    }

    /// Makes nginx write the log's buffer every second.
    fn flush_sooner(&mut self, log: &ChosenLog) -> Result<(), NeedsSecondLog> {
        let (key, mut words) = self.find_setting(log).ok_or(NeedsSecondLog)?;
        words.retain(|word| !word.starts_with("flush="));
        let value = format!("{} flush=1s", words.join(" "));
        self.settings.insert(key, value);
        self.effects
            .push("flush=1s alone lets kctl see status codes in time".into());
        Ok(())
    }

    /// Appends the missing fields to the log's format, if that is a default one and Kong runs in a
    /// container. There, a second log would print each request twice on standard output.
    fn extend_default_format(&mut self, log: &ChosenLog) -> Result<(), NeedsSecondLog> {
        if !self.is_in_container() {
            return Err(NeedsSecondLog);
        }
        let request_id = match log.format_name.as_str() {
            "combined" => "",
            "kong_log_format" => REQUEST_ID,
            _ => return Err(NeedsSecondLog),
        };
        let (key, words) = self.find_setting(log).ok_or(NeedsSecondLog)?;
        // The words are `PATH FORMAT OPTIONS…`.
        let options = words.get(2..).unwrap_or_default().join(" ");
        let format = self.define_format(&[COMBINED, request_id, MISSING_FIELDS].concat());
        let value = format!("{} {format} {options}", log.name);
        self.settings.insert(key, value.trim_end().to_owned());
        self.effects
            .push("each line of the log keeps its fields, and gets more at its end".into());
        Ok(())
    }

    /// Adds a second log with all fields.
    ///
    /// If kctl's own second log exists already, it only gets a new format.
    pub fn add_log(&mut self) {
        // The user has added this log on earlier advice, before Kong had gRPC routes.
        if let Ok(log) = &self.current.chosen
            && log.name == LOG_FILE
            && let Some((key, _)) = self.find_setting(log)
        {
            let value = format!("{LOG_FILE} {}", self.define_format(FORMAT));
            self.settings.insert(key, value);
            return;
        }
        // Nothing rotates a file in a container.
        let (path, effect) = if self.is_in_container() {
            let effect = "these settings add one line to standard output for each request";
            (STANDARD_OUTPUT, effect.to_owned())
        } else {
            let effect = format!("these settings add {LOG_FILE}; rotate it like Kong's other logs");
            (LOG_FILE, effect)
        };
        self.effects.push(effect);
        let log = format!("{path} {}", self.define_format(FORMAT));
        self.set_second_log(log);
    }

    /// Writes `log`, a path and a format, into a setting in which it takes effect.
    fn set_second_log(&mut self, log: String) {
        if !self.value(LOCATION_LOG_KEY).is_empty() {
            self.add_directive(LOCATION_LOG_KEY, "access_log", log);
        } else if self.value(SECOND_LOG_KEY) == "off" {
            // This `off` also turns off the main log. Once it is replaced, the main log would be
            // written again, so send that to /dev/null.
            self.settings.insert(SECOND_LOG_KEY, log);
            self.settings.insert(MAIN_LOG_KEY, "/dev/null".into());
            self.effects
                .push("/dev/null keeps Kong's own access log off".into());
        } else if self.value(MAIN_LOG_KEY) == "off" {
            // This `off` would also turn off a second log, so the new log takes its place.
            self.settings.insert(MAIN_LOG_KEY, log);
        } else {
            self.add_directive(SECOND_LOG_KEY, "access_log", log);
        }
    }

    /// `kctl node-agent run` supervises Kong only in a container.
    fn is_in_container(&self) -> bool {
        self.current.is_supervised
    }

    /// Defines a `log_format` with `fields`, and with the gRPC status if Kong has gRPC routes.
    /// Returns the format's name.
    fn define_format(&mut self, fields: &str) -> String {
        // nginx does not start with two formats of one name.
        let mut name = "kctl".to_owned();
        while KEYS.iter().any(|key| self.value(key).contains(&name)) {
            name += "_new";
        }
        let grpc_fields = if self.current.has_grpc_routes {
            GRPC_FIELDS
        } else {
            ""
        };
        let fields = [fields, grpc_fields].concat();
        // Without single quotes, the value is easy to quote in a shell and in YAML.
        let definition = format!("{name} \"{}\"", fields.replace('"', "\\\""));
        self.add_directive(FORMAT_KEY, "log_format", definition);
        name
    }

    /// Sets `key` to `arguments`. If the key has a value already, appends a second `directive`.
    fn add_directive(&mut self, key: &'static str, directive: &str, arguments: String) {
        let value = match self.value(key) {
            "" | "off" => arguments,
            old_value => format!("{old_value}; {directive} {arguments}"),
        };
        self.settings.insert(key, value);
    }

    /// The key that has `log` as its only directive, and the words of its value.
    fn find_setting(&self, log: &ChosenLog) -> Option<(&'static str, Vec<&str>)> {
        for key in [LOCATION_LOG_KEY, MAIN_LOG_KEY, SECOND_LOG_KEY] {
            let value = self.value(key);
            let words: Vec<_> = value.split_whitespace().collect();
            let has_one_directive = !value.contains(';');
            let has_path_of_log = words.first().is_some_and(|path| *path == log.name);
            if has_one_directive && has_path_of_log {
                return Some((key, words));
            }
        }
        None
    }

    /// The new value of `key`, or else its current one. Empty if it has neither.
    fn value(&self, key: &str) -> &str {
        let value = self.settings.get(key).or(self.current.settings.get(key));
        value.map_or("", String::as_str)
    }
}

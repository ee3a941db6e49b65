//! A cycle, in nginx's terms: one loaded configuration, with its Lua VM and its open sockets.
//!
//! The master builds a cycle at its start and at each reload, and forks its workers from it. The
//! VM's [`LuaHost`] is the Rust state behind its `ngx` and `kong` modules.

use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use super::binds::BoundSocket;
use crate::kong::conf::{ConfSources, EffectiveConf};
use crate::kong::directives::parse_duration;
use crate::kong::lua::paths::SearchPaths;
use crate::kong::lua::{Engine, LuaHost, VmPhase};
use crate::kong::shm::{MAX_WORKERS, SharedMemory};
use crate::kong::{prefix, template, version};

/// Lua code that makes a VM look like nginx's stream (TCP and UDP) subsystem, which lacks the
/// modules for HTTP.
const ENTER_STREAM_SUBSYSTEM: &str = r#"
ngx.config.subsystem, ngx.resp = "stream", nil
for _, name in ipairs { "ngx.req", "ngx.resp", "ngx.ocsp", "ngx.ssl.session" } do
  package.preload[name] = function() error("unsupported subsystem: stream", 0) end
end
"#;

/// A master's present configuration.
#[derive(Debug)]
pub struct Cycle {
    /// Settings as `.kong_env` had them.
    pub conf: EffectiveConf,
    /// The VM with all plugins loaded.
    pub engine: Rc<Engine>,
    /// Open sockets.
    pub listeners: Vec<BoundSocket>,
    pub worker_count: usize,
    /// How long a draining worker may take; unlimited if absent.
    pub shutdown_timeout: Option<Duration>,
}

/// Why the master builds a cycle.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Trigger {
    Start,
    Reload,
}

/// Why there is no new cycle.
#[derive(Debug)]
pub enum CycleError {
    /// nginx refused its configuration.
    Conf(String),
    /// Kong's init phase threw.
    Lua(String),
}

/// Reads the configuration that the command line left in the prefix. The master's environment does
/// not count.
pub fn read_conf(prefix: &Path) -> Result<EffectiveConf, String> {
    if version::is_before_0_9() {
        // These versions are the exception: a variable of the master names their YAML file.
        let path = std::env::var("KONG_CONF").unwrap_or_default();
        let text = EffectiveConf::read_file(path.as_ref())?;
        return EffectiveConf::from_yaml(&text).map_err(|errors| errors.join("\n"));
    }
    let path = prefix::kong_env(prefix);
    let text = std::fs::read_to_string(&path)
        .map_err(|error| format!("open() \"{}\" failed ({error})", path.display()))?;
    EffectiveConf::load(&ConfSources {
        text: Some(&text),
        reads_environment: false,
        prefix: Some(prefix),
    })
    .map_err(|errors| errors.join("\n"))
}

impl Cycle {
    /// Initialises Kong. As in Kong, the shared `kong` dictionary is flushed before the plugins
    /// load, so even a failed reload erases it.
    pub fn init(
        prefix: &Path,
        conf: EffectiveConf,
        shared: SharedMemory,
        node_id: &str,
        trigger: Trigger,
    ) -> Result<Self, CycleError> {
        let search = prefix::read_search_paths(prefix)
            .map_err(|error| CycleError::Conf(error.to_string()))?;
        // Without a database, Kong 3 needs LMDB, which a custom nginx template may not set up.
        let needs_lmdb = version::is_at_least(3, 0, 0) && !conf.has_database();
        if needs_lmdb && !template::has_lmdb(&conf) {
            return Err(CycleError::Lua("no LMDB environment defined".into()));
        }
        let worker_count = worker_count(&conf);
        let shutdown_timeout = conf
            .get("nginx_main_worker_shutdown_timeout")
            .and_then(parse_duration);

        let host = Rc::new(new_init_host(&conf, node_id));
        // During init, `ngx.worker.id()` is 0 at a start, and nil at a reload.
        if trigger == Trigger::Start {
            host.worker_id.set(Some(0));
        }
        host.worker_count.set(worker_count);
        shared.flush();
        let engine = Engine::new(Rc::clone(&host), &search)
            .map_err(|error| CycleError::Lua(error.to_string()))?;
        engine.init_by_lua().map_err(CycleError::Lua)?;
        if !conf.listeners("stream_listen").is_empty() {
            init_stream_subsystem(&conf, node_id, &search).map_err(CycleError::Lua)?;
        }

        commit_init(prefix, &host, shared)?;
        Ok(Self {
            conf,
            engine: Rc::new(engine),
            // The master adds the sockets afterwards.
            listeners: Vec::new(),
            worker_count,
            shutdown_timeout,
        })
    }
}

/// Stores the results of Kong's init phase. It runs only after a success, so a failed init keeps
/// the old declarative configuration.
fn commit_init(prefix: &Path, host: &LuaHost, shared: SharedMemory) -> Result<(), CycleError> {
    if let Some(data) = host.parsed_declarative.take() {
        host.store
            .replace_entities(data)
            .map_err(|error| CycleError::Lua(error.to_string()))?;
    }
    // `/status/ready` waits for these two counts. With a database, Kong builds its router and its
    // plugins iterator during init. Without one, each worker builds and counts its own.
    if host.store.is_database() {
        shared.count_router_build();
        shared.count_iterator_build();
    }
    let token = host.debug_token.take().unwrap_or_default();
    write_token(&prefix.join(".request_debug_token"), &token)
        .map_err(|error| CycleError::Conf(error.to_string()))
}

fn new_init_host(conf: &EffectiveConf, node_id: &str) -> LuaHost {
    let file_to_parse = None;
    LuaHost::new(
        conf.clone(),
        node_id.to_owned(),
        VmPhase::Init,
        file_to_parse,
    )
}

/// The stand-in proxies no streams, but loads the plugins for them in a second VM, as Kong does.
fn init_stream_subsystem(
    conf: &EffectiveConf,
    node_id: &str,
    search: &SearchPaths,
) -> Result<(), String> {
    let host = new_init_host(conf, node_id);
    let engine = Engine::new(Rc::new(host), search).map_err(|error| error.to_string())?;
    engine
        .lua()
        .load(ENTER_STREAM_SUBSYSTEM)
        .exec()
        .map_err(|error| error.to_string())?;
    engine.init_by_lua()
}

/// Writes the token for request debugging to a new file, instead of reusing an existing one.
fn write_token(path: &Path, token: &str) -> std::io::Result<()> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    std::fs::write(path, token)
}

/// The configured number of workers, or one for each core with `auto`.
fn worker_count(conf: &EffectiveConf) -> usize {
    let setting = conf.text("nginx_main_worker_processes");
    let cores = || std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    setting
        .parse()
        .unwrap_or_else(|_| cores())
        .clamp(1, MAX_WORKERS)
}

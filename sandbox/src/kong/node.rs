//! The state of one nginx worker of the stand-in, kctl's imitation of Kong.
//!
//! As in Kong, a worker serves requests from two structures that it builds from the datastore: the
//! router, and the plugins iterator, which says which plugins run for a request. Timers rebuild
//! both, so a change of entities takes effect with a delay:
//!
//! - With a database, [`WorkerState::poll_cluster_events`] notices the writes of other nodes, and
//!   [`WorkerState::rebuild_if_due`] rebuilds.
//! - Without one, [`WorkerState::replace_config`] takes a whole new configuration, and the other
//!   workers follow in [`WorkerState::load_declarative_if_due`].
//!
//! The workers count their builds in shared memory, and [`readiness`] depends on these counts.
//! Log lines copy those of a real Kong, including its connection numbers (`*1`) and Lua positions.

mod readiness;

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::{Duration, UNIX_EPOCH};

use tokio_util::task::TaskTracker;

use crate::kong::conf::EffectiveConf;
use crate::kong::db::{ApiError, Data, DatastoreHandle};
use crate::kong::log;
use crate::kong::lua::Engine;
use crate::kong::router::NodeRouter;
use crate::kong::shm::SharedMemory;

/// How far back Kong says that it polls after it has lost its position in the cluster events.
const EVENT_LOOKBACK_SECS: f64 = 10.0;

/// The lines of Kong's `init.lua` that log a failed build of the plugins iterator, and a plugin's
/// failed `init_worker`.
const ITERATOR_ERROR_LINE: u32 = 966;
const INIT_WORKER_ERROR_LINE: u32 = 987;

/// Whether the Admin API's plugin routes were loaded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AdminRoutes {
    /// No request has arrived yet.
    Unloaded,
    /// In service.
    Loaded,
    /// A plugin's `api.lua` threw, which disables the whole Admin API.
    Broken,
}

/// One worker's state.
#[derive(Debug)]
pub struct WorkerState {
    /// The VM with the plugins.
    pub engine: Rc<Engine>,
    /// What the worker shares with the others.
    pub shared: SharedMemory,
    pub worker_count: usize,
    pub master_pid: i32,
    /// Why the worker did not initialise properly.
    pub init_error: RefCell<Option<String>>,
    /// Upgraded connections; they hold a draining worker as requests do.
    pub tunnels: TaskTracker,
    pub admin_routes: Cell<AdminRoutes>,
    router: RefCell<Rc<NodeRouter>>,
    /// The data that the router was built from.
    router_data: RefCell<Rc<Data>>,
    /// The data that the plugins iterator was built from. It lags while a rebuild is impossible.
    iterator_data: RefCell<Rc<Data>>,
    /// The version of the datastore that this worker has noticed, by a poll or by building its
    /// router. A router or iterator from an older version is due for a rebuild.
    polled_version: Cell<u64>,
    /// The shared count of writes through this node, when this worker last checked it. Such a write
    /// causes a rebuild without waiting for a poll.
    last_write_count: Cell<u64>,
    /// The shared count of flushes at the last poll. Every reload flushes the shared memory.
    last_flush_count: Cell<u64>,
}

impl WorkerState {
    /// A worker that has built nothing yet.
    pub fn new(
        engine: Rc<Engine>,
        shared: SharedMemory,
        worker_count: usize,
        master_pid: i32,
    ) -> Self {
        let empty = Rc::new(Data::default());
        Self {
            engine,
            shared,
            worker_count,
            master_pid,
            init_error: RefCell::new(None),
            tunnels: TaskTracker::new(),
            admin_routes: Cell::new(AdminRoutes::Unloaded),
            router: RefCell::new(Rc::new(NodeRouter::default())),
            router_data: RefCell::new(Rc::clone(&empty)),
            iterator_data: RefCell::new(empty),
            polled_version: Cell::new(0),
            last_write_count: Cell::new(shared.local_writes()),
            last_flush_count: Cell::new(shared.flushes()),
        }
    }

    pub fn conf(&self) -> &EffectiveConf {
        &self.engine.host().conf
    }

    /// The node's datastore.
    pub fn store(&self) -> &DatastoreHandle {
        &self.engine.host().store
    }

    /// The router in service.
    pub fn router(&self) -> Rc<NodeRouter> {
        Rc::clone(&self.router.borrow())
    }

    /// Whether any entity of `plugin` is in service.
    pub fn has_enabled_config(&self, plugin: &str) -> bool {
        let data = self.iterator_data.borrow();
        data.all("plugins")
            .any(|row| row["name"] == plugin && row["enabled"] != false)
    }

    /// Runs Kong's `init_worker` phase for the worker with this number.
    pub fn start(&self, number: usize) {
        self.shared.set_worker_pid(number, std::process::id());
        let data = self.store().read().unwrap_or_default();
        self.build_router(&data);
        if let Some(message) = data.unloaded_plugin_error(&self.conf().loaded_plugins()) {
            let error = if self.store().is_database() {
                format!("failed to build the plugins iterator: {message}")
            } else {
                format!(
                    "failed to initialize declarative config: error building initial plugins \
                     iterator: {message}"
                )
            };
            return self.fail_init(ITERATOR_ERROR_LINE, error);
        }

        // With a database, the master has already counted the first builds for the whole node.
        if !self.store().is_database() {
            self.shared.count_router_build();
            self.shared.count_iterator_build();
        }

        self.init_plugins();
        // This calls the plugins' `configure`, which may rely on their `init_worker`.
        self.build_iterator(&data);
    }

    /// Runs the `init_worker` of every plugin.
    fn init_plugins(&self) {
        let first_plugin_error = match self.engine.init_worker() {
            Ok(first_plugin_error) => first_plugin_error,
            Err(vm_error) => {
                log::write("error", &format!("init_worker_by_lua error: {vm_error}"));
                *self.init_error.borrow_mut() = Some(vm_error.to_string());
                return;
            }
        };
        if let Some(error) = first_plugin_error {
            self.fail_init(INIT_WORKER_ERROR_LINE, error);
        }
    }

    /// Records a failed initialisation. `line` is the line of Kong's `init.lua` that logs it.
    fn fail_init(&self, line: u32, error: String) {
        log::write(
            "crit",
            &format!(
                "*1 [lua] init.lua:{line}: init_worker(): worker initialization error: {error}; \
                 this node must be restarted, context: init_worker_by_lua*"
            ),
        );
        *self.init_error.borrow_mut() = Some(error);
    }

    fn build_router(&self, data: &Rc<Data>) {
        *self.router.borrow_mut() = Rc::new(NodeRouter::build(data));
        *self.router_data.borrow_mut() = Rc::clone(data);
        self.polled_version.set(data.version);
    }

    fn build_iterator(&self, data: &Rc<Data>) {
        if let Err(error) = self.engine.build_iterator(data) {
            log::write(
                "error",
                &format!("[lua] handler.lua:1034: could not rebuild plugins iterator: {error}"),
            );
        }
        *self.iterator_data.borrow_mut() = Rc::clone(data);
    }

    /// Notices the writes of other nodes, after the delay `propagation`. The next call of
    /// [`Self::rebuild_if_due`] then takes them into service.
    pub async fn poll_cluster_events(&self, propagation: Duration) {
        let flush_count = self.shared.flushes();
        if flush_count != self.last_flush_count.get() {
            self.last_flush_count.set(flush_count);
            log_lost_event_position();
        }

        if let Ok(data) = self.store().read() {
            if !propagation.is_zero() {
                tokio::time::sleep(propagation).await;
            }
            self.polled_version.set(data.version);
        }
    }

    /// Rebuilds the router and the iterator if the datastore has changed. While an entity uses a
    /// plugin that is not loaded, the iterator cannot be rebuilt, and the old one stays in service.
    pub fn rebuild_if_due(&self) {
        let write_count = self.shared.local_writes();
        let has_new_writes = write_count != self.last_write_count.get();
        self.last_write_count.set(write_count);
        let is_due = has_new_writes || self.is_behind_last_poll();
        if !is_due {
            return;
        }
        let Ok(data) = self.store().read() else {
            return;
        };
        self.refresh_router(&data);
        self.refresh_iterator(&data);
    }

    fn is_behind_last_poll(&self) -> bool {
        let polled_version = self.polled_version.get();
        self.iterator_data.borrow().version < polled_version
            || self.router_data.borrow().version < polled_version
    }

    /// Brings the router to the version of `data`. The shared count of builds grows only if routes
    /// or services have changed.
    fn refresh_router(&self, data: &Rc<Data>) {
        let routes_changed =
            entities_differ(&self.router_data.borrow(), data, &["services", "routes"]);
        if routes_changed {
            self.build_router(data);
            self.shared.count_router_build();
        } else if self.router_data.borrow().version != data.version {
            // This records the new version, so that the router no longer counts as behind.
            self.build_router(data);
        }
    }

    fn refresh_iterator(&self, data: &Rc<Data>) {
        let plugins_changed = entities_differ(&self.iterator_data.borrow(), data, &["plugins"]);
        if !plugins_changed {
            // Only note the new version, so that the iterator no longer counts as behind.
            *self.iterator_data.borrow_mut() = Rc::clone(data);
            return;
        }
        if let Some(message) = data.unloaded_plugin_error(&self.conf().loaded_plugins()) {
            log::write(
                "error",
                &format!(
                    "*3 [lua] handler.lua:1034: could not rebuild plugins iterator via timer: \
                     {message}, context: ngx.timer"
                ),
            );
            return;
        }
        self.build_iterator(data);
        self.shared.count_iterator_build();
    }

    /// Replaces the configuration of a node without a database: in this worker at once, in the
    /// others soon.
    pub fn replace_config(&self, new: Data) -> Result<(), ApiError> {
        self.store().replace_entities(new)?;
        self.shared.notify_config_change();
        self.load_declarative(&self.store().read()?);
        Ok(())
    }

    /// Takes a new declarative configuration into service at once.
    fn load_declarative(&self, data: &Rc<Data>) {
        self.build_router(data);
        self.build_iterator(data);
        self.shared.count_router_build();
        self.shared.count_iterator_build();
        self.last_write_count.set(self.shared.local_writes());
    }

    /// Catches up with a declarative configuration that another worker of the node took in.
    pub fn load_declarative_if_due(&self) {
        if self.store().is_database() {
            return;
        }
        let has_new_writes = self.last_write_count.get() != self.shared.local_writes();
        if has_new_writes && let Ok(data) = self.store().read() {
            self.load_declarative(&data);
        }
    }
}

/// Kong keeps its position in the cluster events in shared memory, and loses it at every flush. The
/// stand-in needs no position, and only imitates Kong's log line about the loss.
fn log_lost_event_position() {
    let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs_f64();
    log::write(
        "crit",
        &format!(
            "*2 [lua] init.lua:293: [cluster_events] no 'at' in shm, polling events from: \
             {:.3}, context: ngx.timer",
            now - EVENT_LOOKBACK_SECS
        ),
    );
}

fn entities_differ(old: &Data, new: &Data, kinds: &[&str]) -> bool {
    kinds.iter().any(|kind| old.all(kind).ne(new.all(kind)))
}

//! The state of a process that its Lua VM can read and change.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::path::PathBuf;

use regex::Regex;

use crate::kong::conf::EffectiveConf;
use crate::kong::db::{Data, DatastoreHandle};

/// Where a VM runs, which decides what Kong's own interfaces answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VmPhase {
    /// The command `kong config parse`.
    Cli,
    /// The master's init_by_lua.
    Init,
    /// A worker.
    Worker,
}

/// The Rust state behind one Lua VM. The master creates it, and each worker inherits a copy by its
/// fork and then changes the cells.
#[derive(Debug)]
pub struct LuaHost {
    /// The node's configuration.
    pub conf: EffectiveConf,
    /// The same, as `GET /` shows it.
    pub conf_json: serde_json::Value,
    /// The node's datastore.
    pub store: DatastoreHandle,
    /// Id of the node, constant over reloads.
    pub node_id: String,
    /// Where the VM runs.
    pub phase: Cell<VmPhase>,
    /// What `ngx.worker.id()` returns: the number of this worker. In the master it is 0 during the
    /// start and `None` during a reload, as in nginx.
    pub worker_id: Cell<Option<u64>>,
    /// Number of workers.
    pub worker_count: Cell<usize>,
    /// Whether this worker is draining.
    pub exiting: Cell<bool>,
    /// The declarative configuration that init has read. The master stores it if init succeeds.
    pub parsed_declarative: RefCell<Option<Data>>,
    /// File of `kong config parse`.
    pub parse_file: Option<PathBuf>,
    /// Token for request debugging, set by a successful init.
    pub debug_token: RefCell<Option<String>>,
    /// The compiled patterns of `ngx.re`.
    pub(super) regexes: RefCell<HashMap<String, Regex>>,
}

impl LuaHost {
    /// A host for one VM.
    pub fn new(
        conf: EffectiveConf,
        node_id: String,
        phase: VmPhase,
        parse_file: Option<PathBuf>,
    ) -> Self {
        let store = DatastoreHandle::new(&conf);
        Self {
            conf_json: conf.to_json(),
            conf,
            store,
            node_id,
            phase: Cell::new(phase),
            worker_id: Cell::new(None),
            worker_count: Cell::new(1),
            exiting: Cell::new(false),
            parsed_declarative: RefCell::new(None),
            parse_file,
            debug_token: RefCell::new(None),
            regexes: RefCell::new(HashMap::new()),
        }
    }
}

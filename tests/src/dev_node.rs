//! Where the Kong and the agent of a node are.

use serde::Deserialize;
use serde_json::Value;

/// A node as `kctl dev` lists it in `dev.json`. A test that sets up another Kong fills in only the
/// fields that it uses. Paths are strings, because most become arguments of commands.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
pub struct DevNode {
    pub id: String,
    /// Kong's executable.
    pub kong: String,
    pub conf: String,
    pub prefix: String,
    /// The URL of the Admin API.
    pub admin: String,
    /// The URL of the proxy.
    pub proxy: String,
    /// The URL of the Status API.
    pub status: String,
    /// The agent's `state_dir`.
    pub agent_dir: String,
    pub lua_dir: String,
    /// For the functions of [`crate::process`]; 0 if the process had ended when this was read.
    pub agent_pid: Value,
    /// The same for nginx's master.
    pub kong_pid: Value,
    /// The words to put before each of Kong's commands, for example to run it as another user.
    #[serde(skip)]
    pub supervisor: String,
}

//! A toolkit for one Kong node: its files, commands, processes, logs and APIs. It does not know the
//! node's desired state, so the agent, the doctor and the command line can all use it.
//!
//! May use: `kctl-protocol`, `kctl-kong-config`, `kctl-package`, `kctl-net`, `kctl-conf-editor`,
//! `kctl-log-format`, `kctl-rehearsal`, `kctl-router`, `kctl-host`, `kctl-reconcile`.
//!
//! | Module | Job |
//! |---|---|
//! | [`config`], [`identity`], [`environment`] | Where Kong is; its user and its variables |
//! | [`installation`] | The Kong on the disk, and its commands |
//! | [`conf`] | Its configuration files, and what it renders from them |
//! | [`process`] | Its running processes, and what starts them |
//! | [`logs`], [`phrases`] | Its logs and messages, and the words by which kctl recognizes them |
//! | [`secrets`] | Masks the values that those messages quote |
//! | [`admin_api`] | Its HTTP APIs |
//! | [`entities`] | Plugin entities outside the Admin API: in files, in caches and on data planes |
//! | [`slot`] | Where the files of a release are |
//! | [`servers`] | Runs the plugins in Go |
//! | [`scratch`] | Scratch Kongs, which test a change first |

pub mod admin_api;
pub mod conf;
pub mod config;
pub mod entities;
pub mod environment;
pub mod identity;
pub mod installation;
pub mod logs;
pub mod phrases;
pub mod process;
pub mod scratch;
pub mod secrets;
pub mod servers;
pub mod slot;

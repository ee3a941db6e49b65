//! Reads and validates a member's TOML configuration. `deploy/member.example.toml` is an example.

pub(crate) mod webhook;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::num::NonZeroUsize;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use kctl_net::endpoint;
use kctl_net::tls::{is_host, join_token};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::GroupName;
use kctl_protocol::text::normalize_spaces;
use kctl_raft::MemberAddress;
use kctl_state::state::SealingKey;
use serde::Deserialize;

use webhook::WebhookConfig;

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MemberConfig {
    /// Unique forever: a new member must not reuse the id of a removed one.
    pub id: u64,
    pub data_dir: PathBuf,
    /// Allows addresses outside of loopback without encryption.
    #[serde(default)]
    pub insecure: bool,
    pub listen: Listen,
    /// The members that a new cluster starts with, including this one: 1, 3 or 5. With `join`: only
    /// this one.
    pub members: BTreeMap<String, MemberAddress>,
    /// File with the key, 64 hex digits, that seals the cluster's secrets; while it is changed,
    /// with the former key on a second line. It must be the same on every member. Without it, the
    /// cluster creates a key and keeps it in its replicated state.
    pub sealing_key_file: Option<PathBuf>,
    /// With an empty store, this member joins a running cluster instead of starting one. It asks
    /// the members with these gRPC URLs to accept it. Empty list: it waits until a person runs
    /// `kctl cluster join`.
    pub join: Option<Vec<String>>,
    /// Lets a new member join an encrypted cluster; made by `kctl cluster token create`.
    /// `KCTL_JOIN_TOKEN` wins over it. It also names the members to ask, so that `join` can be left
    /// out.
    pub join_token: Option<String>,
    #[serde(default)]
    pub tls: MemberTlsFiles,
    /// For each group, a file with a token that was made before the cluster. Any number of nodes
    /// can join with it.
    #[serde(default)]
    pub node_tokens: BTreeMap<GroupName, PathBuf>,
    /// While this member leads, it prunes all but so many releases of each plugin.
    pub keep_releases: Option<NonZeroUsize>,
    /// Where operations that end or stall are reported.
    #[serde(default, deserialize_with = "webhook::table")]
    pub webhook: Option<WebhookConfig>,
}

/// Files with certificates and keys, all PEM. By default, a new cluster creates its own.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct MemberTlsFiles {
    /// The authority whose certificates the cluster accepts.
    pub ca_file: Option<PathBuf>,
    /// The key of this authority: the new cluster issues certificates with it.
    pub ca_key_file: Option<PathBuf>,
    /// This member's certificate, followed by those up to the root, in place of one that the
    /// cluster issues. Its common name is `member/ID`; those of agents are `node/ID`.
    pub cert_file: Option<PathBuf>,
    pub key_file: Option<PathBuf>,
    /// The token of the first administrator of a new cluster, in place of one that the first member
    /// prints.
    pub admin_token_file: Option<PathBuf>,
    /// More host names and IP addresses under which clients reach this member, such as those of a
    /// load balancer.
    pub names: Vec<String>,
    /// For how many days a registered node may still renew its expired certificate. Default: 90.
    pub renew_expired_days: Option<u32>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Listen {
    pub grpc: SocketAddr,
    pub http: SocketAddr,
    pub raft: SocketAddr,
}

/// A member has a user of its own, who cannot read a file that root has copied into place.
fn read_error(path: &Path, error: &std::io::Error) -> Fault {
    let path = path.display();
    let fault = invalid(format!("cannot read {path}: {error}"));
    if error.kind() != std::io::ErrorKind::PermissionDenied {
        return fault;
    }
    match ask_id("-un").zip(ask_id("-gn")) {
        Some((user, group)) => fault.hint(format!(
            "the member runs as the user {user}; as root: chgrp {group} {path}; chmod g+r {path}"
        )),
        None => fault,
    }
}

/// Runs `id`: `-un` prints the name of this process's user, and `-gn` that of its group.
fn ask_id(option: &str) -> Option<String> {
    let output = std::process::Command::new("id").arg(option).output().ok()?;
    Some(String::from_utf8(output.stdout).ok()?.trim().to_owned())
}

pub(crate) fn invalid(message: impl Into<String>) -> Fault {
    Fault::new(Code::CONFIG_INVALID, message).hint("see deploy/member.example.toml")
}

/// Names the line without quoting it, because it may hold a token or the webhook's URL.
fn syntax_error(path: &Path, text: &str, mut error: toml::de::Error) -> Fault {
    let before = error
        .span()
        .and_then(|span| text.get(..span.start))
        .unwrap_or_default();
    let line = before.matches('\n').count() + 1;
    error.set_input(None);
    let cause = normalize_spaces(&error.to_string());
    invalid(format!("{}, line {line}: {cause}", path.display()))
}

impl MemberConfig {
    /// Reads and checks a TOML file.
    ///
    /// # Errors
    /// `CONFIG_INVALID`, `INSECURE_ADDRESS`, `ADDRESS_INVALID`.
    pub fn load(path: &Path) -> Result<Self, Fault> {
        let text = kctl_net::file::read_settings(path).map_err(|e| read_error(path, &e))?;
        let mut config: Self = toml::from_str(&text).map_err(|e| syntax_error(path, &text, e))?;

        // A join token names the members to ask, so it stands in for `join`. A file with several
        // members starts a new cluster, and so joins none.
        if let Some(token) = join_token(config.join_token.as_deref())?
            && config.members.len() == 1
        {
            config.join.get_or_insert(token.members);
        }
        config.check()?;
        Ok(config)
    }

    fn check(&self) -> Result<(), Fault> {
        for address in [self.listen.grpc, self.listen.http, self.listen.raft] {
            let may_leave_loopback = self.insecure || self.is_encrypted();
            endpoint::check_bind(address, may_leave_loopback)?;
        }

        let members = self.members()?;
        let urls: Vec<&String> = members
            .values()
            .flat_map(|member| [&member.grpc, &member.http, &member.raft])
            .chain(self.join.iter().flatten())
            .collect();
        let has_https = urls.iter().any(|url| endpoint::is_encrypted(url));
        let has_http = urls.iter().any(|url| !endpoint::is_encrypted(url));
        if has_https && has_http {
            return Err(invalid(
                "some addresses start with https:// and some with http://; use one of them for all",
            ));
        }

        self.check_tls()?;
        self.check_members(&members)?;
        for url in urls {
            endpoint::check_dial(url, self.insecure)?;
        }
        Ok(())
    }

    fn check_tls(&self) -> Result<(), Fault> {
        if self.tls.cert_file.is_some() != self.tls.key_file.is_some() {
            return Err(invalid(
                "[tls] needs both cert_file and key_file, or none of them",
            ));
        }
        if !self.node_tokens.is_empty() && !self.is_encrypted() {
            return Err(invalid(
                "[node_tokens] needs addresses that start with https://",
            ));
        }
        if let Some(name) = self.tls.names.iter().find(|name| !is_host(name)) {
            return Err(invalid(format!(
                "[tls] names: {name:?} is neither a host name nor an IP address"
            )));
        }
        Ok(())
    }

    fn check_members(&self, members: &BTreeMap<u64, MemberAddress>) -> Result<(), Fault> {
        let _own_address = self.address()?;
        if self.join.is_some() && members.len() > 1 {
            return Err(invalid(
                "with `join`, `members` must contain only this member",
            ));
        }
        if !matches!(members.len(), 1 | 3 | 5) {
            return Err(invalid(format!(
                "a cluster starts with 1, 3 or 5 members, not {}",
                members.len()
            )));
        }
        Ok(())
    }

    /// Whether members speak TLS and callers need credentials.
    pub fn is_encrypted(&self) -> bool {
        self.members
            .values()
            .any(|member| endpoint::is_encrypted(&member.grpc))
    }

    /// The keys in `sealing_key_file`; none without such a file.
    ///
    /// # Errors
    /// `CONFIG_INVALID` if other users can read the file, or if it contains no key.
    pub fn sealing_keys(&self) -> Result<Vec<SealingKey>, Fault> {
        let Some(path) = &self.sealing_key_file else {
            return Ok(Vec::new());
        };
        let key_file_error =
            |cause: String| invalid(format!("sealing_key_file {}: {cause}", path.display()));
        let file = std::fs::metadata(path).map_err(|e| key_file_error(e.to_string()))?;
        if !is_private(&file) {
            return Err(key_file_error(
                "users other than its owner can read it; run chmod 600".into(),
            ));
        }

        let text =
            kctl_net::file::read_settings(path).map_err(|e| key_file_error(e.to_string()))?;
        parse_sealing_keys(&text).ok_or_else(|| {
            key_file_error(
                "each line must have 64 hex digits; create them with: openssl rand -hex 32".into(),
            )
        })
    }

    /// Addresses of this member.
    ///
    /// # Errors
    /// `CONFIG_INVALID`.
    pub fn address(&self) -> Result<MemberAddress, Fault> {
        self.members()?.remove(&self.id).ok_or_else(|| {
            invalid(format!(
                "`members` has no entry for this member's id, {}",
                self.id
            ))
        })
    }

    /// # Errors
    /// `CONFIG_INVALID` for an id that is not a positive number.
    pub fn members(&self) -> Result<BTreeMap<u64, MemberAddress>, Fault> {
        self.members
            .iter()
            .map(|(id, address)| match id.parse::<u64>() {
                Ok(number) if number > 0 => Ok((number, address.clone())),
                _ => Err(invalid(format!(
                    "member id {id:?} is not a positive number"
                ))),
            })
            .collect()
    }
}

/// Whether only the file's owner has access. Kubernetes mounts a Secret for root and lets the pod
/// read it through a group, so such a file may also be readable by its group.
fn is_private(file: &std::fs::Metadata) -> bool {
    let is_mounted_secret = file.uid() == 0 && file.gid() != 0;
    let forbidden_bits = if is_mounted_secret { 0o037 } else { 0o077 };
    file.mode() & forbidden_bits == 0
}

/// Parses lines of 64 hex digits. Returns `None` if a line is invalid, or if there is no key.
fn parse_sealing_keys(text: &str) -> Option<Vec<SealingKey>> {
    let mut keys = Vec::new();
    for line in text.split_whitespace() {
        let bytes = hex::decode(line).ok()?;
        keys.push(SealingKey(bytes.try_into().ok()?));
    }
    (!keys.is_empty()).then_some(keys)
}

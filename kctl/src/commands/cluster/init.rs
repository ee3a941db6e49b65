//! `kctl cluster init`: makes this machine the first member of a new cluster, or a further member
//! of a running one.
//!
//! 1. Read member.toml and check it against the command line, or generate one ([`settings`]).
//! 2. Gather facts about the machine, and let [`kctl_setup`] plan and run the missing steps.
//! 3. On the first member, print the commands with which other machines join.
//!
//! The command may be repeated after a failure, so any part may exist already.

mod login;
mod settings;

use std::net::TcpListener;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;

use kctl_client::client::ClusterApi;
use kctl_client::global_flags::Global;
use kctl_client::output::Printer;
use kctl_client::paths::MEMBER_CONFIG;
use kctl_client::{Client, CommandOutcome, context, plain_note};
use kctl_control_plane::access::{CertificateNames, identity};
use kctl_control_plane::config::MemberConfig;
use kctl_net::endpoint::host_of;
use kctl_net::network::Tcp;
use kctl_net::tls::{self, Material};
use kctl_protocol::certificate::CertificateSubject;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::member_state::MemberRole;
use kctl_protocol::proto::v1::{ClusterView, IdentifyRequest, MemberView};
use kctl_setup::address::HostAddress;
use kctl_setup::execute::{self, SetupRole, create_directory};
use kctl_setup::files::Service;
use kctl_setup::join::JoinToken;
use kctl_setup::machine::{self, write_error};
use kctl_setup::plan::{self, MemberFacts, SystemAccount};
use kctl_setup::service::POLL_INTERVAL;
use serde::Serialize;

use crate::cli::MemberInitArgs;
use login::Invitations;
use settings::{generate_config, load_existing_config};

const DEFAULT_PORT: u16 = 7101;

#[derive(Serialize)]
struct InitializedMember {
    id: u64,
    address: String,
    dashboard: String,
    config: &'static str,
    #[serde(flatten)]
    invitations: Option<Invitations>,
}

/// The member that this command sets up.
struct Member<'a> {
    global: &'a Global,
    config: MemberConfig,
    /// Its gRPC URL.
    url: String,
    /// `None` for the first member.
    token: Option<JoinToken>,
}

pub(crate) async fn run(
    global: &Global,
    printer: &Printer,
    args: MemberInitArgs,
) -> CommandOutcome {
    let host = args
        .address
        .as_deref()
        .map(HostAddress::parse)
        .transpose()?;
    let token = args
        .join_token
        .as_deref()
        .map(|text| JoinToken::parse(text, "kctl cluster token create"));
    let token = token.transpose()?;
    let _lock = machine::lock_as_root(args.run.dry_run)?;

    let (config, text_to_write) = if machine::exists(Path::new(MEMBER_CONFIG)) {
        let wants_to_join = token.is_some();
        let config = load_existing_config(host.as_ref(), args.port, wants_to_join)?;
        (config, None)
    } else {
        let (config, text) =
            generate_config(host, args.port.unwrap_or(DEFAULT_PORT), token.as_ref()).await?;
        (config, Some(text))
    };
    let address = config.address()?.encrypted();
    let member = Member {
        global,
        config,
        url: address.grpc.clone(),
        token,
    };
    let facts = member.gather_facts(text_to_write).await?;
    let kong_unit = None;
    let plan = plan::plan_member(&machine::survey(kong_unit)?, &facts);

    let id = member.config.id;
    let name = format!("member/{}", member.config.id);
    let mut report = InitializedMember {
        id,
        address: address.grpc,
        dashboard: address.http,
        config: MEMBER_CONFIG,
        invitations: None,
    };
    if args.run.dry_run {
        return kctl_setup::print_report(printer, &plan, report, &name, None);
    }

    execute::run(&plan, &member, args.run.timeout).await?;
    let mut result_text = format!(
        "✔ member {id} votes at {}; dashboard: {}\n",
        report.address, report.dashboard
    );
    if facts.is_first {
        let invitations = member.create_invitations().await?;
        result_text += &invitations.render();
        report.invitations = Some(invitations);
    }
    kctl_setup::print_report(printer, &plan, report, &name, Some(result_text))
}

fn conflict_error(message: String, hint: &str) -> Fault {
    Fault::new(
        Code::ALREADY_SET_UP,
        format!("{message}; nothing was changed"),
    )
    .hint(hint)
}

fn start_over_hint(config: &MemberConfig) -> String {
    let id = config.id;
    let data_dir = config.data_dir.display();
    format!(
        "to start over: kctl cluster remove {id}, stop the member, \
         delete {MEMBER_CONFIG} and {data_dir}"
    )
}

/// The account that owns existing Raft data. The member keeps running as that account, even if it
/// is not kctl's system user.
fn find_data_owner(data_dir: &Path, system_uid: Option<u32>) -> SystemAccount {
    match data_dir.metadata() {
        Ok(metadata) if Some(metadata.uid()) != system_uid => SystemAccount::Owner {
            uid: metadata.uid(),
            gid: metadata.gid(),
        },
        _ => SystemAccount::SystemUser,
    }
}

impl Member<'_> {
    fn certificates(&self) -> Result<Material, Fault> {
        identity::load_certificates(&self.config)
    }

    /// Calls this member with its own certificate, which needs no login.
    fn client(&self) -> Result<Client, Fault> {
        Client::with_machine_certificate(vec![self.url.clone()], self.certificates()?)
    }

    /// Creates the commands with which other machines join. That needs the administrator's login.
    async fn create_invitations(&self) -> CommandOutcome<Invitations> {
        let client = login::find_admin_client(&self.url, &self.certificates()?).await?;
        let client = client.ok_or_else(|| login::not_logged_in_error(&self.url))?;
        Ok(Invitations::create(&client).await?)
    }

    /// Checks the join token, and collects what the plan depends on. `new_config` is the text of
    /// member.toml if that file has yet to be written.
    async fn gather_facts(&self, new_config: Option<String>) -> CommandOutcome<MemberFacts> {
        let config = &self.config;
        let certificates = self.certificates()?;
        let has_raft_data = identity::has_store(config);
        let has_usable_certificate = if certificates.chain.is_empty() {
            false
        } else if has_raft_data {
            true
        } else {
            // An earlier attempt may have got its certificate for other addresses.
            CertificateNames::from_config(config)?.match_certificate(&certificates)
        };

        match &self.token {
            Some(token) if has_usable_certificate => {
                self.ensure_same_cluster(token, &certificates).await?
            }
            Some(token) => token.check().await?,
            // The first member ends with a login, which edits the user's configuration file. Fail
            // now if that file cannot be read.
            None => drop(context::load_file()?),
        }

        let user = machine::find_system_user();
        let account = if has_raft_data {
            find_data_owner(&config.data_dir, user.map(|(uid, _gid)| uid))
        } else {
            SystemAccount::SystemUser
        };

        let is_configured = new_config.is_none();
        Ok(MemberFacts {
            is_running: self.is_running(is_configured).await?,
            new_config,
            data_dir: config.data_dir.clone(),
            has_raft_data,
            account,
            user_exists: user.is_some(),
            needs_certificate: self.token.is_some() && !has_usable_certificate,
            is_first: self.token.is_none(),
            is_on_loopback: HostAddress::parse(host_of(&self.url)?)?.is_loopback(),
        })
    }

    /// Rejects a token of another cluster than the one that issued this member's certificate.
    async fn ensure_same_cluster(
        &self,
        token: &JoinToken,
        certificates: &Material,
    ) -> CommandOutcome {
        if token.is_from_cluster_of(certificates).await? {
            return Ok(());
        }
        let message = format!(
            "this machine is member {} of another cluster than the token's",
            self.config.id
        );
        Err(conflict_error(message, &start_over_hint(&self.config)).into())
    }

    /// Whether this member runs already, judged by whether its ports are taken. Fails if another
    /// process has one of them. `is_configured` says that member.toml exists.
    async fn is_running(&self, is_configured: bool) -> Result<bool, Fault> {
        let listen = &self.config.listen;
        let find_bind_error = |address| {
            TcpListener::bind(address)
                .err()
                .map(|error| (address, error))
        };
        let Some((address, error)) = [listen.grpc, listen.http, listen.raft]
            .into_iter()
            .find_map(find_bind_error)
        else {
            return Ok(false);
        };

        let in_use = Fault::new(
            Code::ADDRESS_IN_USE,
            format!("cannot listen on {address}: {error}"),
        );
        if !is_configured {
            return Err(in_use
                .hint("stop the process that has the port, or choose three others with --port"));
        }
        if !self.owns_ports().await? {
            return Err(
                in_use.hint("stop the process that has the port, then run this command again")
            );
        }
        Ok(true)
    }

    /// Whether the process that has the ports is this member.
    async fn owns_ports(&self) -> Result<bool, Fault> {
        // A starting member binds its ports before it can answer, so ask systemd first.
        let unit = Service::Member.unit();
        if machine::has_systemd() && machine::read_unit_property(unit, "SubState")? == "running" {
            return Ok(true);
        }
        let response = self
            .client()?
            .unary(ClusterApi::identify, IdentifyRequest {})
            .await;
        match response.map(|answer| answer.member) {
            Ok(Some(member)) => Ok(member.id == self.config.id),
            _ => Ok(false),
        }
    }

    /// The cluster as its leader sees it.
    async fn cluster(&self) -> Result<ClusterView, Fault> {
        self.client()?.cluster().await
    }
}

/// The steps of the plan that are specific to a member. [`execute::run`] calls them.
impl SetupRole for Member<'_> {
    async fn join(&self) -> Result<(), Fault> {
        // The first member has no cluster to join.
        let Some(token) = &self.token else {
            return Ok(());
        };
        let names = CertificateNames::from_config(&self.config)?;
        let subject = CertificateSubject::Member(self.config.id);
        // Only agents identify their installation with a nonce.
        let nonce = String::new();

        let certificates =
            tls::request_certificate(Arc::new(Tcp), &token.token, &subject, names.all(), nonce)
                .await;
        let certificates = certificates.map_err(|fault| token.replace_hint(fault))?;
        names.check(&certificates)?;

        let data_dir = &self.config.data_dir;
        create_directory(data_dir, 0o700).map_err(|e| write_error(data_dir, &e))?;
        identity::save_certificates(&self.config, &certificates)
    }

    /// Waits until the member is a voter.
    async fn wait_until_ready(&self) -> Result<(), Fault> {
        let is_own_voter = |m: &MemberView| m.id == self.config.id && m.role == MemberRole::Voter;
        loop {
            match self.cluster().await {
                Ok(view) if view.members.iter().any(is_own_voter) => return Ok(()),
                Err(fault) if fault.code == Code::CERTIFICATE_REVOKED => {
                    return Err(fault.hint(start_over_hint(&self.config)));
                }
                _ => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    }

    async fn log_in(&self) -> CommandOutcome {
        if login::find_admin_client(&self.url, &self.certificates()?)
            .await?
            .is_some()
        {
            plain_note!("✔ you are logged in already");
            return Ok(());
        }
        // Only the leader creates a token for a login.
        if self.cluster().await?.leader != Some(self.config.id) {
            return Err(login::not_logged_in_error(&self.url).into());
        }
        login::log_in(self.global, &self.url, &self.config.data_dir).await
    }
}

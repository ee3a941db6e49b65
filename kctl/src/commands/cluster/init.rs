//! `kctl cluster init`: makes this machine the first member of a new cluster, or a further member
//! of a running one.
//!
//! 1. Read member.toml and check it against the command line, or generate one.
//! 2. Gather facts about the machine, and let [`crate::setup`] plan and run the missing steps.
//! 3. On the first member, print the commands with which other machines join.
//!
//! The command may be repeated after a failure, so any part may exist already. A member's
//! *store* is its Raft data, which it has once it has run.

mod login;

use std::net::TcpListener;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;

use kctl_control_plane::access::{CertificateNames, identity};
use kctl_control_plane::config::Config;
use kctl_net::endpoint::host_of;
use kctl_net::network::Tcp;
use kctl_net::tls::{self, Keys, Material};
use kctl_shared::certificate::Subject;
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::member_state::MemberRole;
use kctl_shared::proto::v1::{ClusterView, IdentifyRequest, MemberView};
use serde::Serialize;

use crate::cli::MemberInitArgs;
use crate::client::{Client, ClusterApi};
use crate::context;
use crate::fail::Outcome;
use crate::global_flags::Global;
use crate::output::Printer;
use crate::paths::MEMBER_CONFIG;
use crate::setup;
use crate::setup::address::{Host, port_of};
use crate::setup::execute::{self, Role, create_directory};
use crate::setup::files::{self, Service};
use crate::setup::join::JoinToken;
use crate::setup::machine::{self, write_error};
use crate::setup::plan::{self, Account, MemberFacts};
use crate::setup::service::POLL_INTERVAL;
use login::Invitations;

const DEFAULT_PORT: u16 = 7101;
const FIRST_MEMBER_ID: u64 = 1;
/// A joining member draws its id from this range. Its certificate names the id, so it needs one
/// before it can ask the cluster. The leader rejects an id that was used before; the odds of that
/// are one in 900 million for each former member.
const MEMBER_IDS: std::ops::Range<u64> = 100_000_000..1_000_000_000;

#[derive(Serialize)]
struct MemberReport {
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
    config: Config,
    /// Its gRPC URL.
    url: String,
    /// `None` for the first member.
    token: Option<JoinToken>,
}

pub async fn run(global: &Global, printer: &Printer, args: MemberInitArgs) -> Outcome {
    let host = args.address.as_deref().map(Host::parse).transpose()?;
    let token = args
        .join_token
        .as_deref()
        .map(|text| JoinToken::parse(text, "kctl cluster token create"));
    let token = token.transpose()?;
    let _lock = machine::lock_as_root(args.run.dry_run)?;

    let (config, new_config) = if machine::exists(Path::new(MEMBER_CONFIG)) {
        let config = load_existing_config(host.as_ref(), args.port, token.is_some())?;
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
    let facts = member.gather_facts(new_config).await?;
    let kong_unit = None;
    let plan = plan::plan_member(&machine::survey(kong_unit)?, &facts);

    let id = member.config.id;
    let name = format!("member/{}", member.config.id);
    let mut report = MemberReport {
        id,
        address: address.grpc,
        dashboard: address.http,
        config: MEMBER_CONFIG,
        invitations: None,
    };
    if args.run.dry_run {
        return setup::print_report(printer, &plan, report, &name, None);
    }

    execute::run(&plan, &member, args.run.timeout).await?;
    let mut result_text = format!(
        "✔ member {id} votes at {}; dashboard: {}\n",
        report.address, report.dashboard
    );
    if facts.is_first {
        let client = login::find_admin_client(&member.url, &member.certificates()?).await?;
        let client = client.ok_or_else(|| login::not_logged_in_error(&member.url))?;
        let invitations = Invitations::create(&client).await?;
        result_text += &invitations.render();
        report.invitations = Some(invitations);
    }
    setup::print_report(printer, &plan, report, &name, Some(result_text))
}

fn conflict_error(message: String, hint: &str) -> Fault {
    Fault::new(
        Code::ALREADY_SET_UP,
        format!("{message}; nothing was changed"),
    )
    .hint(hint)
}

fn start_over_hint(config: &Config) -> String {
    let id = config.id;
    let data_dir = config.data_dir.display();
    format!(
        "to start over: kctl cluster remove {id}, stop the member, \
         delete {MEMBER_CONFIG} and {data_dir}"
    )
}

/// The configuration that the machine has, if it agrees with the command line.
fn load_existing_config(
    host: Option<&Host>,
    port: Option<u16>,
    wants_to_join: bool,
) -> Result<Config, Fault> {
    let config = Config::load(Path::new(MEMBER_CONFIG))?;
    let id = config.id;
    let url = config.address()?.grpc;
    let configured_host = Host::parse(host_of(&url)?)?;
    let has_other_address = host.is_some_and(|host| *host != configured_host)
        || port.is_some_and(|port| Some(port) != port_of(&url));

    let is_configured_to_join = config.join.is_some();
    // With a store, `gather_facts` checks instead that the token is from the same cluster.
    let would_start_cluster = !is_configured_to_join && !identity::has_store(&config);

    let difference = if has_other_address {
        format!("this machine is member {id} with another address, {url}")
    } else if is_configured_to_join && !wants_to_join {
        format!("this machine has joined a cluster as member {id}, so it cannot start a new one")
    } else if would_start_cluster && wants_to_join {
        format!("{MEMBER_CONFIG} starts a new cluster, so this machine cannot join one")
    } else if !config.is_encrypted() && identity::load_certificates(&config)?.chain.is_empty() {
        // A cluster that was encrypted later keeps its http:// addresses, but has certificates.
        let message = format!("this machine is member {id} of a cluster without encryption");
        return Err(conflict_error(
            message,
            "encrypt it first: kctl cluster encrypt",
        ));
    } else {
        return Ok(config);
    };
    Err(conflict_error(difference, &start_over_hint(&config)))
}

/// The configuration of a new member, and its text.
async fn generate_config(
    host: Option<Host>,
    port: u16,
    token: Option<&JoinToken>,
) -> Result<(Config, String), Fault> {
    let members_to_join = token.map(|token| token.token.members.as_slice());
    let host = match host {
        Some(host) => host,
        None => Host::detect_from_route_to(members_to_join.unwrap_or_default()).await?,
    };
    let listen = host.listen_address()?;
    let config_with_id = |id| {
        let text = files::member_config(id, &host, listen, port, members_to_join);
        let config =
            toml::from_str::<Config>(&text).map_err(|e| Fault::new(Code::INTERNAL, e.to_string()));
        config.map(|config| (config, text))
    };

    // This configuration locates the data directory. A joining member gets its real id below.
    let (config, text) = config_with_id(FIRST_MEMBER_ID)?;
    // An earlier run may have failed after it got a certificate. Its member id is reused then.
    let certificate_subject = Keys::new(identity::load_certificates(&config)?)?
        .holder()
        .map(|holder| holder.subject);
    let has_joined_before = certificate_subject.is_some();
    let starts_new_cluster = members_to_join.is_none();
    if identity::has_store(&config) || (has_joined_before && starts_new_cluster) {
        let data_dir = config.data_dir.display();
        let hint = format!("restore that file; or, to start over, delete {data_dir}");
        return Err(conflict_error(
            format!("{data_dir} has the data of a member, but there is no {MEMBER_CONFIG}"),
            &hint,
        ));
    }

    if starts_new_cluster {
        return Ok((config, text));
    }
    match certificate_subject {
        Some(Subject::Member(id)) => config_with_id(id),
        _ => config_with_id(draw_member_id()),
    }
}

/// The account that owns an existing store. The member keeps running as that account, even if it is
/// not kctl's system user.
fn find_store_owner(data_dir: &Path, system_uid: Option<u32>) -> Account {
    match data_dir.metadata() {
        Ok(metadata) if Some(metadata.uid()) != system_uid => Account::Owner {
            uid: metadata.uid(),
            gid: metadata.gid(),
        },
        _ => Account::SystemUser,
    }
}

fn draw_member_id() -> u64 {
    // A version 4 UUID serves as the source of random bits.
    let (_, random) = uuid::Uuid::new_v4().as_u64_pair();
    MEMBER_IDS.start + random % (MEMBER_IDS.end - MEMBER_IDS.start)
}

impl Member<'_> {
    fn certificates(&self) -> Result<Material, Fault> {
        identity::load_certificates(&self.config)
    }

    /// Calls this member with its own certificate, which needs no login.
    fn client(&self) -> Result<Client, Fault> {
        Client::with_machine_certificate(vec![self.url.clone()], self.certificates()?)
    }

    /// Checks the join token, and collects what the plan depends on. `new_config` is the text of
    /// member.toml if that file has yet to be written.
    async fn gather_facts(&self, new_config: Option<String>) -> Outcome<MemberFacts> {
        let config = &self.config;
        let certificates = self.certificates()?;
        let has_store = identity::has_store(config);
        // Before the member's first start, a certificate for other addresses does not count.
        let is_certified = !certificates.chain.is_empty()
            && (has_store
                || CertificateNames::from_config(config)?.match_certificate(&certificates));

        match &self.token {
            Some(token) if is_certified => self.ensure_same_cluster(token, &certificates).await?,
            Some(token) => token.check().await?,
            // The first member ends with a login, which edits the user's configuration file. Fail
            // now if that file cannot be read.
            None => drop(context::load_file()?),
        }

        let user = machine::find_system_user();
        let account = if has_store {
            find_store_owner(&config.data_dir, user.map(|(uid, _gid)| uid))
        } else {
            Account::SystemUser
        };

        Ok(MemberFacts {
            is_running: self.is_running(new_config.is_none()).await?,
            new_config,
            data_dir: config.data_dir.clone(),
            has_store,
            account,
            user_exists: user.is_some(),
            needs_certificate: self.token.is_some() && !is_certified,
            is_first: self.token.is_none(),
            is_on_loopback: Host::parse(host_of(&self.url)?)?.is_loopback(),
        })
    }

    /// Rejects a token of another cluster than the one that issued this member's certificate.
    async fn ensure_same_cluster(&self, token: &JoinToken, certificates: &Material) -> Outcome {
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
            Ok(Some(member)) if member.id == self.config.id => Ok(true),
            _ => {
                Err(in_use.hint("stop the process that has the port, then run this command again"))
            }
        }
    }

    /// The cluster as its leader sees it.
    async fn cluster(&self) -> Result<ClusterView, Fault> {
        self.client()?.cluster().await
    }
}

impl Role for Member<'_> {
    async fn join(&self) -> Result<(), Fault> {
        // The first member has no cluster to join.
        let Some(token) = &self.token else {
            return Ok(());
        };
        let names = CertificateNames::from_config(&self.config)?;
        let subject = Subject::Member(self.config.id);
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

    async fn log_in(&self) -> Outcome {
        if login::find_admin_client(&self.url, &self.certificates()?)
            .await?
            .is_some()
        {
            eprintln!("✔ you are logged in already");
            return Ok(());
        }
        // Only the leader creates a token for a login.
        if self.cluster().await?.leader != Some(self.config.id) {
            return Err(login::not_logged_in_error(&self.url).into());
        }
        login::log_in(self.global, &self.url, &self.config.data_dir).await
    }
}

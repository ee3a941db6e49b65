//! Decides the member's configuration for `kctl cluster init`: generates member.toml, or checks
//! that the existing file agrees with the command line.

use std::path::Path;

use kctl_client::paths::MEMBER_CONFIG;
use kctl_control_plane::access::identity;
use kctl_control_plane::config::MemberConfig;
use kctl_net::endpoint::host_of;
use kctl_net::tls::Keys;
use kctl_protocol::certificate::CertificateSubject;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_setup::address::{HostAddress, port_of};
use kctl_setup::files;
use kctl_setup::join::JoinToken;

use super::{conflict_error, start_over_hint};

const FIRST_MEMBER_ID: u64 = 1;
/// A joining member draws its id from this range. Its certificate names the id, so it needs one
/// before it can ask the cluster. The leader rejects an id that was used before; the odds of that
/// are one in 900 million for each former member.
const MEMBER_IDS: std::ops::Range<u64> = 100_000_000..1_000_000_000;

/// The configuration that the machine has, if it agrees with the command line.
pub(super) fn load_existing_config(
    host: Option<&HostAddress>,
    port: Option<u16>,
    wants_to_join: bool,
) -> Result<MemberConfig, Fault> {
    let config = MemberConfig::load(Path::new(MEMBER_CONFIG))?;
    if let Some(difference) = find_difference(&config, host, port, wants_to_join)? {
        return Err(conflict_error(difference, &start_over_hint(&config)));
    }

    // A cluster that was encrypted later keeps its http:// addresses, but has certificates.
    if !config.is_encrypted() && identity::load_certificates(&config)?.chain.is_empty() {
        let id = config.id;
        let message = format!("this machine is member {id} of a cluster without encryption");
        return Err(conflict_error(
            message,
            "encrypt it first: kctl cluster encrypt",
        ));
    }
    Ok(config)
}

/// Describes how `config` contradicts the command line, if it does.
fn find_difference(
    config: &MemberConfig,
    host: Option<&HostAddress>,
    port: Option<u16>,
    wants_to_join: bool,
) -> Result<Option<String>, Fault> {
    let id = config.id;
    let url = config.address()?.grpc;
    let configured_host = HostAddress::parse(host_of(&url)?)?;
    let has_other_address = host.is_some_and(|host| *host != configured_host)
        || port.is_some_and(|port| Some(port) != port_of(&url));

    let is_configured_to_join = config.join.is_some();
    // A member without `join` starts a cluster, but only on its first run. After that, a join token
    // is fine if it is from the same cluster, which the caller checks later.
    let would_start_cluster = !is_configured_to_join && !identity::has_store(config);

    let difference = if has_other_address {
        format!("this machine is member {id} with another address, {url}")
    } else if is_configured_to_join && !wants_to_join {
        format!("this machine has joined a cluster as member {id}, so it cannot start a new one")
    } else if would_start_cluster && wants_to_join {
        format!("{MEMBER_CONFIG} starts a new cluster, so this machine cannot join one")
    } else {
        return Ok(None);
    };
    Ok(Some(difference))
}

/// The configuration of a new member, and its text.
pub(super) async fn generate_config(
    host: Option<HostAddress>,
    port: u16,
    token: Option<&JoinToken>,
) -> Result<(MemberConfig, String), Fault> {
    let members_to_join = token.map(|token| token.token.members.as_slice());
    let host = match host {
        Some(host) => host,
        None => HostAddress::detect_from_route_to(members_to_join.unwrap_or_default()).await?,
    };
    let listen = host.listen_address()?;
    let config_with_id = |id| {
        let text = files::member_config(id, &host, listen, port, members_to_join);
        let config = toml::from_str::<MemberConfig>(&text)
            .map_err(|e| Fault::new(Code::INTERNAL, e.to_string()));
        config.map(|config| (config, text))
    };

    // This is the result for a new cluster. A joining member only learns from it where the data
    // directory is, and gets its real id below.
    let (config, text) = config_with_id(FIRST_MEMBER_ID)?;
    let certificate_subject = read_certificate_subject(&config)?;
    let starts_new_cluster = members_to_join.is_none();
    let belongs_to_other_cluster = certificate_subject.is_some() && starts_new_cluster;
    if identity::has_store(&config) || belongs_to_other_cluster {
        return Err(leftover_data_error(&config));
    }

    if starts_new_cluster {
        return Ok((config, text));
    }
    match certificate_subject {
        // An earlier run has failed after it got its certificate, so keep that id.
        Some(CertificateSubject::Member(id)) => config_with_id(id),
        _ => config_with_id(draw_member_id()),
    }
}

/// The owner of the certificate in the data directory; `None` if there is no certificate.
fn read_certificate_subject(config: &MemberConfig) -> Result<Option<CertificateSubject>, Fault> {
    let keys = Keys::new(identity::load_certificates(config)?)?;
    Ok(keys.holder().map(|holder| holder.subject))
}

fn leftover_data_error(config: &MemberConfig) -> Fault {
    let data_dir = config.data_dir.display();
    let message = format!("{data_dir} has the data of a member, but there is no {MEMBER_CONFIG}");
    let hint = format!("restore that file; or, to start over, delete {data_dir}");
    conflict_error(message, &hint)
}

fn draw_member_id() -> u64 {
    // A version 4 UUID serves as the source of random bits.
    let (_, random) = uuid::Uuid::new_v4().as_u64_pair();
    MEMBER_IDS.start + random % (MEMBER_IDS.end - MEMBER_IDS.start)
}

//! Finds the machines that would be locked out if the cluster accepted only its newest authority.

use std::time::Duration;

use futures_util::future::join_all;
use kctl_net::tls::{Authority, Keys, Material, fingerprint};
use kctl_shared::attention::names;
use kctl_shared::certificate::Subject;
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::level::Level;
use kctl_shared::name::NodeId;
use kctl_shared::proto::v1::RotateAuthorityRequest;
use kctl_shared::time::Timestamp;

use super::Api;
use crate::access::CertificateNames;
use crate::access::identity::CHECK;
use crate::raft::PEER_TIMEOUTS;

/// How long members and connected agents need to follow a new authority.
const CHANGE_OVER: Duration = Duration::from_secs(10);
/// Pause between two looks at who has followed.
const PAUSE: Duration = Duration::from_millis(500);

impl Api {
    /// The authority that follows `before`: a new one, or that of the request.
    pub(super) async fn successor(
        &self,
        before: &Authority,
        r: &RotateAuthorityRequest,
    ) -> Result<Authority, Fault> {
        if r.certificate.is_empty() {
            return Authority::new(Some(before));
        }
        self.levels.require(Level::THREE).await?;
        let next = Authority::given(&r.certificate, r.key.clone())?;

        // A member that cannot get a certificate, or misses the change, would be locked out for good.
        let members = self.consensus.members();
        let answering = self.artifacts.holdings().await;
        for (id, member) in &members {
            CertificateNames::at(&member.address)?.certify(*id, &next)?;
            if r.force && !answering.contains_key(id) {
                return Err(Fault::new(
                    Code::AUTHORITY_IN_USE,
                    format!("member {id} does not answer"),
                )
                .hint("start it, or remove it"));
            }
        }
        if !r.force {
            before.check_successor(&next)?;
        }
        Ok(next)
    }

    /// Rejects encryption while agents run a build without TLS, because nothing takes it back.
    pub(super) fn agents_can_encrypt(&self) -> Result<(), Fault> {
        let old: Vec<String> = self.publisher.view(|s| {
            let nodes = s
                .state
                .nodes
                .keys()
                .filter(|node| s.fleet.level(node) == Some(Level::ONE));
            nodes.map(ToString::to_string).collect()
        });
        if old.is_empty() {
            return Ok(());
        }
        let message = format!(
            "encryption needs feature level 2, but the agents of {} have level 1",
            names(&old)
        );
        Err(Fault::new(Code::FEATURE_LEVEL, message).hint("upgrade these agents first"))
    }

    /// Members and nodes that have not shown a certificate of the newest authority. `force` leaves out nodes that are away. It
    /// leaves out no member: a token cannot bring one back.
    pub(super) async fn behind(&self, force: bool) -> Result<Vec<String>, Fault> {
        let Some(trusted) = self
            .consensus
            .with_state(|s| s.access.issuer().map(str::to_owned))
        else {
            return Ok(Vec::new());
        };
        let newest = fingerprint(&trusted)?;
        let dialer = &self.publisher.dialer.clone().with_keys(Keys::new(Material {
            trusted,
            ..Material::default()
        })?);
        let members = self
            .consensus
            .members()
            .into_iter()
            .map(|(id, member)| async move {
                let reached = dialer
                    .connect(&member.address.encrypted().grpc, PEER_TIMEOUTS)
                    .await;
                reached.is_err().then_some(Subject::Member(id))
            });
        let members = join_all(members).await.into_iter().flatten();
        let inventory = &self.inventory;
        let certified = inventory.certified();
        let mut nodes: Vec<NodeId> = self
            .consensus
            .with_state(|s| s.nodes.keys().cloned().collect());
        nodes.retain(|node| {
            certified.get(node) != Some(&newest) && (!force || inventory.is_connected(node))
        });
        Ok(members
            .chain(nodes.into_iter().map(Subject::Node))
            .map(|subject| subject.to_string())
            .collect())
    }

    /// Waits until retiring the former authorities locks no machine out.
    pub(super) async fn changed_over(&self, force: bool) -> Result<(), Fault> {
        // A member logs a warning if it is probed before it has renewed its certificate.
        let age = self
            .consensus
            .with_state(|s| Some(Timestamp::now().since(s.access.authorities.last()?.since)));
        tokio::time::sleep(
            (CHECK + PAUSE).saturating_sub(Duration::from_millis(age.unwrap_or_default())),
        )
        .await;
        let begun = tokio::time::Instant::now();
        loop {
            let behind = self.behind(force).await?;
            if behind.is_empty() {
                return Ok(());
            }
            if begun.elapsed() > CHANGE_OVER {
                let message = format!(
                    "no certificate of the newest authority was seen from {}",
                    names(&behind)
                );
                return Err(Fault::new(Code::AUTHORITY_IN_USE, message).hint(
                    "start them; or remove such members, and lock such nodes out with --force",
                ));
            }
            tokio::time::sleep(PAUSE).await;
        }
    }
}

//! The service for plugin configurations.

mod undo_harm;
mod views;

use std::collections::BTreeSet;

use kctl_kong_config::compare::Comparison;
use kctl_kong_config::exchange::{self, Answer, ConfigSet, Listing, Question};
use kctl_kong_config::{Entry, Scope};
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::level::Level;
use kctl_shared::name::GroupName;
use kctl_shared::proto::v1::{self, config_service_server::ConfigService};
use kctl_shared::time::Timestamp;
use sha2::{Digest as _, Sha256};
use tonic::{Request, Response, Status};

use super::comparisons::about;
use super::{Api, request};
use crate::access::{may_use, require};
use crate::admission;
use crate::plugin_config;
use crate::rollout::configs::{report, waiting};
use crate::state::access::Role;
use crate::state::command::{Command, Event};
use crate::state::configs::{ConfigRevision, RevisionWatch, is_outdated, is_suspended};
use crate::state::operation::{RequestKey, TrafficCheck};
use crate::state::rejections::unknown_group;
use views::{change, problem, revision, summary, view};

/// What a request changes, read and compared.
struct ComparedRequest {
    group: GroupName,
    /// Number of the newest revision.
    base: u32,
    stored: ConfigSet,
    answer: Answer,
}

impl ComparedRequest {
    /// Covers secret values too, so it would let its reader check guesses.
    fn fingerprint(&self) -> String {
        let Answer {
            comparison, digest, ..
        } = &self.answer;
        self.hash(&(comparison, digest))
    }

    /// Covers only the changes as a viewer sees them.
    fn masked_fingerprint(&self) -> String {
        self.hash(
            &self
                .answer
                .comparison
                .changes
                .iter()
                .map(change)
                .collect::<Vec<_>>(),
        )
    }

    fn hash(&self, content: &impl serde::Serialize) -> String {
        let body = serde_json::to_vec(&(self.group.as_str(), self.base, content));
        hex::encode(Sha256::digest(body.unwrap_or_default()))
    }

    fn view(&self) -> v1::ConfigComparison {
        let Comparison {
            changes,
            problems,
            unchanged,
            ..
        } = &self.answer.comparison;
        v1::ConfigComparison {
            changes: changes.iter().map(change).collect(),
            problems: problems.iter().map(problem).collect(),
            unchanged: u32::try_from(*unchanged).unwrap_or(u32::MAX),
            fingerprint: if reads_secrets() {
                self.fingerprint()
            } else {
                self.masked_fingerprint()
            },
        }
    }
}

/// How often a request is merged anew when others come first.
const TRIES: usize = 8;

/// An accepted change, before it is stored.
#[derive(Clone)]
struct ConfigUpdate {
    group: GroupName,
    request: exchange::Request,
    key: RequestKey,
    reason: String,
    undo_to: Option<u32>,
    dry_run: bool,
    /// The comparison that the user has seen; empty: any.
    fingerprint: String,
    /// The revision that must still be the newest; `None`: any.
    base: Option<u32>,
    check: TrafficCheck,
}

impl Api {
    /// Has an agent compare the request, applied to the newest revision, with Kong.
    async fn consider(
        &self,
        group: GroupName,
        request: exchange::Request,
        list: Option<Listing>,
    ) -> Result<ComparedRequest, Fault> {
        let plugins: BTreeSet<String> = request.entries.iter().map(|e| e.name.clone()).collect();
        let (only_shown, in_files) = self.publisher.view(|s| {
            admission::configs::check(s, &group, &plugins)?;
            let in_files = s.state.configures_files(&group);
            Ok::<_, Fault>((admission::configs::can_write(s, &group).is_err(), in_files))
        })?;

        let (newest, secrets) = self.consensus.with_state(|s| {
            let Some(configs) = s.groups.get(&group).map(|g| &g.configs) else {
                return Default::default();
            };
            let newest = configs
                .newest()
                .map(|r| (r.number, r.set, r.applied.clone()));
            (newest, configs.secrets.clone())
        });
        let mut stored = self
            .configs_of(&group, newest.as_ref().map(|(_, set, _)| *set))
            .await?;
        if let Some((_, _, Some(refused))) = &newest {
            stored.settle(|id| refused.contains_key(id));
        }
        self.consensus.with_state(|s| {
            let Some(record) = s.groups.get(&group) else {
                return;
            };
            let at = record
                .configs
                .newest()
                .map(|revision| revision.at)
                .unwrap_or_default();
            stored.forget(|entry| is_outdated(record, &entry.name, at));
        });

        let suspended = self.suspended(&group, &stored);
        // Without their plugin, these configurations cannot be compared. They stay as they are.
        let is_aside = |e: &Entry| {
            let deleted = e.id.as_ref().is_some_and(|id| request.delete.contains(id));
            list.is_none() && suspended.contains(&e.name) && !deleted
        };
        let (aside, compared) = std::mem::take(&mut stored.entries)
            .into_iter()
            .partition(is_aside);
        stored.entries = compared;
        let aside: Vec<Entry> = aside;
        let ids: BTreeSet<String> = aside.iter().filter_map(|e| e.id.clone()).collect();
        stored.owned.retain(|id| !ids.contains(id));

        let blind = !reads_secrets() && !request.entries.is_empty();
        let mut question = Question {
            stored,
            request,
            list,
            secrets,
            only_shown,
            in_files,
            blind,
        };
        let mut answer = self.ask_about_configs(&group, &question).await?;

        // Add the configurations that were set aside to both sets, so that they are kept and do not count as a change.
        for set in [&mut answer.set, &mut question.stored] {
            set.entries.extend(aside.iter().cloned());
            set.owned.extend(ids.iter().cloned());
        }

        Ok(ComparedRequest {
            group,
            base: newest.map_or(0, |(number, ..)| number),
            stored: question.stored,
            answer,
        })
    }

    /// Tries again if another request comes first, unless the user insists on the state of Kong.
    async fn apply_configs(&self, update: ConfigUpdate) -> Result<v1::ConfigsAccepted, Fault> {
        for _ in 1..TRIES {
            match self.try_apply(update.clone()).await {
                Err(fault)
                    if update.fingerprint.is_empty() && fault.code == Code::CONFIG_CHANGED => {}
                answer => return answer,
            }
        }
        self.try_apply(update).await
    }

    async fn try_apply(&self, update: ConfigUpdate) -> Result<v1::ConfigsAccepted, Fault> {
        // Recognize a retry first: its own revision may have changed Kong, which would make its plan look out of date.
        if let Some(known) = self.known_revision(&update.group, &update.key) {
            return Ok(v1::ConfigsAccepted {
                comparison: None,
                revision: known,
            });
        }
        if !update.dry_run {
            self.publisher
                .view(|s| admission::configs::can_write(s, &update.group))?;
        }

        let considered = self
            .consider(update.group.clone(), update.request.clone(), None)
            .await?;
        if update.base.is_some_and(|base| base != considered.base) {
            return Err(Fault::new(
                Code::CONFIG_CHANGED,
                "a newer revision has come",
            ));
        }
        let mut comparison = considered.view();
        if update.undo_to.is_some() {
            // The user has no file in which a position would mean anything.
            for problem in &mut comparison.problems {
                if let Some(entry) = problem
                    .index
                    .and_then(|index| update.request.entries.get(index as usize))
                {
                    problem.message =
                        format!("{}: {}", entry.scope.subject(&entry.name), problem.message);
                }
            }
        }

        if ![
            "",
            &comparison.fingerprint,
            &considered.masked_fingerprint(),
        ]
        .contains(&update.fingerprint.as_str())
        {
            let message = "Kong or its configurations changed since the plan was made";
            return Err(Fault::new(Code::CONFIG_PLAN_OUTDATED, message)
                .hint("make a new plan: kctl config diff"));
        }

        let set = &considered.answer.set;
        let same = set.has_entries_of(&considered.stored) && comparison.changes.is_empty();
        if update.dry_run || same || !comparison.problems.is_empty() {
            return Ok(v1::ConfigsAccepted {
                comparison: Some(comparison),
                revision: 0,
            });
        }

        // An undo may end harm, so it does not wait for an operation on the plugin.
        if update.undo_to.is_none() {
            let changed = comparison
                .changes
                .iter()
                .map(|change| change.plugin.as_str());
            self.publisher
                .view(|s| admission::configs::not_busy(s, &update.group, changed))?;
        }

        // Store the set before proposing the revision, which only refers to it.
        let bytes =
            serde_json::to_vec(set).map_err(|e| Fault::new(Code::INTERNAL, e.to_string()))?;
        let can_watch = self
            .consensus
            .with_state(|s| s.feature_level >= Level::FOUR);
        let revision = ConfigRevision {
            number: considered.base + 1,
            set: self.vault.keep(&about(&update.group), &bytes).await?,
            count: u32::try_from(set.entries.len()).unwrap_or(u32::MAX),
            plugins: set.entries.iter().map(|e| e.name.clone()).collect(),
            summary: match update.undo_to {
                Some(0) => format!("undo all: {}", summary(&considered.answer.comparison)),
                Some(number) => format!(
                    "undo to {number}: {}",
                    summary(&considered.answer.comparison)
                ),
                None => summary(&considered.answer.comparison),
            },
            undo_to: update.undo_to,
            request: update.key,
            reason: update.reason,
            at: Timestamp::now(),
            applied: None,
            watch: can_watch.then(|| RevisionWatch {
                check: update.check,
                ..RevisionWatch::default()
            }),
        };

        let command = Command::SetConfigs {
            group: update.group,
            revision: Box::new(revision),
        };
        let events = self.propose(command).await?;
        let revision = events.into_iter().find_map(|event| match event {
            Event::ConfigsSet { revision, .. } => Some(revision),
            _ => None,
        });
        Ok(v1::ConfigsAccepted {
            comparison: Some(comparison),
            revision: revision.unwrap_or_default(),
        })
    }

    /// Rejects secret fields that their plugins do not have. Accepts those of plugins that are not enabled yet, or if no agent
    /// can tell.
    pub(super) async fn check_secret_fields(
        &self,
        group: &GroupName,
        fields: &[v1::SecretFields],
    ) -> Result<(), Fault> {
        let named = fields.iter().filter(|fields| !fields.paths.is_empty());
        let secrets: std::collections::BTreeMap<_, _> = named
            .map(|f| (f.plugin.clone(), f.paths.iter().cloned().collect()))
            .collect();
        if secrets.is_empty() {
            return Ok(());
        }
        let question = Question {
            secrets,
            ..Question::default()
        };
        let Ok(answer) = self.ask_about_configs(group, &question).await else {
            return Ok(());
        };
        match answer.unknown_secrets.first() {
            None => Ok(()),
            Some(first) => Err(Fault::new(Code::CONFIG_FIELD_UNKNOWN, first)
                .hint("see the fields: kctl config get PLUGIN, or the plugin's schema.lua")),
        }
    }

    /// The plugins of the set whose configurations kctl leaves alone now.
    fn suspended(&self, group: &GroupName, set: &ConfigSet) -> BTreeSet<String> {
        self.consensus.with_state(|s| {
            let Some(record) = s.groups.get(group) else {
                return BTreeSet::new();
            };
            let plugins = set
                .entries
                .iter()
                .map(|e| &e.name)
                .collect::<BTreeSet<_>>()
                .into_iter();
            plugins
                .filter(|plugin| is_suspended(s, record, plugin))
                .cloned()
                .collect()
        })
    }

    /// The revision that an earlier try of the same request made.
    fn known_revision(&self, group: &GroupName, key: &RequestKey) -> Option<u32> {
        self.consensus.with_state(|s| {
            let revisions = &s.groups.get(group)?.configs.revisions;
            revisions
                .iter()
                .find(|r| r.request == *key)
                .map(|r| r.number)
        })
    }
}

#[tonic::async_trait]
impl ConfigService for Api {
    async fn compare(
        &self,
        r: Request<v1::ConfigsRequest>,
    ) -> Result<Response<v1::ConfigComparison>, Status> {
        let r = self.on_leader(r).await?;
        let request = read(&r)?;
        let group = own_group(&r.group)?;
        let considered = self.consider(group, request, None).await?;
        Ok(Response::new(considered.view()))
    }

    async fn apply(
        &self,
        r: Request<v1::ApplyConfigsRequest>,
    ) -> Result<Response<v1::ConfigsAccepted>, Status> {
        let r = self.on_leader(r).await?;
        let body = request::body_hash(&r);
        let configs = r.configs.unwrap_or_default();
        let update = ConfigUpdate {
            request: read(&configs)?,
            key: RequestKey {
                id: request::request_id(&r.request_id)?,
                body,
            },
            reason: request::reason(&r.reason)?,
            undo_to: None,
            group: own_group(&configs.group)?,
            dry_run: r.dry_run,
            fingerprint: r.fingerprint.clone(),
            base: None,
            check: if r.no_traffic_check {
                TrafficCheck::Off
            } else {
                TrafficCheck::Enforce
            },
        };
        Ok(Response::new(self.apply_configs(update).await?))
    }

    async fn list(
        &self,
        r: Request<v1::ListConfigsRequest>,
    ) -> Result<Response<v1::ListConfigsResponse>, Status> {
        let r = self.on_leader(r).await?;
        if r.with_secrets {
            require(Role::Operator, "showing secret values")?;
        }
        let text = |text: String| (!text.is_empty()).then_some(text);
        let request = r.request.map(|scope| Scope {
            service: text(scope.service),
            route: text(scope.route),
            consumer: text(scope.consumer),
            consumer_group: text(scope.consumer_group),
        });
        let listing = Some(Listing {
            with_secrets: r.with_secrets,
            request,
        });
        let group = own_group(&r.group)?;
        let considered = self
            .consider(group, exchange::Request::default(), listing)
            .await?;
        let suspended = self.suspended(&considered.group, &considered.stored);
        let changed = &considered.stored.changed;
        let configs = considered
            .answer
            .listed
            .into_iter()
            .map(|listed| view(listed, &suspended, changed));
        let configs = configs.collect();
        Ok(Response::new(v1::ListConfigsResponse { configs }))
    }

    async fn history(
        &self,
        r: Request<v1::ConfigHistoryRequest>,
    ) -> Result<Response<v1::ConfigHistoryResponse>, Status> {
        self.as_leader().await?;
        let group = own_group(&r.into_inner().group)?;
        let history = self.publisher.view(|s| {
            let configs = &s
                .state
                .groups
                .get(&group)
                .ok_or_else(|| unknown_group(&group))?
                .configs;
            let mut revisions: Vec<_> = configs.revisions.iter().map(revision).collect();
            if let Some(newest) = revisions.last_mut() {
                let why = waiting(s.state, s.fleet, s.now, &group, configs);
                newest.waiting = why.map(|w| crate::views::waiting_on(&w));
                newest.watching = configs.newest().is_some_and(ConfigRevision::is_watched);
            }
            let settled = configs.newest().is_some_and(|r| r.applied.is_some());
            let found = report(s.state, s.fleet, configs).filter(|_| settled);
            Ok::<_, Fault>(v1::ConfigHistoryResponse {
                revisions,
                dropped: views::dropped(s, &group),
                drift: found.map(|r| r.first.clone()).unwrap_or_default(),
                drifted: found.map_or(0, |r| r.differing.saturating_sub(r.refused.len() as u32)),
            })
        });
        Ok(Response::new(history?))
    }

    async fn undo(
        &self,
        r: Request<v1::UndoConfigsRequest>,
    ) -> Result<Response<v1::ConfigsAccepted>, Status> {
        let r = self.on_leader(r).await?;
        let update = self.change_for_undo(&r).await?;
        Ok(Response::new(self.apply_configs(update).await?))
    }
}

impl Api {
    async fn change_for_undo(&self, r: &v1::UndoConfigsRequest) -> Result<ConfigUpdate, Fault> {
        let key = RequestKey {
            id: request::request_id(&r.request_id)?,
            body: request::body_hash(r),
        };
        let group = own_group(&r.group)?;
        let reason = request::reason(&r.reason)?;

        let found = self.consensus.with_state(|s| {
            let revisions = s
                .groups
                .get(&group)
                .map(|g| g.configs.revisions.as_slice())
                .unwrap_or_default();
            let newest = revisions.last()?;
            let found = match r.to {
                // Before the first revision there was nothing.
                0 if newest.number == 1 => return Some((0, None, Some(newest.set), newest.at)),
                0 => revisions.iter().rev().nth(1),
                to => revisions.iter().find(|revision| revision.number == to),
            };
            found.map(|revision| {
                (
                    revision.number,
                    Some(revision.set),
                    Some(newest.set),
                    revision.at,
                )
            })
        });

        let Some((number, set, newest, at)) = found else {
            let message = match r.to {
                0 => format!("group {group} has no earlier revision of its configurations"),
                to => format!(
                    "group {group} has no revision {to} of its configurations, or it is no longer kept"
                ),
            };
            return Err(Fault::new(Code::REVISION_NOT_FOUND, message).hint("kctl config history"));
        };

        let mut old = self.configs_of(&group, set).await?;
        let mut present = self.configs_of(&group, newest).await?;
        let ids: BTreeSet<_> = old
            .entries
            .iter()
            .filter_map(|entry| entry.id.clone())
            .collect();
        self.consensus.with_state(|s| {
            let Some(record) = s.groups.get(&group) else {
                return;
            };
            old.forget(|entry| is_outdated(record, &entry.name, at));
            let newest = record
                .configs
                .newest()
                .map(|revision| revision.at)
                .unwrap_or_default();
            present.forget(|entry| is_outdated(record, &entry.name, newest));
        });

        // kctl did not create these, so it does not delete them either.
        let managed = |id: &String| {
            present
                .entries
                .iter()
                .any(|entry| entry.id.as_ref() == Some(id))
        };
        let adopted = present
            .adopted
            .into_iter()
            .filter(|(id, _)| managed(id) && !ids.contains(id));
        old.entries.extend(adopted.map(|(_, before)| before));
        let suspended = self.suspended(&group, &old);
        old.entries.retain(|entry| !suspended.contains(&entry.name));

        let parents = Some(present.parents.into_iter().chain(old.parents).collect());
        let request = exchange::Request {
            entries: old.entries,
            prune: Some(BTreeSet::new()),
            parents,
            ..exchange::Request::default()
        };
        let undo_to = Some(number);
        let dry_run = r.dry_run;
        // An undo is never taken back: that would restore what a person wants to get rid of.
        let fingerprint = String::new();
        let check = TrafficCheck::Report;
        Ok(ConfigUpdate {
            group,
            request,
            key,
            reason,
            undo_to,
            dry_run,
            fingerprint,
            base: None,
            check,
        })
    }
}

/// Whether the caller may see the secret values of its group.
fn reads_secrets() -> bool {
    require(Role::Operator, "").is_ok()
}

/// The group that a request names, if the caller may see its configurations.
fn own_group(name: &str) -> Result<GroupName, Fault> {
    let group = request::group(name)?;
    may_use(&group)?;
    Ok(group)
}

fn read(r: &v1::ConfigsRequest) -> Result<exchange::Request, Fault> {
    Ok(exchange::Request {
        entries: r
            .configs
            .iter()
            .map(plugin_config::entry)
            .collect::<Result<_, _>>()?,
        delete: r.delete.iter().cloned().collect(),
        prune: r.prune.then(|| r.prune_tags.iter().cloned().collect()),
        adopt: r.adopt,
        parents: None,
    })
}

//! Takes generated requests past Kong's own authentication, with credentials that exist only in
//! the declarative configuration of the rehearsal's temporary Kongs.
//!
//! | Module | Job |
//! |---|---|
//! | `auth_plugin` | Finds the plugins of a route that look up a credential |
//! | `groups` | Chooses the ACL groups of the consumers |
//! | `account` | Invents a consumer and its credentials, as Kong stores them |
//! | `present` | Puts a credential into a request, where its auth plugin looks for it |
//! | `signed_tokens` | Has tokens for the algorithms of `jwt` that need a private key |
//! | `demands` | Relaxes an auth plugin's configuration, so that the credential is always valid |

mod account;
mod auth_plugin;
mod demands;
mod groups;
mod present;
mod signed_tokens;

use std::collections::{BTreeMap, BTreeSet};

use kctl_protocol::name::PluginName;
use kctl_router::entities::{EntityKind, row};
use kctl_router::matching::draft::Draft;
use serde_json::Value;

use self::account::ConsumerAccount;
pub use self::account::InventedRow;
use self::auth_plugin::{AuthFinder, AuthPlugin, Mechanism};
pub use self::demands::list_hidden_changes;
use super::catalog::GatewaySide;
use super::lookup::Lookup;
use super::samples::ChosenSample;
use crate::plan::{ClientKind, InventedCredential};

/// A request, and the invented credentials in it.
pub struct Attempt {
    pub draft: Draft,
    pub body: String,
    pub credentials: Vec<InventedCredential>,
}

impl Attempt {
    pub fn without_credentials(draft: &Draft) -> Self {
        Self {
            draft: draft.clone(),
            body: draft.body().to_owned(),
            credentials: Vec::new(),
        }
    }

    /// Records which kind of client sends the request, on the last credential only. Reports would
    /// otherwise repeat a remark such as "(of a newly denied group)" for each credential.
    fn held_by(mut self, holder: ClientKind) -> Self {
        if let Some(credential) = self.credentials.last_mut() {
            credential.holder = holder;
        }
        self
    }
}

/// What the declarative configuration needs, so that Kong accepts the invented credentials.
#[derive(Default)]
pub struct Inventions {
    pub consumers: Vec<Value>,
    /// Credentials and ACL groups. A row may repeat.
    pub rows: Vec<InventedRow>,
    /// The auth plugins that [`Self::relax`] may edit, by the ids of their configurations.
    relaxable: BTreeMap<String, Mechanism>,
}

impl Inventions {
    /// Adds a JWT credential and returns `true`, unless another consumer has its `key`. A token
    /// from `signed_tokens` names a fixed key, so only one consumer can use it.
    fn claim_key(&mut self, credential: InventedRow) -> bool {
        let is_free = self.rows.iter().all(|other| {
            other.row["key"] != credential.row["key"] || other.consumer_id == credential.consumer_id
        });
        if is_free {
            self.rows.push(credential);
        }
        is_free
    }

    /// Drops the demands of a configuration that an invented credential cannot meet.
    pub fn relax(&self, config_id: &str, plugin_row: &mut Value) {
        if let Some(mechanism) = self.relaxable.get(config_id) {
            demands::relax(*mechanism, plugin_row);
        }
    }
}

/// Plans logins: requests with an invented credential, each made from a [`Draft`] of a request.
pub struct Logins<'a> {
    lookup: &'a Lookup<'a>,
    finder: AuthFinder<'a>,
    /// The invented consumers, by their ACL groups. One is not enough: a route may deny the group
    /// that another allows.
    accounts: BTreeMap<Option<String>, ConsumerAccount>,
    /// For each tested plugin, the kinds of authentication (key, JWT and so on) that
    /// [`Self::vary_logins`] has covered on some route.
    varied: BTreeSet<(PluginName, Mechanism)>,
    pub inventions: Inventions,
}

impl<'a> Logins<'a> {
    pub fn new(lookup: &'a Lookup<'a>) -> Self {
        Self {
            lookup,
            finder: AuthFinder::new(lookup),
            accounts: BTreeMap::new(),
            varied: BTreeSet::new(),
            inventions: Inventions::default(),
        }
    }

    /// Returns the requests for a sample, which is one configuration on one route: first `drafts`
    /// without credentials, and then with them.
    pub async fn plan_attempts(&mut self, sample: &ChosenSample, drafts: &[Draft]) -> Vec<Attempt> {
        let mut attempts = Vec::from_iter(drafts.iter().map(Attempt::without_credentials));
        // The route's auth plugins before and after the change.
        let former = self.finder.find(&sample.route, GatewaySide::Former).await;
        let new = self.finder.find(&sample.route, GatewaySide::New).await;
        if former.is_empty() && new.is_empty() {
            return attempts;
        }

        let sides = [former.as_slice(), new.as_slice()];
        let mut logins = Vec::new();
        for (holder, account) in self.list_accounts(sample) {
            logins.extend(self.log_in(sides, holder, &account, drafts));
            if self.lookup.catalog.is_upgraded(sample.plugin.as_str()) {
                logins.extend(self.vary_logins(sample, &former, &account, drafts).await);
            }
        }
        if logins.is_empty() {
            return attempts;
        }

        let has_bundled_plugin = former.iter().chain(&new).any(|auth| auth.is_bundled);
        let demands_credentials = |auth_plugins: &[AuthPlugin]| {
            auth_plugins
                .iter()
                .any(AuthPlugin::surely_demands_credentials)
        };
        if sample.consumer_id.is_some() && has_bundled_plugin {
            // The configuration is limited to a consumer, so only a login reaches it.
            attempts.clear();
        } else if sides.into_iter().all(demands_credentials) {
            // All requests without credentials get the same denial, so one is enough.
            attempts.truncate(1);
        }
        attempts.extend(logins);
        attempts
    }

    /// Returns the account's requests for the former auth plugins, and for the new auth plugins if
    /// they differ.
    fn log_in(
        &mut self,
        [former, new]: [&[AuthPlugin]; 2],
        holder: ClientKind,
        account: &ConsumerAccount,
        drafts: &[Draft],
    ) -> Vec<Attempt> {
        let former_logins = list_logins(former, account, drafts);
        let mut new_logins = list_logins(new, account, drafts);
        if former_logins.is_empty() && new_logins.is_empty() {
            return Vec::new();
        }
        self.store_credentials(former, account);
        self.store_credentials(new, account);

        // Drop the new logins with the same method, URL and headers as a former one.
        let former_heads = Vec::from_iter(former_logins.iter().map(|login| login.draft.to_head()));
        new_logins.retain(|login| !former_heads.contains(&login.draft.to_head()));
        // A request that only the new auth plugins accept stands for a client that has migrated.
        let new_holder = match holder {
            ClientKind::Usual if !former.is_empty() => ClientKind::Migrated,
            _ => holder,
        };
        let former_logins = former_logins.into_iter().map(|login| login.held_by(holder));
        let new_logins = new_logins
            .into_iter()
            .map(|login| login.held_by(new_holder));
        former_logins.chain(new_logins).collect()
    }

    /// Returns the logins of less usual clients: with the credential in another place, or with
    /// another algorithm. A tested plugin gets them on only one route for each mechanism, unless it
    /// is the auth plugin itself.
    async fn vary_logins(
        &mut self,
        sample: &ChosenSample,
        auth_plugins: &[AuthPlugin],
        account: &ConsumerAccount,
        drafts: &[Draft],
    ) -> Vec<Attempt> {
        let mut logins = Vec::new();
        for (position, auth) in auth_plugins.iter().enumerate() {
            let is_first = self.varied.insert((sample.plugin.clone(), auth.mechanism));
            if !is_first && auth.plugin != sample.plugin.as_str() {
                continue;
            }
            // The request must also pass the route's other auth plugins, except those that fall
            // back to an anonymous consumer.
            let mut others = Vec::from_iter(auth_plugins);
            others.remove(position);
            others.retain(|other| other.anonymous().is_none());
            logins.extend(present::present_elsewhere(auth, &others, account, drafts));
            if auth.mechanism != Mechanism::Jwt {
                continue;
            }
            for algorithm in self.finder.list_algorithms().await {
                let Some(token) = account.sign_with(algorithm, auth) else {
                    continue;
                };
                if self.inventions.claim_key(token.row) {
                    let login = present::present_token(auth, &others, account, drafts, &token.text);
                    logins.extend(login.map(|login| login.held_by(ClientKind::Signing(algorithm))));
                }
            }
        }
        logins
    }

    /// Lists the consumers to log in as: the one that the sample's configuration is limited to, or
    /// else an invented one for each ACL group worth testing.
    fn list_accounts(&mut self, sample: &ChosenSample) -> Vec<(ClientKind, ConsumerAccount)> {
        if let Some(id) = &sample.consumer_id {
            return vec![(ClientKind::Usual, ConsumerAccount::of(id))];
        }
        groups::choose(self.lookup.catalog, &sample.route)
            .into_iter()
            .map(|(holder, group)| (holder, self.invent_account(group)))
            .collect()
    }

    /// Whether the sample belongs to the consumer that stands for clients without credentials.
    pub async fn is_for_anonymous(&mut self, sample: &ChosenSample) -> bool {
        let Some(id) = &sample.consumer_id else {
            return false;
        };
        for auth in self.finder.find(&sample.route, GatewaySide::New).await {
            // Ignore a failed read: building the declarative configuration repeats and reports it.
            if let Some(key) = auth.anonymous()
                && let Ok(Some(consumer)) = self.lookup.get(EntityKind::Consumers, key).await
                && row::id(&consumer) == id.as_str()
            {
                return true;
            }
        }
        false
    }

    fn invent_account(&mut self, group: Option<String>) -> ConsumerAccount {
        if let Some(account) = self.accounts.get(&group) {
            return account.clone();
        }
        let account = ConsumerAccount::invent(self.accounts.len());
        self.inventions.consumers.push(account.write_consumer());
        if let Some(group) = &group {
            self.inventions.rows.push(account.write_acl(group));
        }
        self.accounts.insert(group, account.clone());
        account
    }

    fn store_credentials(&mut self, auth_plugins: &[AuthPlugin], account: &ConsumerAccount) {
        for auth in auth_plugins {
            let rows = account.write_credential(auth, self.lookup.source);
            self.inventions.rows.extend(rows);
            // `Inventions::relax` sets fields of Kong's own schemas, which a custom copy of an auth
            // plugin may lack. For `hmac-auth` that is `clock_skew`, so a copy with it is safe.
            if auth.is_bundled || auth.fields["clock_skew"].is_number() {
                let id = auth.config_id.clone();
                self.inventions.relaxable.insert(id, auth.mechanism);
            }
        }
    }
}

/// Lists `drafts` with credentials. Auth plugins that all fall back to an anonymous consumer are
/// alternatives, so each gets its own requests. Otherwise, a client has to pass them all.
fn list_logins(
    auth_plugins: &[AuthPlugin],
    account: &ConsumerAccount,
    drafts: &[Draft],
) -> Vec<Attempt> {
    let are_alternatives = auth_plugins.iter().all(|auth| auth.anonymous().is_some());
    let ways_in: Vec<&[AuthPlugin]> = if are_alternatives {
        auth_plugins.iter().map(std::slice::from_ref).collect()
    } else {
        vec![auth_plugins]
    };
    let mut logins = Vec::new();
    for plugins_to_pass in ways_in {
        for draft in drafts {
            logins.push(present::present_all(plugins_to_pass, account, draft));
        }
    }
    logins.retain(|login| !login.credentials.is_empty());
    logins
}

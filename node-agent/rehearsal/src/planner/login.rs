//! Takes generated requests past Kong's own authentication, with credentials that exist only in
//! the rehearsal's document.
//!
//! | Module | Job |
//! |---|---|
//! | `guard` | Finds the *guards* of a route: the plugins that look up a credential |
//! | `account` | Invents a consumer and its credentials, as Kong stores them |
//! | `present` | Puts a credential into a request, where its guard looks for it |

mod account;
mod guard;
mod present;

use std::collections::BTreeMap;

use serde_json::Value;

use self::account::Account;
pub use self::account::InventedRow;
use self::guard::{Guard, GuardFinder, Mechanism};
use super::Tasks;
use super::lookup::Lookup;
use super::samples::Choice;
use crate::entities::{Kind, row};
use crate::matching::draft::Draft;
use crate::plan::InventedCredential;

/// The ACL group for a route that only denies certain groups.
const NEUTRAL_GROUP: &str = "kctl-rehearsal";

/// A request, and the invented credentials in it.
pub struct Attempt {
    pub draft: Draft,
    pub credentials: Vec<InventedCredential>,
}

impl Attempt {
    fn without_credentials(draft: &Draft) -> Self {
        Self {
            draft: draft.clone(),
            credentials: Vec::new(),
        }
    }
}

/// What the document needs, so that Kong accepts the invented credentials.
#[derive(Default)]
pub struct Inventions {
    pub consumers: Vec<Value>,
    /// Credentials and ACL groups. A row may repeat.
    pub rows: Vec<InventedRow>,
    /// Kong's own guards, by the ids of their configurations.
    guards: BTreeMap<String, Mechanism>,
}

impl Inventions {
    /// Drops the demands of a configuration that an invented credential cannot meet.
    pub fn relax(&self, config_id: &str, plugin_row: &mut Value) {
        if let Some(mechanism) = self.guards.get(config_id) {
            present::relax(*mechanism, plugin_row);
        }
    }
}

pub struct Logins<'a> {
    lookup: &'a Lookup<'a>,
    finder: GuardFinder<'a>,
    /// By their ACL groups. One consumer is not enough: a route may deny what another allows.
    accounts: BTreeMap<Option<String>, Account>,
    pub inventions: Inventions,
}

impl<'a> Logins<'a> {
    pub fn new(lookup: &'a Lookup<'a>, tasks: &'a Tasks) -> Self {
        Self {
            lookup,
            finder: GuardFinder::new(lookup, tasks),
            accounts: BTreeMap::new(),
            inventions: Inventions::default(),
        }
    }

    /// Returns the requests of a sample: first without credentials, and then with them.
    pub async fn plan_attempts(&mut self, sample: &Choice, drafts: &[Draft]) -> Vec<Attempt> {
        let mut attempts = Vec::from_iter(drafts.iter().map(Attempt::without_credentials));
        let guards = self.finder.find(&sample.route).await;
        if guards.is_empty() || self.is_for_anonymous(sample, &guards).await {
            return attempts;
        }

        let account = match &sample.consumer_id {
            Some(id) => Account::of(id),
            None => self.invent_account(sample),
        };
        let logins = list_logins(&guards, &account, drafts);
        if logins.is_empty() {
            return attempts;
        }
        self.store_credentials(&guards, &account);

        if sample.consumer_id.is_some() && guards.iter().any(|guard| guard.is_bundled) {
            // Only the credential selects the consumer's configuration.
            attempts.clear();
        } else if guards.iter().any(Guard::surely_denies_strangers) {
            attempts.truncate(1);
        }
        attempts.extend(logins);
        attempts
    }

    /// Whether the sample belongs to the consumer that stands for clients without credentials.
    async fn is_for_anonymous(&self, sample: &Choice, guards: &[Guard]) -> bool {
        let Some(id) = &sample.consumer_id else {
            return false;
        };
        for guard in guards {
            // The document reads this consumer too, and reports a failure.
            if let Some(key) = guard.anonymous()
                && let Ok(Some(consumer)) = self.lookup.get(Kind::Consumers, key).await
                && row::id(&consumer) == id.as_str()
            {
                return true;
            }
        }
        false
    }

    fn invent_account(&mut self, sample: &Choice) -> Account {
        let group = self.choose_group(sample);
        if let Some(account) = self.accounts.get(&group) {
            return account.clone();
        }
        let account = Account::invent(self.accounts.len());
        self.inventions.consumers.push(account.write_consumer());
        if let Some(group) = &group {
            self.inventions.rows.push(account.write_acl(group));
        }
        self.accounts.insert(group, account.clone());
        account
    }

    /// A group that the route's `acl` admits. Without that plugin, Kong may lack the table.
    fn choose_group(&self, sample: &Choice) -> Option<String> {
        let configs = self.lookup.catalog.list_effective(&sample.route.scope());
        let acl = configs.into_iter().find(|config| config.plugin == "acl")?;
        let settings = acl.parse_settings();
        let allowed = settings["config"]["allow"][0].as_str();
        Some(allowed.unwrap_or(NEUTRAL_GROUP).to_owned())
    }

    fn store_credentials(&mut self, guards: &[Guard], account: &Account) {
        for guard in guards {
            let rows = account.write_credential(guard, self.lookup.source);
            self.inventions.rows.extend(rows);
            // The schema of a fork might reject the relaxed values.
            if guard.is_bundled {
                let id = guard.config_id.clone();
                self.inventions.guards.insert(id, guard.mechanism);
            }
        }
    }
}

/// Lists `drafts` with credentials. Guards that all fall back to an anonymous consumer are
/// alternatives, so each gets its own requests. Otherwise, a client has to pass them all.
fn list_logins(guards: &[Guard], account: &Account, drafts: &[Draft]) -> Vec<Attempt> {
    let are_alternatives = guards.iter().all(|guard| guard.anonymous().is_some());
    let guards_per_request = if are_alternatives { 1 } else { guards.len() };
    let mut logins = Vec::new();
    for guards in guards.chunks(guards_per_request) {
        for draft in drafts {
            logins.push(present::present_all(guards, account, draft));
        }
    }
    logins.retain(|login| !login.credentials.is_empty());
    logins
}

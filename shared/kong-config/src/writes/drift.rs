//! Says what other writers have changed, and which routes that has left without authentication.

use std::collections::BTreeSet;

use kctl_protocol::attention::join_first;
use kctl_protocol::codes::Code;
use kctl_protocol::configs::Drift;
use kctl_protocol::plural;

use crate::compare::{Action, EntityChange};
use crate::exchange::pending::LiveConfigs;
use crate::exchange::{ConfigSet, DeletedConfig};
use crate::scope::ScopeRoute;
use crate::{ConfigEntry, Scope};

/// A schema does not say what a plugin is for, so its name has to: `key-auth`, `oauth2`,
/// `openid-connect`.
const AUTHENTICATION_WORDS: [&str; 6] = ["auth", "jwt", "oidc", "openid", "saml", "keycloak"];

/// Higher than in other messages, because the operator may have to check each open route's log.
const MAX_NAMED_ROUTES: usize = 10;

#[derive(Clone, Copy, Debug)]
pub enum Tense {
    /// Kong differs now.
    Present,
    /// Kong differed before the configuration was restored.
    Past,
}

/// Describes a difference without any value, because values can be secret.
pub fn describe(change: &EntityChange, tense: Tense) -> String {
    let [missing, left_over, differs] = match tense {
        Tense::Present => ["is missing in Kong", "is left over in Kong", "differs in"],
        Tense::Past => ["was missing", "was left over", "differed in"],
    };
    let subject = change.names.subject(&change.plugin);
    match change.action {
        Action::Create => format!("{subject} {missing}"),
        Action::Delete => format!("{subject} {left_over}"),
        Action::Update => {
            let fields = list_outer_fields(change).into_iter();
            format!("{subject} {differs} {}", Vec::from_iter(fields).join(", "))
        }
    }
}

/// Lists the changed fields, but not `tags` if only kctl's own tag is missing. Cuts each path to
/// `config.FIELD`, because deeper parts can be keys of a map, which may be secret.
fn list_outer_fields(change: &EntityChange) -> BTreeSet<String> {
    let fields = change.fields.iter().filter(|field| !field.only_adds_tag());
    fields
        .map(|field| Vec::from_iter(field.path.split('.').take(2)).join("."))
        .collect()
}

/// Collects the differences between kctl's `set` and Kong that the agent leaves as they are.
pub(super) struct Findings<'a> {
    /// The configurations that kctl wants Kong to have.
    set: &'a ConfigSet,
    /// The configurations that Kong has.
    live: &'a LiveConfigs<'a>,
    drift: Vec<Drift>,
    /// For each element of `drift`, the id of its configuration.
    ids: Vec<Option<String>>,
}

impl<'a> Findings<'a> {
    pub fn new(set: &'a ConfigSet, live: &'a LiveConfigs<'a>) -> Self {
        Self {
            set,
            live,
            drift: Vec::new(),
            ids: Vec::new(),
        }
    }

    pub fn add_change(&mut self, change: &EntityChange) {
        // An entity that has moved to another scope gives a `Delete` and a `Create`. Report only
        // the `Create`, which says that it is missing in its original scope.
        if change.action == Action::Delete {
            return;
        }
        let text = describe(change, Tense::Present);
        let mut drift = self.build(&change.plugin, &change.names, text);
        if change.action == Action::Update {
            drift.fields = list_outer_fields(change);
        }
        self.ids.push(Some(change.id.clone()));
        self.drift.push(drift);
    }

    /// Adds a configuration that the agent cannot write to Kong, for the reason `code`.
    pub fn add_unusable(&mut self, entry: &ConfigEntry, code: &Code, text: String) {
        let index = &self.live.index;
        let names = index.to_portable(&index.resolve_ids(&entry.scope));
        let mut drift = self.build(&entry.name, &names, text);
        // Suggest `--restore` only if another tool's entity is in the way, which it would adopt.
        if *code != Code::CONFIG_NOT_OURS {
            drift.restore.clear();
        }
        self.ids.push(entry.id.clone());
        self.drift.push(drift);
    }

    /// Builds a drift with its arguments for `kctl config set --restore`, such as
    /// `cors --route cart`. `names` is the configuration's scope, with names instead of ids.
    fn build(&self, plugin: &str, names: &Scope, text: String) -> Drift {
        let ids = self.live.index.resolve_ids(names);
        let mut restore = vec![plugin.to_owned()];
        for ((kind, name), (_, id)) in names.parts().zip(ids.parts()) {
            restore.push(format!("--{}", kind.as_str().replace('_', "-")));
            // Use the id if the name might need quotes in a shell.
            restore.push(if is_plain_word(name) { name } else { id }.to_owned());
        }
        Drift {
            plugin: plugin.to_owned(),
            scope: names.describe(),
            text,
            restore,
            ..Drift::default()
        }
    }

    /// Returns the findings. Those that leave routes without authentication say so, and come first.
    pub fn finish(mut self) -> Vec<Drift> {
        let mut plugins = self.drift.iter().map(|drift| drift.plugin.as_str());
        if !plugins.any(is_authentication) {
            return self.drift;
        }
        let entries = self.set.index_by_id();
        let open_routes = list_open_routes(self.live);
        for (drift, id) in self.drift.iter_mut().zip(&self.ids) {
            if let Some(entry) = id.as_deref().and_then(|id| entries.get(id))
                && entry.enabled
                && is_authentication(&entry.name)
            {
                let scope = self.live.index.resolve_ids(&entry.scope);
                mention_open_routes(drift, &scope, &open_routes);
            }
        }
        self.drift.sort_by_key(|drift| !drift.opens_routes);
        self.drift
    }
}

/// The routes that no enabled authentication plugin covers.
fn list_open_routes<'a>(live: &LiveConfigs<'a>) -> Vec<&'a ScopeRoute> {
    let mut routes = Vec::from_iter(&live.kong.objects.routes);
    for row in &live.kong.rows {
        if is_authentication(&row.plugin) && row.fields.to_value()["enabled"] != false {
            routes.retain(|route| !covers(&row.scope, route));
        }
    }
    routes
}

/// Names the `open_routes` that the drifted configuration with this `scope` should protect.
fn mention_open_routes(drift: &mut Drift, scope: &Scope, open_routes: &[&ScopeRoute]) {
    let routes = open_routes.iter().filter(|route| covers(scope, route));
    let mut names: Vec<_> = routes
        .map(|route| route.name.as_deref().unwrap_or(&route.id))
        .collect();
    names.sort();
    if !names.is_empty() {
        let count = plural::count(names.len(), "route");
        let verb = plural::verb(names.len(), "are");
        let names = join_first(&names, MAX_NAMED_ROUTES);
        drift.text += &format!("; {count} {verb} open to everyone: {names}");
        drift.opens_routes = true;
    }
}

/// The configurations that kctl has deleted, and another tool has created again.
pub(super) fn list_recreated(set: &ConfigSet, live: &LiveConfigs<'_>) -> Vec<Drift> {
    let is_recreated = |deleted: &&DeletedConfig| {
        // Look under the former ids of its route, service and consumer, and under their names.
        let scopes = [&deleted.ids, &deleted.names].into_iter();
        let mut rows = scopes.filter_map(|scope| live.by_scope(&deleted.plugin, scope));
        rows.any(|row| !set.owned.contains(&row.id))
    };
    let recreated = set.deleted.iter().filter(is_recreated);
    recreated
        .map(|deleted| Drift {
            plugin: deleted.plugin.clone(),
            scope: deleted.names.describe(),
            ..Drift::default()
        })
        .collect()
}

fn is_authentication(plugin: &str) -> bool {
    let name = plugin.to_ascii_lowercase();
    AUTHENTICATION_WORDS.iter().any(|word| name.contains(word))
}

/// Whether a configuration with these ids runs for every request on the route.
fn covers(scope: &Scope, route: &ScopeRoute) -> bool {
    let service = route.service.as_ref().map(|service| &service.id);
    scope.consumer.is_none()
        && scope.consumer_group.is_none()
        && scope.route.as_ref().is_none_or(|id| *id == route.id)
        && scope.service.as_ref().is_none_or(|id| Some(id) == service)
}

fn is_plain_word(name: &str) -> bool {
    name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name.ends_with(|c: char| c.is_ascii_alphanumeric())
        && name
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "._-".contains(c))
}

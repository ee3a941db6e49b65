//! Checks two laws on Kong's own entities, which it reads before and after each command:
//!
//! - No command changes a field that its plan did not show. A command that reads changes nothing.
//! - Every acknowledged write stays, until a later plan shows that it replaces it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use kctl_tests::cluster::get;
use kctl_tests::{DevNode, until};
use serde_json::Value;

use super::checks::{items, text};
use super::gateway::{Gateway, declarative_file};
use super::history::EXTRA;
use super::model::shared;
use super::rewriting::{REWRITTEN_FIELDS, is_generated};
use super::script::Store;

/// Kong sets these at each write, and without a database at each load.
const TIMESTAMPS: [&str; 2] = ["created_at", "updated_at"];

/// A configuration's values by their paths, such as `config.word`. Nulls are left out.
type Fields = BTreeMap<String, Value>;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Subject {
    node: String,
    plugin: String,
    route: String,
}

/// The plugin configurations that Kong has at one moment.
#[derive(Debug, PartialEq)]
pub struct Snapshot {
    configs: BTreeMap<Subject, Fields>,
    /// The texts of the declarative files.
    files: Vec<String>,
}

impl Snapshot {
    pub fn take(gateway: &Gateway) -> Self {
        let mut configs = BTreeMap::new();
        let mut files = Vec::new();
        for node in gateway.stores() {
            for entity in items(&read(node, "/plugins")["data"]) {
                let mut fields = Fields::new();
                flatten("", entity, &mut fields);
                fields.retain(|path, _| !TIMESTAMPS.contains(&path.as_str()));
                // Without a database, each load generates these anew.
                if !gateway.setup.store.has_database() {
                    fields.retain(|path, value| !is_generated(path.trim_prefix("config."), value));
                }
                configs.insert(identify(node, entity), fields);
            }
            if gateway.setup.store == Store::DbLess {
                files.push(fs::read_to_string(declarative_file(node)).unwrap());
            }
        }
        Self { configs, files }
    }

    /// Panics with `violation` if `later` has a difference that `plan` does not show.
    pub fn assert_plan_leads_to(&self, later: &Self, plan: &str, violation: &str) {
        let subjects: BTreeSet<_> = self.configs.keys().chain(later.configs.keys()).collect();
        for subject in subjects {
            let states = [self, later].map(|snapshot| snapshot.configs.get(subject));
            if let Some(difference) = find_hidden_difference(subject, states, plan) {
                panic!("{violation}\n{subject:?}: {difference}\n{plan}");
            }
        }
    }
}

/// Asks the Admin API, which may cut a connection during a reload.
pub fn read(node: &DevNode, path: &str) -> Value {
    until("the Admin API to answer", || {
        let (status, body) = get(&format!("{}{path}", node.admin)).ok()?;
        (status == 200).then_some(body)
    })
}

fn identify(node: &DevNode, entity: &Value) -> Subject {
    let route = read(node, &format!("/routes/{}", text(&entity["route"]["id"])));
    Subject {
        node: node.id.clone(),
        plugin: text(&entity["name"]).to_owned(),
        route: text(&route["name"]).to_owned(),
    }
}

fn flatten(path: &str, value: &Value, fields: &mut Fields) {
    match value {
        Value::Null => {}
        Value::Object(children) => {
            for (name, child) in children {
                let child_path = format!("{path}.{name}");
                flatten(child_path.trim_start_matches('.'), child, fields);
            }
        }
        _ => {
            fields.insert(path.to_owned(), value.clone());
        }
    }
}

fn find_hidden_difference(
    subject: &Subject,
    states: [Option<&Fields>; 2],
    plan: &str,
) -> Option<String> {
    let (sign, what) = match states {
        [Some(old), Some(new)] if old["id"] == new["id"] => {
            return find_hidden_field([old, new], &list_details(plan, '~', subject));
        }
        [_, Some(_)] => ('+', "created"),
        [_, None] => ('-', "deleted"),
    };
    // The plans of a removal and of its undo only count configurations. The model predicts them.
    let may_follow_plugin = subject.plugin != shared::PLUGIN;
    // With `--local`, the next change repairs a deployed file, and says so.
    let repair = format!("restored: {} for route {}", subject.plugin, subject.route);
    let is_shown = plan.contains(&format_heading(sign, subject)) || plan.contains(&repair);
    (!is_shown && !may_follow_plugin).then(|| format!("it was {what}"))
}

fn find_hidden_field(states: [&Fields; 2], details: &[&str]) -> Option<String> {
    let paths: BTreeSet<_> = states.into_iter().flat_map(Fields::keys).collect();
    paths.into_iter().find_map(|path| {
        let [old, new] = states.map(|fields| fields.get(path));
        let follows_schema = path == EXTRA && (old.is_none() || new.is_none());
        let is_shown = details.iter().any(|line| shows(line, path, [old, new]));
        (old != new && !follows_schema && !is_shown).then(|| format!("{path}: {old:?} → {new:?}"))
    })
}

/// Whether the line has the field, with the value that Kong had and the one that it gets. No plan
/// can know what Kong stores in a rewritten field, so the model checks those values.
fn shows(line: &str, path: &str, values: [Option<&Value>; 2]) -> bool {
    let field = path.trim_prefix("config.");
    if let Some((_, input)) = REWRITTEN_FIELDS.iter().find(|(name, _)| *name == field) {
        return [field, input]
            .iter()
            .any(|name| line.contains(&format!("config.{name}: ")));
    }
    let mut values = values.into_iter().flatten();
    line.contains(&format!("{path}: ")) && values.all(|value| line.contains(&value.to_string()))
}

fn format_heading(sign: char, subject: &Subject) -> String {
    format!("{sign} {}, route {}", subject.plugin, subject.route)
}

/// The indented lines below each heading of the configuration.
fn list_details<'a>(plan: &'a str, sign: char, subject: &Subject) -> Vec<&'a str> {
    let heading = format_heading(sign, subject);
    let mut heading_indent = None;
    let mut details = Vec::new();
    for line in plan.lines() {
        let indent = line.len() - line.trim_start().len();
        if heading_indent.is_some_and(|outer| indent > outer) {
            details.push(line);
        } else {
            heading_indent = line.contains(&heading).then_some(indent);
        }
    }
    details
}

#[test]
fn a_plan_must_show_the_field_and_its_former_value_below_its_configuration() {
    let subject = Subject {
        node: "kong-1".to_owned(),
        plugin: "cors".to_owned(),
        route: "a".to_owned(),
    };
    let [old, new] = [true, false].map(|enabled| {
        Fields::from([
            ("id".to_owned(), "1".into()),
            ("enabled".to_owned(), enabled.into()),
        ])
    });
    for (plan, is_shown) in [
        ("~ cors, route a\n    enabled: true → false", true),
        ("~ cors, route a\n    enabled: null → false", false),
        (
            "~ cors, route a\n~ cors, route b\n    enabled: true → false",
            false,
        ),
    ] {
        let hidden = find_hidden_difference(&subject, [Some(&old), Some(&new)], plan);
        assert_eq!(hidden.is_none(), is_shown, "{plan}");
    }
}

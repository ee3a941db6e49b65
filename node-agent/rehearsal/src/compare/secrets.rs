//! Removes secrets from the messages of Kong and its plugins, which may quote any value.

use kctl_kong_config::secret::{KongText, Masker, Secrets, signs};
use kctl_kong_config::unknown_fields;
use serde_json::{Value, json};

use super::errors::{CHUNK_POSITION, ConfiguredCode, split_position};
use crate::explore::list_secrets;
use crate::plan::{PlannedRequest, RehearsalPlan};
use crate::planner::INVENTED_TAG;
use crate::run::{Call, Run};

/// A shorter word of a request would match a part of some configured value by chance.
const MIN_PART_BYTES: usize = 4;

/// Masks the secrets in the errors and outputs of a rehearsal.
#[derive(Clone)]
pub(super) struct Mask {
    /// Knows all values that may be secret: those of the configurations, probes and the request.
    masker: Masker,
    /// Knows only the values that are secret for certain, or by their signs.
    names: Masker,
}

impl Mask {
    /// The `runs` have the defaults of the schemas, which stay readable.
    pub fn new<'a>(plan: &RehearsalPlan, runs: impl IntoIterator<Item = &'a Run>) -> Self {
        let mut masker = Masker::default();
        add_documents(&mut masker, plan);
        add_probes(&mut masker, plan);
        for plugin in runs.into_iter().flat_map(|run| &run.plugins) {
            masker.add_defaults(&plugin.defaults, &Secrets::NONE);
        }
        for secret in &plan.known_secrets {
            masker.add_secret(secret);
        }
        let names = masker.clone();
        for secret in &plan.secrets {
            masker.add_secret(secret);
        }
        Self { masker, names }
    }

    /// Also masks what `request` has taken from the configurations.
    pub fn for_request(&self, plan: &RehearsalPlan, request: Option<&PlannedRequest>) -> Self {
        let mut mask = self.clone();
        let all_secrets = String::from_iter(self.names.secrets().clone()).to_lowercase();
        for value in request.map_or_default(|request| list_sent_values(plan, request)) {
            mask.masker.add_secret(&value);
            if value.len() >= MIN_PART_BYTES && all_secrets.contains(&value.to_lowercase()) {
                mask.names.add_secret(&value);
            }
        }
        mask
    }

    pub fn apply(&self, text: &KongText) -> String {
        // Lua's position `[string "local a..."]:3: ` quotes code. Keep only its line number.
        let text = CHUNK_POSITION.replace_all(text.expose(), "line ${2}: ");
        let is_about_any_plugin = |_plugin: &str| true;
        self.masker.mask(&text.into(), is_about_any_plugin)
    }

    /// Reports show the names of headers and arguments, unless a secret is used as one.
    pub fn apply_to_names(&self, names: &str) -> String {
        self.names.mask_names(names)
    }

    /// Describes the uncaught error of `call` in one line.
    pub fn describe_error(self, call: &Call) -> String {
        let (position, message) = split_error(call);
        let headline = self.quote_line(&message.into(), &call.secrets);
        format!("uncaught error in {position}: {headline}")
    }

    /// Returns the first line of `text`, masked. Also masks `secrets`.
    pub fn quote_line(mut self, text: &KongText, secrets: &[String]) -> String {
        // `text` may be one line of a longer output, so each line of a secret is a secret too.
        for secret in secrets
            .iter()
            .flat_map(|secret| secret.lines().chain([secret.as_str()]))
        {
            self.masker.add_secret(secret);
        }
        // A secret may have several lines, so the text is cut only afterwards.
        let text = self.apply(text);
        let headline = text.lines().next().unwrap_or_default();
        // A colon would announce the lines that were cut.
        headline.trim_end_matches(':').to_owned()
    }
}

/// Returns the position of an error, which always names the plugin, and its message.
fn split_error(call: &Call) -> (String, &str) {
    let plugin = &call.plugin;
    if let Some(code) = ConfiguredCode::find(call) {
        return (
            format!("{plugin}, line {} of its configured code", code.line),
            code.message,
        );
    }
    let error = call.expose_error().unwrap_or_default();
    match split_position(error) {
        Some((position, message)) if position.starts_with(&format!("{plugin}/")) => {
            (position.to_owned(), message)
        }
        Some((position, message)) => (format!("{plugin}, at {position}"), message),
        None => (plugin.clone(), error),
    }
}

/// Finds the secrets in a variant, a request that the rehearsal has edited to reach more code. It
/// may contain configured values, values derived from them, and words that are a part of one.
fn list_sent_values(plan: &RehearsalPlan, request: &PlannedRequest) -> Vec<String> {
    let Some(variant) = &request.variant else {
        return Vec::new();
    };
    // The configured values, joined into one text in which to search for each word.
    let all_configured = String::from_iter(list_secrets(plan).into_keys()).to_lowercase();
    let text = request.list_texts().join(" ").to_lowercase();
    let words = text.split(|sign: char| !sign.is_alphanumeric() && !"-_.".contains(sign));
    // Skip the names of the original headers: `host` is part of a value like `localhost` only by
    // chance.
    let base_headers = &plan.requests[variant.base].head.headers;
    let parts_of_configured = words
        .filter(|word| word.len() >= MIN_PART_BYTES && all_configured.contains(word))
        .filter(|word| {
            !base_headers
                .iter()
                .any(|(name, _)| name.eq_ignore_ascii_case(word))
        });
    variant
        .list_secrets()
        .chain(parts_of_configured.map(str::to_owned))
        .collect()
}

/// Adds the values in the plan's documents, the declarative configurations that its Kongs load.
/// Skips the credentials that the planner has invented for its test requests.
pub fn add_documents(masker: &mut Masker, plan: &RehearsalPlan) {
    // A document has one list for each kind of entity.
    let documents = plan.list_documents().into_iter();
    let lists = documents.filter_map(Value::as_object).flatten();
    let entities = lists.filter_map(|(_, list)| list.as_array()).flatten();
    // The planner tags its own entities. Those without a `config` are consumers and credentials.
    let is_invented_credential =
        |entity: &Value| entity["config"].is_null() && entity["tags"][0] == INVENTED_TAG;
    for entity in entities.filter(|entity| !is_invented_credential(entity)) {
        // No schema is at hand to say which fields are secret, hence `NONE`. The masker still masks
        // every value that is not very short.
        masker.add_entity(entity, &Secrets::NONE);
        // Beside `config`, a plugin's entity may have fields that kctl does not know. They may be
        // secret too, so pass them as the `config` of a second entity.
        if entity["config"].is_object() {
            let unknown = entity.as_object().map(unknown_fields::select);
            let entity = json!({ "name": entity["name"], "config": unknown });
            masker.add_entity(&entity, &Secrets::NONE);
        }
    }
}

/// Adds the values in the user's own requests, wrapped as a configuration for the masker.
fn add_probes(masker: &mut Masker, plan: &RehearsalPlan) {
    let probes = plan.requests.iter().filter(|request| request.is_probe());
    for probe in probes.filter(|probe| probe.variant.is_none()) {
        let (_, query) = probe.head.path.split_once('?').unwrap_or_default();
        let headers = probe.head.headers.iter().map(|(_, value)| value.as_str());
        // A plugin may quote only the token of `Bearer TOKEN`, or the value of one cookie.
        let words = headers
            .chain([query])
            .flat_map(|text| text.split([' ', ',', ';', '&']));
        // Take the value of each `name=value`. A `=` at the end is the padding of Base64.
        let values = words.filter_map(|word| word.trim_end_matches('=').rsplit('=').next());
        let values = Vec::from_iter(values.map(signs::decode_url));
        let headers = Value::from_iter(probe.head.headers.clone());
        let entity = json!({ "config": [values, headers, query] });
        masker.add_entity(&entity, &Secrets::NONE);
    }
}

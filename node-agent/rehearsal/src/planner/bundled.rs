//! What the planner knows about the plugins that come with Kong and Kong Enterprise.

/// They only log, trace or measure, mostly over the network.
const OBSERVING: &[&str] = &[
    "app-dynamics",
    "datadog",
    "file-log",
    "http-log",
    "kafka-log",
    "loggly",
    "opentelemetry",
    "prometheus",
    "solace-log",
    "statsd",
    "statsd-advanced",
    "syslog",
    "tcp-log",
    "udp-log",
    "zipkin",
];
/// These observers also add headers to the request.
const TRACING: &[&str] = &["opentelemetry", "zipkin"];
/// Their answer depends on earlier requests, or on a storage that the rehearsal lacks. Even a
/// limit that is never reached puts the clock and a count into headers, which would differ.
const STATEFUL: &[&str] = &[
    "acme",
    "ai-rate-limiting-advanced",
    "ai-semantic-cache",
    "graphql-proxy-cache-advanced",
    "graphql-rate-limiting-advanced",
    "proxy-cache",
    "proxy-cache-advanced",
    "rate-limiting",
    "rate-limiting-advanced",
    "response-ratelimiting",
    "service-protection",
];
/// They call the real upstream themselves. Without them, the request reaches the stub.
const UPSTREAMS: &[&str] = &[
    "aws-lambda",
    "azure-functions",
    "forward-proxy",
    "kafka-upstream",
];
/// They send requests to a language model, whose answers no stub can imitate.
const MODEL_CLIENTS: &[&str] = &[
    "ai-proxy",
    "ai-proxy-advanced",
    "ai-request-transformer",
    "ai-response-transformer",
];
/// These stateful plugins can count in memory, and kctl knows how to lift their limits.
const LOCAL_LIMITERS: &[&str] = &["rate-limiting", "response-ratelimiting"];
/// Parts of the names of plugins that demand credentials.
const AUTH_WORDS: [&str; 6] = ["auth", "jwt", "acl", "oidc", "openid", "saml"];

/// Whether a rehearsal runs without this plugin, unless the change is about it.
pub fn is_left_out(plugin: &str) -> bool {
    OBSERVING.contains(&plugin) || STATEFUL.contains(&plugin) || UPSTREAMS.contains(&plugin)
}

/// Whether a rehearsal runs without this plugin even if its configuration changes. An observer does
/// run then, because its `custom_fields_by_lua` can throw.
pub fn is_left_out_when_changed(plugin: &str) -> bool {
    let needs_state = STATEFUL.contains(&plugin) && !is_local_limiter(plugin);
    needs_state || UPSTREAMS.contains(&plugin) || MODEL_CLIENTS.contains(&plugin)
}

pub fn is_local_limiter(plugin: &str) -> bool {
    LOCAL_LIMITERS.contains(&plugin)
}

/// Whether other plugins could read what this left-out plugin does: its headers, its shared values
/// or its answer.
pub fn has_readable_results(plugin: &str) -> bool {
    !OBSERVING.contains(&plugin) || TRACING.contains(&plugin)
}

/// The priority of a left-out plugin, if it is public and the same in every Kong since 3.0.
pub fn find_priority(plugin: &str) -> Option<i64> {
    Some(match plugin {
        "zipkin" => 100_000,
        "acme" => 1705,
        "rate-limiting" => 910,
        "response-ratelimiting" => 900,
        "aws-lambda" => 750,
        "azure-functions" => 749,
        "proxy-cache" => 100,
        "opentelemetry" => 14,
        _ => return None,
    })
}

/// Guesses whether the plugin rejects requests without credentials. A wrong guess only changes
/// which routes come first.
pub fn demands_credentials(plugin: &str) -> bool {
    AUTH_WORDS.iter().any(|word| plugin.contains(word))
}

/// Whether the plugin answers in the upstream's place.
pub fn replaces_upstream(plugin: &str) -> bool {
    UPSTREAMS.contains(&plugin)
}

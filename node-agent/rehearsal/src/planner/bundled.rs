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
/// Their answer depends on earlier requests, or on a storage that the rehearsal lacks.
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
/// Parts of the names of plugins that demand credentials.
const AUTH_WORDS: [&str; 6] = ["auth", "jwt", "acl", "oidc", "openid", "saml"];

/// Whether a rehearsal runs without this plugin, unless it is the upgraded one.
pub fn is_left_out(plugin: &str) -> bool {
    OBSERVING.contains(&plugin) || STATEFUL.contains(&plugin) || UPSTREAMS.contains(&plugin)
}

/// Guesses whether the plugin rejects requests without credentials. A wrong guess only changes
/// which routes come first.
pub fn demands_credentials(plugin: &str) -> bool {
    AUTH_WORDS.iter().any(|word| plugin.contains(word))
}

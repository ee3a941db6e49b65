//! The words that users of kubectl, Helm, decK, LuaRocks and Pongo type, and kctl's words for them.

/// Typed words, and the nouns or verbs that each may mean, the likeliest first. In the tables of
/// this file, the left side is a list of words separated by spaces, except in [`PHRASES`].
const SYNONYMS: &[(&str, &str)] = &[
    ("rock release package", "plugin"),
    ("configuration cfg value", "config"),
    ("op rollout job", "operation"),
    ("pod agent no", "node"),
    ("namespace ns", "group"),
    ("ctx", "context"),
    ("member", "members cluster"),
    ("ls list", "list members get"),
    (
        "get show describe info inspect view status",
        "get list status show members",
    ),
    ("add deploy make", "install set create join init"),
    ("create", "new set"),
    ("init scaffold generate", "new"),
    ("update", "upgrade set"),
    ("edit patch configure", "set"),
    (
        "uninstall remove rm delete del purge",
        "remove delete decommission revoke",
    ),
    ("rollback revert downgrade", "undo abort"),
    ("cancel stop", "abort down"),
    ("continue approve", "promote resume"),
    ("sync import", "apply"),
    ("plan", "diff"),
    ("dump", "export"),
    ("validate check verify", "lint diff"),
    ("test run", "try"),
    ("package build", "pack"),
    ("download fetch", "pull"),
    ("upload publish", "push"),
    ("find", "search"),
    ("log event tail", "logs"),
    ("revision change", "history"),
    ("cordon freeze pause", "hold"),
    ("uncordon unfreeze resume", "unhold"),
    ("switch", "use"),
    ("ping health cluster-info top", "status"),
    ("ui web gui", "dashboard"),
    ("diagnose debug", "doctor"),
];

/// Beginnings of a line that do not translate word by word.
pub const PHRASES: &[(&str, &str)] = &[
    ("get all", "status"),
    ("get events", "audit"),
    ("audit list", "audit"),
    ("audit log", "audit"),
    ("config use-context", "context use"),
    ("config set-context", "context set"),
    ("config get-contexts", "context list"),
    ("config current-context", "context list"),
    ("context current", "context list"),
    ("auth can-i", "auth whoami"),
    ("auth status", "auth whoami"),
    ("rollout undo", "undo"),
    ("rollout history", "history"),
    ("operation undo", "undo"),
    ("plugin undo", "undo"),
    ("plugin history", "history"),
    ("config undo", "undo"),
    ("config apply", "apply"),
    ("config diff", "diff"),
    ("operation watch", "operation status --watch"),
    ("operation wait", "operation status --watch"),
    ("wait", "operation status --watch"),
    ("watch", "status --watch"),
    ("search repo", "plugin search"),
    ("search hub", "plugin search"),
    ("gateway sync", "apply"),
    ("gateway apply", "apply"),
    ("gateway diff", "diff"),
    ("gateway validate", "diff"),
    ("file validate", "diff"),
    ("gateway dump", "config export"),
    ("dump", "config export"),
    ("gateway ping", "status"),
    ("plugin config", "config set"),
    ("plugin configure", "config set"),
    ("plugin set", "config set"),
    ("plugin logs", "operation logs"),
    ("config enable", "config set --enabled true"),
    ("config disable", "config set --enabled false"),
    ("dev up", "dev"),
    ("dev start", "dev"),
];

/// Words and options that kctl lacks, and what to do instead.
const ELSEWHERE: &[(&str, &str)] = &[
    (
        "route service consumer upstream",
        "decK or Kong's Admin API manages these. To see their plugins: kctl config list",
    ),
    (
        "repo",
        "Name a rocks server with --rocks-server URL, or as `[rocks] servers` in the context file.",
    ),
    (
        "unset",
        "To restore a default: kctl config set PLUGIN FIELD=null",
    ),
    (
        "reload restart",
        "Each change reloads Kong by itself. To retry a failed one: kctl node reconcile NODE",
    ),
    (
        "--set",
        "Values are set after the install: kctl config set PLUGIN FIELD=VALUE",
    ),
    (
        "--install",
        "This installs or upgrades: kctl plugin install PATH --all-nodes",
    ),
    ("--outdated", "To list newer versions: kctl plugin outdated"),
];

/// Typed options, and their replacements, the likeliest first. An empty one drops the option,
/// because kctl behaves so anyway or takes the value as an operand.
const OPTIONS: &[(&str, &[&str])] = &[
    ("--all -a", &["--all-nodes"]),
    ("-n --namespace -g", &["--group"]),
    ("-s --state --filename --output-file", &["--file"]),
    ("-f --values", &["--config", "--file", "--watch"]),
    ("--follow", &["--watch"]),
    ("--json --json-output", &["-o json"]),
    ("--yaml", &["-o yaml"]),
    ("--format", &["-o"]),
    ("--to-revision --revision", &["--to"]),
    ("--repo --only-server", &["--rocks-server"]),
    ("--reason --description", &["--message"]),
    ("--auto-approve --assume-yes", &["--yes"]),
    ("--no-wait", &["--detach"]),
    ("--kube-context", &["--context"]),
    ("--non-zero-exit-code", &["--exit-code"]),
    (
        "--wait --atomic --global --plugin -A --all-namespaces",
        &[""],
    ),
];

/// Options whose values other tools take as operands, as in `helm rollback NAME 2`.
pub const OPERAND_OPTIONS: [&str; 5] = ["--file", "--to", "--node", "--dir", "--plugin"];

/// Verbs that change nothing, so that a wrong guess does no harm.
pub const READ_ONLY_VERBS: [&str; 7] = [
    "list", "get", "status", "members", "history", "logs", "whoami",
];

fn singular(word: &str) -> &str {
    word.trim_suffix('s')
}

/// The values of the rows that have `word`, or its singular.
fn look_up<T: Copy>(table: &[(&str, T)], word: &str) -> Vec<T> {
    table
        .iter()
        .filter(|(keys, _)| {
            keys.split(' ')
                .any(|key| key == word || key == singular(word))
        })
        .map(|(_, value)| *value)
        .collect()
}

/// How far-fetched it is that `typed` means `name`: 0 for the word itself, 1 for its singular, and
/// from 2 on for its synonyms. `None` if it cannot mean `name`.
pub fn measure_distance(typed: &str, name: &str) -> Option<usize> {
    let mut meanings = vec![typed, singular(typed)];
    for synonyms in look_up(SYNONYMS, typed) {
        meanings.extend(synonyms.split(' '));
    }
    meanings.iter().position(|meaning| *meaning == name)
}

/// Advice for a word or option that kctl lacks. No word is in two rows of [`ELSEWHERE`].
pub fn find_alternative(word: &str) -> Option<&'static str> {
    look_up(ELSEWHERE, word).last().copied()
}

pub fn translate_option(option: &str) -> Vec<&'static str> {
    look_up(OPTIONS, option).concat()
}

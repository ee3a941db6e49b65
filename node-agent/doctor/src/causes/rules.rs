//! Says which of the doctor's findings explain which others, where their codes alone decide that.

use kctl_protocol::codes::Code;

use super::groups::{
    CONF_FILE, CONF_LINES, DAMAGED_FILES, DATABASE, EXECUTABLE, GENERAL_SYMPTOMS, LOAD_ERRORS,
    MISSING_FILES, PLUGIN_NOT_FOUND, PREFIX, STUCK_CHANGE,
};

/// Each of the `causes` explains every code in the lists of `effects`.
struct Rule {
    causes: &'static [Code],
    effects: &'static [&'static [Code]],
}

/// The links that depend only on the codes of two findings.
const RULES: &[Rule] = &[
    // Kong cannot prepare any configuration.
    Rule {
        causes: EXECUTABLE,
        effects: &[&[Code::CONF_REFUSED]],
    },
    Rule {
        causes: PREFIX,
        effects: &[
            GENERAL_SYMPTOMS,
            &[
                Code::NOT_PREPARED,
                Code::CONF_REFUSED,
                Code::PREPARED_NOT_RELOADED,
            ],
        ],
    },
    Rule {
        causes: CONF_FILE,
        effects: &[GENERAL_SYMPTOMS, &[Code::NOT_PREPARED, Code::CONF_REFUSED]],
    },
    // Kong reads other settings than the user meant.
    Rule {
        causes: &[Code::WRONG_CONF],
        effects: &[
            GENERAL_SYMPTOMS,
            LOAD_ERRORS,
            STUCK_CHANGE,
            &[
                Code::IN_USE_NOT_ENABLED,
                Code::CONF_NOT_IN_EFFECT,
                Code::NOT_PREPARED,
            ],
        ],
    },
    Rule {
        causes: CONF_LINES,
        effects: &[GENERAL_SYMPTOMS, STUCK_CHANGE],
    },
    Rule {
        causes: &[Code::PLUGINS_EMPTY, Code::PLUGINS_OFF],
        effects: &[PLUGIN_NOT_FOUND],
    },
    Rule {
        causes: &[Code::ENV_OVERRIDES_CONF],
        effects: &[
            GENERAL_SYMPTOMS,
            &[Code::IN_USE_NOT_ENABLED, Code::CONF_NOT_IN_EFFECT],
        ],
    },
    Rule {
        causes: &[Code::LUA_PATH_MISWRITTEN],
        effects: &[&[Code::PLUGIN_ELSEWHERE]],
    },
    Rule {
        causes: &[Code::PLUGIN_SERVER_MISSING],
        effects: &[MISSING_FILES],
    },
    // Kong rejects its settings, or lacks its database.
    Rule {
        causes: &[
            Code::NGINX_DIRECTIVE_INVALID,
            Code::CONF_REFUSED,
            Code::KONG_ENV_OWNER,
        ],
        effects: &[
            GENERAL_SYMPTOMS,
            STUCK_CHANGE,
            &[Code::CONF_NOT_IN_EFFECT, Code::NOT_PREPARED],
        ],
    },
    Rule {
        causes: DATABASE,
        effects: &[GENERAL_SYMPTOMS, STUCK_CHANGE, &[Code::ADMIN_API_BROKEN]],
    },
    // Leftovers of a former Kong keep a new one from starting.
    Rule {
        causes: &[Code::ORPHAN_WORKERS],
        effects: &[&[
            Code::KONG_DOWN,
            Code::STALE_PID_FILE,
            Code::NGINX_DIRECTIVE_INVALID,
        ]],
    },
    Rule {
        causes: &[Code::STALE_PID_FILE],
        effects: &[&[Code::KONG_DOWN]],
    },
    // The list of plugins does not load.
    Rule {
        causes: DAMAGED_FILES,
        effects: &[GENERAL_SYMPTOMS],
    },
    Rule {
        causes: LOAD_ERRORS,
        effects: &[
            GENERAL_SYMPTOMS,
            STUCK_CHANGE,
            &[Code::DECLARATIVE_CONFIG_INVALID],
        ],
    },
    Rule {
        causes: &[Code::IN_USE_NOT_ENABLED],
        effects: &[
            GENERAL_SYMPTOMS,
            STUCK_CHANGE,
            &[Code::DECLARATIVE_CONFIG_INVALID],
        ],
    },
    Rule {
        causes: &[Code::MIGRATIONS_PENDING, Code::DECLARATIVE_CONFIG_INVALID],
        effects: &[GENERAL_SYMPTOMS],
    },
    // The running Kong has not taken a change.
    Rule {
        causes: &[Code::CONF_NOT_PREPARED],
        effects: &[&[
            Code::IN_USE_NOT_ENABLED,
            Code::PREPARED_NOT_RELOADED,
            Code::CONF_NOT_IN_EFFECT,
        ]],
    },
    Rule {
        causes: &[Code::PREPARED_NOT_RELOADED],
        effects: &[&[Code::STALE_ITERATOR]],
    },
    Rule {
        causes: &[Code::KONG_STOPPED],
        effects: &[&[Code::ADMIN_API_UNREACHABLE, Code::NOT_READY]],
    },
    Rule {
        causes: &[Code::RELOAD_NOT_TAKEN],
        effects: &[&[
            Code::NOT_READY,
            Code::PREPARED_NOT_RELOADED,
            Code::RESTART_WOULD_FAIL,
        ]],
    },
];

pub(super) fn is_linked_by_rule(cause: &Code, effect: &Code) -> bool {
    // A broken Admin API counts as a load error itself, but any other load error explains it.
    if *effect == Code::ADMIN_API_BROKEN && LOAD_ERRORS.contains(cause) {
        return cause != effect;
    }
    RULES.iter().any(|rule| {
        rule.causes.contains(cause) && rule.effects.iter().any(|codes| codes.contains(effect))
    })
}

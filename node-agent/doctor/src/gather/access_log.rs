//! Finds the access log that the agent of a running Kong would read.

use std::path::Path;

use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::entities::grpc_routes;
use kctl_kong::logs::access_log::{self, NoLog};
use kctl_kong::process::supervised;

use super::{HTTP_TIMEOUT, KongLocation};
use crate::facts::{AccessLog, DoctorFacts};
use crate::notes::log_settings;

pub fn gather(location: &KongLocation, prefix: &Path, env: &KongEnv) -> AccessLog {
    let is_supervised = location.surroundings.is_supervised();
    let mut chosen = access_log::choose(prefix, env);
    // An agent that has started Kong (`kctl node-agent run`) can also read a log that goes to
    // Kong's standard output or error. So choose again, with those logs included.
    if is_supervised && !matches!(chosen, Err(NoLog::NoProxy)) {
        let is_readable = |name: &str| {
            let path = prefix.join(name);
            path.is_file() || supervised::find_stream(path).is_some()
        };
        chosen = access_log::choose_readable(prefix, |key| env.get(key), is_readable);
    }
    // Turn a log format without statuses into an error: it needs the same advice as a missing log.
    let chosen = chosen.and_then(|log| log.format_problem.clone().map_or(Ok(log), Err));

    let settings = log_settings::KEYS
        .into_iter()
        .filter_map(|key| Some((key, env.get(key)?.to_owned())));
    AccessLog {
        chosen,
        settings: settings.collect(),
        is_supervised,
        // `look_for_grpc_routes` sets it.
        has_grpc_routes: false,
    }
}

/// Records whether Kong has gRPC routes, because the log must then show gRPC statuses too. Assumes
/// that it has no such routes if the search fails or times out.
pub async fn look_for_grpc_routes(facts: &mut DoctorFacts, location: &KongLocation, env: &KongEnv) {
    let admin = location.working_admin_api(facts, env);
    let Some(log) = &mut facts.access_log else {
        return;
    };
    let search = grpc_routes::exist(admin.as_ref(), &facts.prefix, env);
    let answer = tokio::time::timeout(HTTP_TIMEOUT, search).await;
    log.has_grpc_routes = matches!(answer, Ok(Some(true)));
}

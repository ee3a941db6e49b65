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
    // Unlike this process, a supervised agent can also read Kong's standard streams.
    if is_supervised && !matches!(chosen, Err(NoLog::NoProxy)) {
        let is_readable = |name: &str| {
            let path = prefix.join(name);
            path.is_file() || supervised::find_stream(path).is_some()
        };
        chosen = access_log::choose_readable(prefix, |key| env.get(key), is_readable);
    }
    // A log that may only count requests needs the same advice as none.
    let chosen = chosen.and_then(|log| log.format_problem.clone().map_or(Ok(log), Err));

    let settings = log_settings::KEYS
        .into_iter()
        .filter_map(|key| Some((key, env.get(key)?.to_owned())));
    AccessLog {
        chosen,
        settings: settings.collect(),
        is_supervised,
        has_grpc_routes: false,
    }
}

/// Finds out whether the log needs the statuses of gRPC calls.
pub async fn look_for_grpc_routes(facts: &mut DoctorFacts, location: &KongLocation, env: &KongEnv) {
    let admin = facts.root().and_then(|_| location.admin_api(env));
    let Some(log) = &mut facts.access_log else {
        return;
    };
    let search = grpc_routes::exist(admin.as_ref(), &facts.prefix, env);
    let answer = tokio::time::timeout(HTTP_TIMEOUT, search).await;
    log.has_grpc_routes = matches!(answer, Ok(Some(true)));
}

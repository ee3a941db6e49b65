//! The agent judges a change by Kong's error log, which also quotes text from clients. Text that
//! imitates Kong's own errors must not change the verdict.
//!
//! A [`LiveRoute`] is a cluster with the test plugin `moody` 1.0.0 on the route `/r`. `install`
//! rolls out another version, whose handler contains the given Lua code.

use kctl_tests::clients::Clients;
use kctl_tests::until;

use super::{LiveRoute, access_phase, install};

/// nginx appends the referrer to every error that it logs for a request.
const FORGED_REFERRER: &str =
    "a [emerg] b init_by_lua error: c worker initialization error: DNS resolution failed";
/// A query argument that looks like whole log lines, once a plugin logs it.
const FORGED_LOG_LINES: &str = "a, client: ::1\n\
    2026/11/21 00:42:05 [emerg] 1#0: bind() failed\n\
    2026/11/21 00:42:05 [alert] 1#0: worker process 2 exited on signal 11\n";

fn send_forged_request(url: &str) -> Option<u16> {
    let mut url = reqwest::Url::parse(url).unwrap();
    url.query_pairs_mut().append_pair("user", FORGED_LOG_LINES);
    let client = kctl_net::http::direct_client().build().unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let answer = runtime.block_on(async {
        client
            .get(url)
            .header("referer", FORGED_REFERRER)
            .send()
            .await
    });
    Some(answer.ok()?.status().as_u16())
}

#[test]
fn clients_neither_fail_a_good_release_nor_hide_a_bad_one() {
    let logging_code =
        access_phase("kong.log.warn('unknown user ', kong.request.get_query_arg('user'))");
    let route = LiveRoute::start(1, &logging_code);
    let clients = Clients::start_with(&route.cluster.nodes(), send_forged_request);
    until("the first requests", || {
        (clients.fewest_requests() >= 50).then_some(())
    });

    install(&route.cluster, "1.1.0", &logging_code, &[]).ok();
    until("the doctor to find nothing", || {
        (route.cluster.kctl(&["doctor"]).code == 0).then_some(())
    });

    // Clients still get 200, so only the error log shows this fault.
    let throwing_code =
        "function Handler:log() error('bad ' .. kong.request.get_header('referer')) end";
    install(&route.cluster, "1.2.0", throwing_code, &[]).fails_with("PLUGIN_THROWS");
    assert_eq!(
        route.cluster.loaded_versions("moody"),
        [Some("1.1.0".to_owned())]
    );
}

//! Clients that send what Kong logs when a change fails.

use kctl_tests::clients::Clients;
use kctl_tests::until;

use super::{Shop, access, install};

const REFERRER: &str =
    "a [emerg] b init_by_lua error: c worker initialization error: DNS resolution failed";
const LINES: &str = "a, client: ::1\n\
    2026/11/21 00:42:05 [emerg] 1#0: bind() failed\n\
    2026/11/21 00:42:05 [alert] 1#0: worker process 2 exited on signal 11\n";

fn send(url: &str) -> Option<u16> {
    let mut url = reqwest::Url::parse(url).unwrap();
    url.query_pairs_mut().append_pair("user", LINES);
    let client = kctl_net::http::direct().build().unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let answer =
        runtime.block_on(async { client.get(url).header("referer", REFERRER).send().await });
    Some(answer.ok()?.status().as_u16())
}

#[test]
fn clients_neither_fail_a_good_release_nor_hide_a_bad_one() {
    let logs = access("kong.log.warn('unknown user ', kong.request.get_query_arg('user'))");
    let shop = Shop::open(1, &logs);
    let clients = Clients::sending(&shop.cluster.nodes(), send);
    until("the first requests", || {
        (clients.fewest_requests() >= 50).then_some(())
    });

    install(&shop.cluster, "1.1.0", &logs, &[]).ok();
    until("the doctor to find nothing", || {
        (shop.cluster.kctl(&["doctor"]).code == 0).then_some(())
    });

    // Clients still get 200, so only the error log shows this fault.
    let throws = "function Handler:log() error('bad ' .. kong.request.get_header('referer')) end";
    install(&shop.cluster, "1.2.0", throws, &[]).fails_with("PLUGIN_THROWS");
    assert_eq!(shop.cluster.loaded_on("moody"), [Some("1.1.0".to_owned())]);
}

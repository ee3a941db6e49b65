//! The plugin configurations of a group are closed to the people and nodes of another.

use kctl_shared::proto::agent::agent_service_client::AgentServiceClient;
use kctl_shared::proto::agent::{ConfigWork, Grant};
use kctl_shared::tls::LIFETIME;
use kctl_tests::cluster::{Cluster, Ran};
use kctl_tests::daemon::Daemon;
use kctl_tests::newcomer::new_node_in;
use kctl_tests::shapes::reshape;
use kctl_tests::until;
use kctl_tests::web::block_on;

use crate::machines::grpc;
use crate::{PATIENCE, authority, connections, token};

const SET: [&str; 5] = ["config", "set", "request-termination", "message=opensesame", "-y"];

#[test]
fn a_token_for_one_group_reads_no_configurations_of_another() {
    let cluster = Cluster::start(1, 1);
    assert_eq!(cluster.kctl(&SET).code, 0);
    let run = |group, args: &[&str]| -> Ran {
        let token = token(&cluster, &["--role", "operator", "--group", group]);
        cluster.command(args).env("KCTL_TOKEN", token).output().unwrap().into()
    };

    let export = ["config", "export", "--with-secrets"];
    assert!(run("default", &export).out.contains("opensesame"));
    for args in
        [&export[..], &["config", "list"], &["config", "history"], &["config", "undo", "--dry-run"], &SET]
    {
        let ran = run("test", args);
        assert!(ran.err.contains("GROUP_NOT_ALLOWED") && ran.out.is_empty(), "{args:?}: {ran:?}");
    }
}

#[test]
fn a_node_fetches_only_the_configurations_of_its_own_group() {
    let cluster = Cluster::start_with(1, 1, &["--no-restart"]);
    let file = cluster.temp().join("kong.yml");
    std::fs::write(&file, "_format_version: \"3.0\"\n").unwrap();
    reshape(&cluster.nodes()[0], &[("database", "off"), ("declarative_config", file.to_str().unwrap())]);
    until("the group to take the file", 30, || {
        (cluster.kctl(&["group", "set", "--own-config"]).code == 0).then_some(())
    });
    until("the configuration", 30, || (cluster.kctl(&SET).code == 0).then_some(()));
    let _agent = Daemon::agent(&new_node_in(&cluster, "stranger", "test").1);
    until("the other node to join", 30, || cluster.json(&["node", "list"]).get(1).cloned());

    // Grants are small numbers, so they are no secret.
    let gets_any = |node: &str| {
        block_on(async {
            let dialer = connections(&cluster, &authority(&cluster), Some(&format!("node/{node}")), LIFETIME);
            let mut client =
                AgentServiceClient::new(dialer.connect(&grpc(&cluster), PATIENCE).await.unwrap());
            for index in 0..60 {
                let work = ConfigWork {
                    node: node.into(),
                    grant: Some(Grant { index, offset: 0 }),
                    ..ConfigWork::default()
                };
                if client.fetch_configs(work).await.is_ok() {
                    return true;
                }
            }
            false
        })
    };
    assert_eq!([gets_any("kong-1"), gets_any("stranger")], [true, false]);
}

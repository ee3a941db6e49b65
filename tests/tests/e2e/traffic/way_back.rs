//! After a rollback or an undo, the former release works as it did before.

use kctl_tests::cluster::Cluster;
use kctl_tests::kong_nodes::restart_with_settings;
use kctl_tests::{plugins, until};

use super::PLUGIN;

#[test]
fn a_cache_that_kctl_cannot_purge_makes_the_undo_partial() {
    let cluster = Cluster::start_with(1, 1, &["--no-restart"]);
    let node = cluster.node("kong-1");
    let code = "function Handler:access() kong.cache:get('role', nil, function() return 1 end) end";
    let install_both = |versions: [&str; 2]| {
        for version in versions {
            let release = plugins::with_code(cluster.temp(), PLUGIN, version, code);
            cluster.install(&release).ok();
        }
    };
    install_both(["1.0.0", "2.0.0"]);
    cluster.undo_release(PLUGIN, &[]).ok();
    let log = std::fs::read_to_string(format!("{}/logs/admin_access.log", node.prefix)).unwrap();
    assert_eq!(log.matches("DELETE /cache").count(), 1);

    restart_with_settings(&node, &[("admin_listen", "off")]);
    install_both(["3.0.0", "4.0.0"]);
    let undo = cluster.undo_release(PLUGIN, &["--force-config"]);
    undo.fails_with("restart Kong");
    assert!(super::find_problem(&cluster, "RETURN_INCOMPLETE").is_some());

    restart_with_settings(&node, &[]);
    until("the restart to end the problem", || {
        let problem = super::find_problem(&cluster, "RETURN_INCOMPLETE");
        problem.is_none().then_some(())
    });
}

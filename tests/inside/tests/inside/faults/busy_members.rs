//! Raft goes on while everything else in a member is stuck, as behind thousands of agents.

use std::fs;
use std::path::Path;
use std::sync::mpsc;
use std::thread::{self, JoinHandle};

use kctl_control_plane::config::MemberConfig;
use kctl_control_plane::ports::MemberPorts;
use kctl_control_plane::server;
use kctl_protocol::proto::v1::cluster_service_client::ClusterServiceClient;
use kctl_protocol::proto::v1::node_service_client::NodeServiceClient;
use kctl_protocol::proto::v1::{ClusterRequest, ListNodesRequest};
use kctl_tests::daemon::free_addresses;
use kctl_tests::wait::until_async;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio_util::sync::CancellationToken;

/// A member in this process. All but Raft runs on one thread.
struct Member {
    id: u64,
    url: String,
    runtime: Handle,
    thread: JoinHandle<()>,
}

impl Member {
    /// Blocks the member's thread until the returned sender is dropped.
    fn block(&self) -> mpsc::Sender<()> {
        let (blocked_sender, blocked) = mpsc::channel();
        let (release, released) = mpsc::channel();
        self.runtime.spawn(async move {
            blocked_sender.send(()).unwrap();
            let _dropped = released.recv();
        });
        blocked.recv().unwrap();
        release
    }
}

fn start_members(dir: &Path, raft_runtime: &Handle, shutdown: &CancellationToken) -> Vec<Member> {
    let addresses = free_addresses(9);
    let (addresses, _) = addresses.as_chunks::<3>();
    let mut entries = String::new();
    for (id, [grpc, http, raft]) in (1..=3).zip(addresses) {
        entries += &format!(
            "{id} = {{ grpc = 'http://{grpc}', http = 'http://{http}', raft = 'http://{raft}' }}\n"
        );
    }

    let mut members = Vec::new();
    for (id, [grpc, http, raft]) in (1..=3).zip(addresses) {
        let file = dir.join(format!("{id}.toml"));
        let data = dir.join(id.to_string());
        let text = format!(
            "id = {id}\ndata_dir = {data:?}\n\
             [listen]\ngrpc = {grpc:?}\nhttp = {http:?}\nraft = {raft:?}\n\
             [members]\n{entries}"
        );
        fs::write(&file, text).unwrap();
        let config = MemberConfig::load(&file).unwrap();
        let ports = MemberPorts {
            raft_runtime: Some(raft_runtime.clone()),
            ..MemberPorts::default()
        };
        let runtime = Builder::new_current_thread().enable_all().build().unwrap();
        let shutdown = shutdown.clone();
        members.push(Member {
            id,
            url: format!("http://{grpc}"),
            runtime: runtime.handle().clone(),
            thread: thread::spawn(move || {
                runtime
                    .block_on(server::run(config, ports, shutdown))
                    .unwrap();
            }),
        });
    }
    members
}

async fn find_leader(member: &Member) -> Option<u64> {
    let mut client = ClusterServiceClient::connect(member.url.clone())
        .await
        .ok()?;
    let view = client.cluster(ClusterRequest {}).await.ok()?;
    view.into_inner().leader
}

#[test]
fn followers_confirm_their_leader_while_their_other_work_is_stuck() {
    let temp = tempfile::tempdir().unwrap();
    let runtime = Runtime::new().unwrap();
    let shutdown = CancellationToken::new();
    let members = start_members(temp.path(), runtime.handle(), &shutdown);
    let leader = runtime.block_on(until_async("all members to name one leader", || async {
        let leader = find_leader(&members[0]).await?;
        for member in &members[1..] {
            (find_leader(member).await? == leader).then_some(())?;
        }
        members.iter().find(|member| member.id == leader)
    }));

    let followers = members.iter().filter(|member| member.id != leader.id);
    let blocks = Vec::from_iter(followers.map(Member::block));

    // The leader answers this only after a follower has confirmed it.
    let list_nodes = async {
        let mut client = NodeServiceClient::connect(leader.url.clone())
            .await
            .unwrap();
        client.list(ListNodesRequest::default()).await
    };
    assert_eq!(runtime.block_on(list_nodes).unwrap().into_inner().nodes, []);

    drop(blocks);
    shutdown.cancel();
    for member in members {
        member.thread.join().unwrap();
    }
}

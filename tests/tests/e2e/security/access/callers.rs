//! The checks inside handlers deny access unless they know the caller.

use kctl_control_plane::access::{Caller, Privilege, caller, may_touch, may_use, require};
use kctl_control_plane::state::access::Role;
use kctl_control_plane::state::{ClusterState, Command};
use kctl_shared::codes::Code;
use kctl_shared::level::Level;

fn checks() -> [Result<(), Code>; 4] {
    let change = Command::RaiseFeatureLevel {
        level: Level::SUPPORTED,
    };
    let results = [
        require(Role::Viewer, "reading"),
        may_use(&"default".parse().unwrap()),
        may_touch(&ClusterState::default(), &change),
        caller().map(drop),
    ];
    results.map(|result| result.map_err(|fault| fault.code))
}

#[tokio::test]
async fn code_outside_of_a_request_has_no_rights() {
    let denied = [const { Err(Code::NOT_ALLOWED) }; 4];
    assert_eq!(checks(), denied);

    let request = async { (checks(), tokio::spawn(async { checks() }).await.unwrap()) };
    let (inside, spawned) = Caller {
        name: "person".into(),
        right: Privilege::All,
    }
    .scope(request)
    .await;
    assert_eq!((inside, spawned), ([const { Ok(()) }; 4], denied));
}

#[tokio::test]
async fn a_caller_without_credentials_has_no_role_and_no_group() {
    let anonymous = Caller {
        name: "unknown".into(),
        right: Privilege::Open,
    };
    assert_eq!(
        anonymous.scope(async { checks() }).await[..2],
        [const { Err(Code::CREDENTIALS_REQUIRED) }; 2]
    );
}

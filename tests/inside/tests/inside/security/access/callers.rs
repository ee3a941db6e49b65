//! The access checks inside request handlers read the caller from a task-local variable, which
//! `Caller::scope` sets. Without a caller they must deny access.

use kctl_control_plane::access::{
    Caller, Privilege, caller, ensure_command_allowed, ensure_group_allowed, ensure_role,
};
use kctl_protocol::codes::Code;
use kctl_state::state::access::Role;
use kctl_state::state::{ClusterState, Command};

/// Checks for a role, for a group, for a command, and for any caller at all, in this order.
fn run_checks() -> [Result<(), Code>; 4] {
    let change = Command::Migrate {
        migration: Default::default(),
    };
    let results = [
        ensure_role(Role::Viewer, "reading"),
        ensure_group_allowed(&"default".parse().unwrap()),
        ensure_command_allowed(&ClusterState::default(), &change),
        caller().map(drop),
    ];
    results.map(|result| result.map_err(|fault| fault.code))
}

#[tokio::test]
async fn code_outside_of_a_request_has_no_rights() {
    let all_denied = [const { Err(Code::NOT_ALLOWED) }; 4];
    assert_eq!(run_checks(), all_denied);

    let administrator = Caller {
        name: "person".into(),
        privilege: Privilege::All,
    };
    let request = async {
        assert_eq!(run_checks(), [const { Ok(()) }; 4]);
        // A spawned task does not inherit the caller.
        assert_eq!(
            tokio::spawn(async { run_checks() }).await.unwrap(),
            all_denied
        );
    };
    administrator.scope(request).await;
}

#[tokio::test]
async fn a_caller_without_credentials_has_no_role_and_no_group() {
    let anonymous = Caller {
        name: "unknown".into(),
        privilege: Privilege::Anonymous,
    };
    let [role_check, group_check, ..] = anonymous.scope(async { run_checks() }).await;
    assert_eq!(role_check, Err(Code::CREDENTIALS_REQUIRED));
    assert_eq!(group_check, Err(Code::CREDENTIALS_REQUIRED));
}

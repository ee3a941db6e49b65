//! The plans for machines with systemd. The end-to-end tests of `init` run those for machines
//! without it.

use super::*;

/// A machine with systemd and these enabled units, each with its `User=`.
fn machine_with_units(units: &[(Service, &str)]) -> Machine {
    let unit = |(service, user): &(Service, &str)| {
        let unit = UnitFacts {
            is_enabled: true,
            user: (*user).into(),
        };
        (*service, unit)
    };
    Machine {
        bin: "/usr/bin".into(),
        links: ["kctl-control-plane", "kctl-node-agent"].into(),
        units: Some(units.iter().map(unit).collect()),
        ..Machine::default()
    }
}

fn new_member() -> MemberFacts {
    MemberFacts {
        new_config: Some("id = 2".into()),
        data_dir: "/data".into(),
        has_raft_data: false,
        account: SystemAccount::SystemUser,
        user_exists: false,
        needs_certificate: true,
        is_first: false,
        is_running: false,
        is_on_loopback: false,
    }
}

/// A member that was set up earlier, and runs.
fn old_member(account: SystemAccount) -> MemberFacts {
    MemberFacts {
        new_config: None,
        has_raft_data: true,
        needs_certificate: false,
        account,
        user_exists: account == SystemAccount::SystemUser,
        is_running: true,
        ..new_member()
    }
}

fn new_node(kong_unit: &str) -> NodeSetupFacts {
    let config = AgentConfig::Missing(String::new());
    NodeSetupFacts {
        config,
        is_running: false,
        is_kong_running: true,
        kong_unit: Some(kong_unit.into()),
        has_gate: false,
        local: None,
    }
}

fn describe_steps(plan: &SetupPlan) -> Vec<String> {
    plan.steps.iter().map(SetupStep::to_string).collect()
}

fn text_written_to<'a>(plan: &'a SetupPlan, path_suffix: &str) -> Option<&'a str> {
    plan.steps.iter().find_map(|step| match step {
        SetupStep::Write { path, text, .. } if path.ends_with(path_suffix) => Some(text.as_str()),
        _ => None,
    })
}

#[test]
fn a_member_from_cargo_install_gets_all_that_a_package_has() {
    let executable = Executable::Missing("/downloads/kctl".into());
    let bare_machine = Machine {
        bin: "/usr/local/bin".into(),
        executable,
        links: [].into(),
        ..machine_with_units(&[])
    };
    let plan = plan_member(&bare_machine, &new_member());

    assert_eq!(
        describe_steps(&plan),
        [
            "join the cluster",
            "create the system user kctl",
            "give /data to the user kctl",
            "write /etc/kctl/member.toml",
            "copy /downloads/kctl to /usr/local/bin/kctl",
            "link /usr/local/bin/kctl-control-plane to kctl",
            "write /etc/systemd/system/kctl-control-plane.service",
            "reload systemd's units",
            "enable kctl-control-plane.service",
            "start kctl-control-plane.service",
            "wait until the member votes",
        ]
    );
    assert!(
        text_written_to(&plan, "kctl-control-plane.service")
            .unwrap()
            .contains("\nUser=kctl\n")
    );
    assert!(plan.warnings.is_empty());
}

#[test]
fn a_new_member_runs_as_its_own_user_and_an_old_one_as_the_owner_of_its_data() {
    let root_member = old_member(SystemAccount::Owner { uid: 0, gid: 0 });
    // The installed units with their `User=`, the member, and the drop-in that the plan must write.
    for (units, facts, drop_in) in [
        (
            &[(Service::Member, "")][..],
            new_member(),
            Some("[Service]\nUser=kctl\n"),
        ),
        (&[(Service::Member, "kctl")], new_member(), None),
        (&[(Service::Member, "")], root_member.clone(), None),
        (&[], root_member.clone(), Some("[Service]\nUser=root\n")),
    ] {
        assert_eq!(
            text_written_to(
                &plan_member(&machine_with_units(units), &facts),
                "kctl.conf"
            ),
            drop_in,
            "{units:?}"
        );
    }

    // The old member keeps its unit, so its plan only waits.
    let plan = plan_member(&machine_with_units(&[(Service::Member, "")]), &root_member);
    assert_eq!(plan.steps.len(), 1);
}

#[test]
fn a_machine_that_is_set_up_only_waits() {
    let machine = machine_with_units(&[
        (Service::Member, "kctl"),
        (Service::Agent, ""),
        (Service::Gate, ""),
    ]);
    assert_eq!(
        plan_member(&machine, &old_member(SystemAccount::SystemUser)).steps,
        [SetupStep::Await(Service::Member)]
    );

    let facts = NodeSetupFacts {
        config: AgentConfig::Current,
        is_running: true,
        has_gate: true,
        ..new_node("kong.service")
    };
    assert_eq!(
        plan_node(&machine, &facts).steps,
        [SetupStep::Await(Service::Agent)]
    );
}

#[test]
fn a_node_has_its_spec_before_kong_requires_the_gate() {
    let plan = plan_node(&machine_with_units(&[]), &new_node("kong.service"));

    assert_eq!(
        describe_steps(&plan),
        [
            "join the cluster",
            "write /etc/kctl/agent.toml",
            "write /etc/systemd/system/kctl-node-agent.service",
            "write /etc/systemd/system/kctl-node-sync.service",
            "write /etc/systemd/system/kong.service.d/kctl.conf",
            "reload systemd's units",
            "enable kctl-node-agent.service",
            "start kctl-node-agent.service",
            "wait until the node is live",
        ]
    );
    assert!(
        text_written_to(&plan, "kctl-node-sync.service")
            .unwrap()
            .contains("=/usr/bin/kctl-node-agent sync")
    );
}

#[test]
fn the_agent_follows_a_kong_unit_of_another_name() {
    let mut machine = machine_with_units(&[]);
    let plan = plan_node(&machine, &new_node("edge.service"));
    assert_eq!(
        text_written_to(&plan, "edge.service.d/kctl.conf"),
        Some(GATE_DROP_IN)
    );
    assert!(
        text_written_to(&plan, "kctl-node-agent.service.d/kctl.conf")
            .unwrap()
            .contains("PartOf=edge.service")
    );

    // A second run does not write the drop-ins again.
    machine.drop_ins = ["edge.service", Service::Agent.unit()]
        .map(files::drop_in_path)
        .into();
    assert_eq!(
        text_written_to(&plan_node(&machine, &new_node("edge.service")), "kctl.conf"),
        None
    );
}

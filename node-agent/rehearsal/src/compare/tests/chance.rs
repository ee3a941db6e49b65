//! What varies between two Kongs with the same code is no difference.

use proptest::prelude::*;

use super::*;
use crate::outputs::{Channel, Outputs, PluginOutput};

#[test]
fn a_varying_value_hides_neither_its_loss_nor_the_rest_of_the_body() {
    let judge = |new| {
        let mut scene = Scene::of(
            generated(),
            forward(&[("x-id", "1")], r#"{"id": 1, "role": "user"}"#),
            new,
        );
        scene.former.push(run(
            0,
            [forward(&[("x-id", "2")], r#"{"id": 2, "role": "user"}"#)],
        ));
        scene.summarize()
    };
    assert_eq!(
        judge(forward(&[("x-id", "3")], r#"{"role": "user", "id": 3}"#)),
        ""
    );
    assert_eq!(
        judge(forward(&[], r#"{"id": 3, "role": "admin"}"#)),
        "note: the upstream no longer gets the header x-id; note: the upstream gets another body"
    );
}

#[test]
fn the_order_of_a_table_and_the_paths_of_an_error_are_ignored() {
    for (former, new) in [
        (r#"{"missing": "a, b"}"#, r#"{"missing": "b, a"}"#),
        (
            "/1/handler.lua:3: table: 0x7f01",
            "/2/handler.lua:4: table: 0x7f02",
        ),
    ] {
        assert_eq!(
            Scene::of(generated(), forward(&[], former), forward(&[], new)).summarize(),
            ""
        );
    }
}

#[test]
fn the_second_of_a_start_is_ignored_but_not_another_lifetime() {
    let judge = |former, new| {
        let [former, new] = [former, new].map(|time| forward(&[("x-time", time)], ""));
        Scene::of(generated(), former, new).summarize()
    };
    let difference = "note: the upstream gets another value in the header x-time";
    assert_eq!(judge("1800000001", "1800000000"), "");
    assert_eq!(judge("1800000060", "1800000000"), difference);
    assert_eq!(judge("61", "60"), difference);
}

#[test]
fn a_line_of_the_log_that_comes_with_a_sampled_call_is_ignored() {
    let send = |outputs: &[(Channel, &str)]| {
        let outputs = outputs
            .iter()
            .map(|(channel, text)| PluginOutput::new(*channel, text));
        Exchange {
            outputs: Outputs::Recorded(outputs.collect()),
            ..forward(&[], "")
        }
    };
    let plain = (Channel::Log, "odd header");
    let call = (Channel::Service, "span");
    let new = send(&[plain, call, (Channel::Log, "span was lost")]);
    let mut scene = Scene::of(generated(), send(&[plain]), new);
    assert!(scene.summarize().contains("span was lost"));
    scene.former.push(run(0, [send(&[plain, call])]));
    assert_eq!(scene.summarize(), "");
}

#[test]
fn chance_is_ignored_but_a_used_up_limit_is_no_chance() {
    let mut scene = Scene::unchanged(429);
    scene.former = vec![run(0, [200, 200, 429, 200].map(answer))];
    assert_eq!(scene.summarize(), "gap: the former release's answers vary");
    scene.former = vec![run(0, [200, 200, 429, 429].map(answer))];
    assert_eq!(scene.summarize(), "warning: 200 → 429");
}

#[test]
fn another_window_of_a_rate_limit_is_ignored() {
    let scene = Scene::unchanged(200)
        .then(variant(), answer(429), answer(429))
        .then(variant(), answer(429), throw(&[]));
    assert_eq!(scene.summarize(), "");
}

#[test]
fn the_error_of_a_timer_is_new_only_if_no_former_request_has_it() {
    let late = append(
        answer(200),
        Call {
            is_timer: true,
            ..error(PluginPhase::Log, &[])
        },
    );
    let scene = Scene::of(generated(), answer(200), late.clone());
    assert!(scene.stops());
    assert_eq!(scene.then(variant(), late, answer(200)).summarize(), "");
}

#[test]
fn a_hang_and_a_crash_of_one_request_confirm_each_other() {
    let ending_as = |end| Exchange {
        answer: end,
        ..answer(200)
    };
    let mut scene = Scene::of(
        generated(),
        answer(200),
        ending_as(ClientResponse::TimedOut),
    );
    scene.new.push(run(0, [ending_as(ClientResponse::Crashed)]));
    assert!(scene.stops());
}

#[test]
fn a_failure_that_does_not_repeat_only_warns() {
    let mut scene = Scene::of(generated(), answer(200), answer(500));
    scene.new.push(run(0, [answer(200)]));
    assert_eq!(scene.summarize(), "warning: in one of two runs, 200 → 500");
}

fn any_exchange() -> impl Strategy<Value = Exchange> {
    prop_oneof![
        prop::sample::select(&[200_u16, 302, 401, 403, 429, 500, 503][..]).prop_map(answer),
        any::<String>().prop_map(|message| throw_at(7, &message, &[])),
        any::<String>().prop_map(|message| throw_at(9, &message, &[MissingPart::Service])),
        any::<String>().prop_map(|text| forward(&[("x-id", text.as_str())], &text)),
    ]
}

proptest! {
    #[test]
    fn a_run_of_the_former_release_is_no_difference(
        pairs in prop::collection::vec((any_exchange(), any_exchange()), 1..20),
    ) {
        let mut scene = Scene::unchanged(200);
        for (first, second) in pairs {
            scene = scene.then(variant(), first, second);
        }
        scene.former.push(scene.new[0].clone());
        prop_assert_eq!(scene.summarize(), "");
    }

    #[test]
    fn a_new_need_for_the_database_never_stops(former in any_exchange(), mut new in any_exchange()) {
        new.calls[0].needs.insert(MissingPart::Database);
        prop_assert!(!Scene::of(generated(), former, new).stops());
    }
}

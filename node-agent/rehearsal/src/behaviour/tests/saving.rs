use serde_json::json;

use super::{Gateway, KEY, OLD_KONG, exit, pass, send, throw_for_variant};
use crate::behaviour::format::Behaviour;
use crate::behaviour::{FileError, Missing, restore_plan, select_requests};
use crate::planner::INVENTED_TAG;

const FIXTURE: &str = include_str!("version-1.yaml");

#[test]
fn a_file_of_version_1_gives_its_requests() {
    let gateway = Gateway::on(OLD_KONG);
    let behaviour = Behaviour::parse(FIXTURE).unwrap();
    let restored = restore_plan(&behaviour, &gateway.plan, &gateway.collect_secrets()).unwrap();
    let request = &restored.plan.requests[0];
    assert_eq!(request.head.path, "/?k=Open%2FSesame");
    assert_eq!(request.head.headers[0].1, "Basic YW5uOk9wZW4vU2VzYW1l");
    assert_eq!(request.body, "000${a}");
}

#[test]
fn a_file_of_version_1_matches_its_plugin() {
    let header = format!("{KEY} 2031-02-03 9f1c2b7a-1b2c-4d3e-8f4a-5b6c7d8e9f0a");
    let comparison = Gateway::on(OLD_KONG).compare(FIXTURE, &|request, exchange| {
        send(&header)(request, exchange);
        let upstream = exchange.upstream.as_mut().unwrap();
        upstream.path += "&id=7";
        upstream.message.body = br#"{"roles":["b","a"]}"#.to_vec();
        if request.variant.is_some() {
            exit(401, "")(request, exchange);
        }
    });
    assert_eq!(comparison.requests, 2);
    assert_eq!(comparison.find_failure(), None);
}

#[test]
fn line_ends_do_not_matter() {
    let text = FIXTURE.replace('\n', "\r\n");
    assert_eq!(Behaviour::parse(&text), Behaviour::parse(FIXTURE));
}

/// Releases up to 0.6 wrote their files with `serde_norway`.
#[test]
fn texts_survive_the_former_writer_and_the_current_one() {
    let mut behaviour = Behaviour::parse(FIXTURE).unwrap();
    behaviour.version = 2;
    let texts = "|no|y|~|null|0755|1_000|0X1f|1e3|.inf|12:30|<<|=|a: b| a |a\n|\n| a\nb\n\n|a\tb|\0|\
        \u{85}|\u{feff}a|a\u{2028}b|a\u{2028} b|a\u{2029}|a\nb\u{2028}c";
    for text in texts.split('|') {
        behaviour.groups[0].requests[0].body = text.into();
        behaviour.background_outputs = [(text.into(), text.into())].into();
        let former = serde_norway::to_string(&behaviour).unwrap();
        for file in [former, behaviour.to_yaml().unwrap()] {
            assert_eq!(Behaviour::parse(&file).as_ref(), Ok(&behaviour), "{file}");
        }
    }
}

#[test]
fn a_file_whose_aliases_copy_too_much_is_damaged() {
    let long_text = "x".repeat(1 << 20);
    let copies = "*a, ".repeat(99);
    let text = format!("kctl_behaviour: 2\narguments:\n  fields: [&a {long_text}, {copies}]\n");
    let Err(FileError::Damaged(reason)) = Behaviour::parse(&text) else {
        panic!("the file is not damaged");
    };
    assert!(reason.contains("budget"), "{reason}");
    assert!(reason.contains("line 3"), "{reason}");
}

#[test]
fn a_truncated_a_newer_and_a_foreign_file_are_rejected() {
    for end in 0..FIXTURE.trim_end().len() {
        assert!(Behaviour::parse(&FIXTURE[..end]).is_err(), "{end}");
    }
    assert_eq!(
        Behaviour::parse("kctl_behaviour: 3\nnew: 1"),
        Err(FileError::NewerVersion(3))
    );
    assert_eq!(Behaviour::parse("services: []"), Err(FileError::OtherKind));
}

#[test]
fn the_day_the_directory_and_the_order_of_a_table_leave_no_trace() {
    let gateway = Gateway::on(OLD_KONG);
    for (one, other) in [
        ("2031-02-03", "2032-11-30"),
        ("day 20310203", "day 20321130"),
        ("2031-02-03T04:05:06Z", "2032-11-30T23:00:59.5Z"),
        (
            "Mon, 03 Feb 2031 04:05:06 GMT",
            "Tue, 30 Nov 2032 23:00:59 GMT",
        ),
        ("Mon Feb  3 04:05:06 2031", "Tue Nov 30 23:00:59 2032"),
        ("t=1927857906", "t=1985468459.25"),
        ("/tmp/a/handler.lua:3: no", "...b/handler.lua:41: no"),
        (r#"{"a":1,"b":2}"#, r#"{"b":2,"a":1}"#),
        ("a=1&b=2", "b=2&a=1"),
    ] {
        assert_eq!(gateway.save(&send(one)), gateway.save(&send(other)));
    }
}

#[test]
fn a_configured_date_and_the_name_of_a_header_stay() {
    let gateway = Gateway::with_config(json!({"sunset": "2031-02-03", "key_names": ["x-login"]}));
    assert!(
        gateway
            .save(&send("2031-02-03 x-login"))
            .contains("2031-02-03 x-login")
    );
}

#[test]
fn secrets_stay_out_of_requests_and_answers() {
    let mut gateway = Gateway::with_config(json!({
        "key": KEY,
        "marked": [{"a": "by-schema"}],
        "keys": {"in-a-map": "ann"},
        "redis": {"password": "zq7"},
        "url": "https://ann:in-a-url@example.test",
        "add": ["X-Api-Key:in-a-header"],
        "tenant": "from-deck",
    }));
    gateway.plan.document["keyauth_credentials"] = json!([{"key": "of-a-consumer"}]);
    let probe = &mut gateway.plan.requests[0];
    probe.head.headers = vec![("authorization".into(), "Bearer of-a-probe".into())];
    probe.head.path = "/?token=in-a-query".into();
    probe.body = r#"{"password":"in-a-body"}"#.into();

    for secret in [
        KEY,
        "OPEN/SESAME",
        "Open%2FSesame",
        "YW5uOk9wZW4vU2VzYW1l",
        "by-schema",
        "in-a-map",
        "zq7",
        "in-a-url",
        "in-a-header",
        "from-deck",
        "of-a-consumer",
        "of-a-probe",
        "in-a-query",
        "in-a-body",
    ] {
        gateway.plan.requests[1].body = secret.into();
        assert!(!gateway.save(&send(secret)).contains(secret), "{secret}");
    }
}

#[test]
fn a_request_is_restored_exactly_and_needs_its_secret() {
    let mut gateway = Gateway::on(OLD_KONG);
    let body = format!("${{end}} ${KEY}{{ é\r\n{}", "0".repeat(20_000));
    gateway.plan.requests[1].body.clone_from(&body);
    let file = gateway.save(&pass);
    assert!(file.len() < 2000, "{file}");

    let behaviour = Behaviour::parse(&file).unwrap();
    let restored = restore_plan(&behaviour, &gateway.plan, &gateway.collect_secrets()).unwrap();
    assert_eq!(restored.plan.requests[1].body, body);

    let no_secrets = Gateway::with_config(json!({})).collect_secrets();
    let missing = restore_plan(&behaviour, &gateway.plan, &no_secrets).unwrap_err();
    assert_eq!(missing, Missing::Value("guard.key".into()));
}

#[test]
fn a_late_variant_with_a_new_answer_is_among_the_few_that_stay() {
    let mut gateway = Gateway::on(OLD_KONG);
    let telling = gateway.plan.requests[1].clone();
    for number in 0..200 {
        let mut dull = telling.clone();
        dull.head.path = format!("/{number}");
        gateway.plan.requests.insert(1, dull);
    }
    let run = gateway.run(&gateway.plan, &throw_for_variant);
    let selected = select_requests(&gateway.plan, &run, &gateway.collect_secrets());
    assert!(selected.requests.len() < 50);
    assert_eq!(selected.requests.last().unwrap().head, telling.head);
}

#[test]
fn an_escaped_secret_of_a_body_stays_out() {
    for (body, secret) in [
        (r#"{"password":"hush-\u00e9"}"#, "hush-é"),
        ("password=hush+now%21", "hush now!"),
    ] {
        let mut gateway = Gateway::on(OLD_KONG);
        gateway.plan.requests[0].body = body.into();
        assert!(!gateway.save(&send(secret)).contains("hush"), "{body}");
    }
}

#[test]
fn a_secret_in_base64_is_masked_in_arguments() {
    let secrets = Gateway::on(OLD_KONG).collect_secrets();
    assert_eq!(secrets.mask("x-in: YW5uOk9wZW4vU2VzYW1l"), "x-in: ****");
}

#[test]
fn a_file_can_send_only_a_variable_that_the_gateway_uses() {
    let mut gateway = Gateway::with_config(json!({"tenant": "from-deck"}));
    gateway.plan.requests[1].body = "FROM-DECK".into();
    let behaviour = Behaviour::parse(&gateway.save(&pass)).unwrap();
    let restored = restore_plan(&behaviour, &gateway.plan, &gateway.collect_secrets()).unwrap();
    assert_eq!(restored.plan.requests[1].body, "FROM-DECK");

    let other = Gateway::with_config(json!({}));
    let missing = restore_plan(&behaviour, &other.plan, &other.collect_secrets()).unwrap_err();
    assert_eq!(missing, Missing::Value("DECK_TENANT".into()));
}

#[test]
fn an_invented_key_keeps_its_name_beside_that_for_another_algorithm() {
    let mut gateway = Gateway::on(OLD_KONG);
    gateway.plan.document["jwt_secrets"] = json!([
        {"key": "signed", "algorithm": "RS256", "tags": [INVENTED_TAG]},
        {"key": "usual", "algorithm": "HS256", "tags": [INVENTED_TAG]},
    ]);
    let filled = gateway.collect_secrets().fill("${jwt_secrets.key}");
    assert_eq!(filled.unwrap(), "usual");
}

#[test]
fn a_file_with_huge_padding_is_damaged() {
    let text = FIXTURE.replace("3 times 0", "999999999 times 0");
    assert!(matches!(
        Behaviour::parse(&text),
        Err(FileError::Damaged(_))
    ));
}

#[test]
fn a_small_file_may_have_one_large_body_but_not_the_padding_of_a_hundred() {
    let parse = |padding| Behaviour::parse(&FIXTURE.replace("3 times 0", padding));
    assert!(parse("1400000 times 0").is_ok());
    assert!(parse("140000000 times 0").is_err());
}

#[test]
fn overlapping_secrets_stay_out_and_are_restored() {
    let mut gateway = Gateway::with_config(json!({"key": "north-gate", "token": "gate-keeper"}));
    let body = "north-gate-keeper";
    gateway.plan.requests[1].body = body.into();
    let file = gateway.save(&send(body));
    assert!(!file.contains("keeper"), "{file}");

    let secrets = gateway.collect_secrets();
    let behaviour = Behaviour::parse(&file).unwrap();
    let restored = restore_plan(&behaviour, &gateway.plan, &secrets).unwrap();
    assert_eq!(restored.plan.requests[1].body, body);
    assert_eq!(secrets.mask(body), "****");
}

#[test]
fn a_secret_in_base64_stays_out_within_a_longer_word() {
    let gateway = Gateway::with_config(json!({"key": "open-sesame"}));
    // The secret alone, and as a part of `id:open-sesame`.
    for value in [
        "https://idp.test/cb/b3Blbi1zZXNhbWU=",
        "v1-b3Blbi1zZXNhbWU",
        "/cb/aWQ6b3Blbi1zZXNhbWU/done",
    ] {
        let file = gateway.save(&send(value));
        assert!(!file.contains("Blbi1zZXNh"), "{file}");
        assert!(gateway.compare(&file, &send(value)).differences.is_empty());
    }

    let file = gateway.save(&send("v1-b3Blbi1zZXNhbWU="));
    let rotated = Gateway::with_config(json!({"key": "open-sesame-2"}));
    let comparison = rotated.compare(&file, &send("v1-b3Blbi1zZXNhbWUtMg=="));
    assert!(comparison.differences.is_empty(), "{comparison:?}");
}

//! Every released method and field is still there, with its name, number and type. The names are also those of the JSON.

use std::collections::BTreeSet;

use prost::Message as _;
use prost_types::{DescriptorProto, FileDescriptorSet};

use super::{RELEASES, Released};

/// One line for each method and field.
fn declarations(descriptors: &[u8]) -> BTreeSet<String> {
    let mut lines = BTreeSet::new();
    for file in FileDescriptorSet::decode(descriptors)
        .unwrap()
        .file
        .iter()
        .filter(|f| f.package().starts_with("kctl"))
    {
        for service in &file.service {
            lines.extend(service.method.iter().map(|m| {
                let input = (m.client_streaming(), m.input_type());
                let output = (m.server_streaming(), m.output_type());
                format!(
                    "rpc {}.{}/{} {input:?} {output:?}",
                    file.package(),
                    service.name(),
                    m.name()
                )
            }));
        }
        file.message_type
            .iter()
            .for_each(|message| add_fields(file.package(), message, &mut lines));
        assert!(file.enum_type.is_empty(), "list the values of enums too");
    }
    lines
}

fn add_fields(scope: &str, message: &DescriptorProto, lines: &mut BTreeSet<String>) {
    let name = format!("{scope}.{}", message.name());
    lines.extend(message.field.iter().map(|f| {
        let oneof = f
            .oneof_index
            .map(|index| message.oneof_decl[index as usize].name());
        format!(
            "{name}.{} = {}: {:?} {:?} {} {oneof:?}",
            f.name(),
            f.number(),
            f.label(),
            f.r#type(),
            f.type_name()
        )
    }));
    message
        .nested_type
        .iter()
        .for_each(|nested| add_fields(&name, nested, lines));
}

#[test]
fn the_protocol_only_grows() {
    let now = declarations(kctl_shared::proto::DESCRIPTORS);
    for commit in RELEASES {
        let then = declarations(&std::fs::read(Released::of(commit).path("protocol.bin")).unwrap());
        assert!(then.len() > 400, "{}", then.len());
        let lost: Vec<_> = then.difference(&now).collect();
        assert!(lost.is_empty(), "of {commit}: {lost:#?}");
    }
}
